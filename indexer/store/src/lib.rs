//! The store keeps the index of which engine has cached which blocks. Ingestors append batches of KV
//! events to it, and scorers watch the resulting changes.
//!
//! This crate has the traits that every store implements, the embedded store, and the gRPC
//! transport.
//!
//! [`seam`] is the contract of a store. [`EmbeddedStore`] runs in this process, in memory or on
//! disk; [`grpc`] reaches a store in other processes. [`WatchedState`] is the part that all stores
//! share: the state, recent deltas and watchers. `conformance` tests every implementation.

mod agreement;
mod backup_http;
mod batch;
mod capacity;
mod clocks;
#[cfg(feature = "conformance")]
pub mod conformance;
mod disk;
mod embedded;
pub mod fsync;
pub mod grpc;
pub mod monitored_writer;
mod seam;
mod settings;
mod source;
mod watched_state;

/// The file of a snapshot, for stores with a directory of their own.
pub mod snapshot_file {
    pub use crate::disk::snapshot::{decode, encode, write_durably};
}

pub use agreement::{
    AgreementFindings, ConfigurationOffer, configuring, negotiate, report_divergence,
};
pub use backup_http::{backup_route, copy_index};
pub use batch::{batch_weight, needs_store_time, stamped};
pub use capacity::{MemoryCapacity, WARNING_PERCENT};
pub use clocks::{clock, steady_ms};
pub use common_server::backoff::Backoff;
pub use disk::{Backup, FORMAT, OpenError, read_directory};
pub use embedded::EmbeddedStore;
pub use monitored_writer::MonitoredWriter;
pub use seam::{
    AppendError, Appended, IndexWatch, IndexWriter, Position, RENEWAL_INTERVAL, WatchError,
    WatchItem, WatchStream,
};
pub use settings::{
    EmbeddedSettings, InvalidSettings, JournalSettings, LoadProgress, StateSettings,
};
pub use source::{Backend, RedisMode, RedisSource, RedisUrl, StoreSource, StoreTls, WITH_TLS};
pub use watched_state::{
    FreshnessConfirmations, WatchedState, WatchedStateStats, register_state_metrics,
};
