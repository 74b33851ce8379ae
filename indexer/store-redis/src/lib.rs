//! The store on Redis or Valkey: a log of batches and checkpoints of the state.
//!
//! ```text
//!  append ─▶ judge on headers ─▶ script ─▶ stream ─▶ follower ─▶ watches
//!                                  │                    │ when due
//!                                  └─ headers           └─▶ checkpoint, trim
//! ```
//!
//! The stream is the total order. Every process that watches follows it into a
//! state of its own, so that nothing is looked up in Redis and the outcome is that
//! of every other store. What the order rules need of a publisher is kept next to
//! the stream, so that an append is judged and committed in one step. Keys and
//! formats are described in `docs/state.md`, failures in `docs/store.md`.

mod checkpoint;
mod commit;
mod epoch;
mod error;
mod follow;
mod group_commit;
mod headers;
mod judge;
mod link;
mod metrics;
mod server;
mod settings;
mod store;
mod stored;
mod watch;

pub use error::ConnectError;
pub use settings::{CheckpointSettings, Login, RedisSettings, TlsSettings, Topology};
pub use store::RedisStore;
pub use stored::FORMAT;
