//! The index store on Redis or Valkey. Redis holds a log of batches and checkpoints of the state,
//! not a searchable index.
//!
//! ```text
//!  append ─▶ check the order ──▶ script ─▶ stream ─▶ follower ─▶ watches
//!                                  │                    │ when due
//!                                  └─ headers           └─▶ checkpoint, trim
//! ```
//!
//! The log is a Redis stream, which gives all batches one order. Every watching process applies the
//! stream to its own copy of the state. So nothing is looked up in Redis, and the result equals that
//! of every other store.
//!
//! A writer needs no copy of the state. It finds duplicates and gaps from each publisher's *header*,
//! the position in that engine's event stream. Headers are stored next to the stream, so that an
//! append is checked and committed in one step.
//!
//! `stored` describes keys and formats. `docs/guides/deploy/redis.md` describes failures.

mod budget;
mod checkpoint;
mod commit;
mod connection;
mod epoch;
mod error;
mod expiry;
mod follow;
mod group_commit;
mod lazy;
mod leases;
mod link;
mod master;
mod memory;
mod metrics;
mod negotiation;
mod settings;
mod store;
mod stored;
mod stream;

pub use error::ConnectError;
pub use lazy::LazyRedis;
pub use settings::{CheckpointSettings, Login, RedisSettings, TlsSettings, Topology};
pub use store::RedisStore;
pub use stored::FORMAT;
