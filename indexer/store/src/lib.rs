//! The two seams of the index, and the stores behind them.
//!
//! [`seam`] is the contract that every store keeps. [`EmbeddedStore`] lives in this
//! process, in memory or on a disk; [`grpc`] reaches a store in other processes.
//! [`History`] is the part that all stores share: the state, its recent past and its
//! watchers. `conformance` tests every implementation. How the embedded store works,
//! and its files, are in `docs/state.md`.

mod batch;
#[cfg(feature = "conformance")]
pub mod conformance;
mod disk;
mod embedded;
pub mod grpc;
mod history;
pub mod seam;
mod settings;

pub use batch::{batch_weight, clock, leaves_times, stamped};
pub use disk::{Backup, FORMAT, OpenError, read_directory};
pub use embedded::EmbeddedStore;
pub use history::{History, HistoryStats, STORE_FULL};
pub use seam::{
    AppendError, Appended, IndexWatch, IndexWriter, WatchError, WatchItem, WatchStream,
};
pub use services_edge::backoff::Backoff;
pub use settings::{
    EmbeddedSettings, HistorySettings, InvalidSettings, JournalSettings, LoadProgress,
    host_and_port,
};
