//! The store on Redis or Valkey: a log of batches and checkpoints of the state.
//!
//! ```text
//!  append ─▶ judge on headers ─▶ script ─▶ stream ─▶ follower ─▶ watches
//!                                  │                    │ when due
//!                                  └─ headers           └─▶ checkpoint, trim
//! ```
//!
//! The stream is the total order. Every watching process applies it to its own state, so nothing is
//! looked up in Redis and the result equals that of every other store. Each publisher's header,
//! which is all that the order rules need, is stored next to the stream, so that an append is
//! checked and committed in one step. `stored` describes keys and formats, `docs/guides/operate/store.md`
//! failures.

mod budget;
mod checkpoint;
mod commit;
mod compat;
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
