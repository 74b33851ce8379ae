//! What a scorer knows of the whole cluster: the sum of all processes' statuses.
//!
//! | step | where |
//! |---|---|
//! | a process describes itself | `status`, and `picker` for its pools and queue |
//! | it limits how often the large sections are sent | `pacer` |
//! | a scorer lists the processes, and those that have gone | `processes` |
//! | it adds up the pickers' pools and queues | `pools`, `backlog` |
//! | it learns the revisions and models of the pools' engines | `engines`, `adapters` |
//! | it follows the engines' counters of requests and tokens | `counters` |
//! | it learns which engines' hashes it cannot reproduce | `other_hashes` |
//!
//! A process that reaches no scorer runs the same code over its own status alone.

mod adapters;
mod backlog;
mod counters;
mod engines;
mod other_hashes;
mod pacer;
mod picker;
mod pools;
mod processes;
mod status;

pub use self::backlog::Backlog;
pub(crate) use self::backlog::RequestFigures;
pub(crate) use self::counters::{
    CounterTracker, Readings, check_silences, publish_counters, publish_ingestor_counters,
};
pub use self::engines::RemoteEngines;
pub(crate) use self::engines::publish_engines;
pub(crate) use self::other_hashes::follow_other_hashes;
pub(crate) use self::pacer::{Pacer, STATUS_INTERVAL};
pub(crate) use self::picker::ListedPools;
pub use self::picker::PoolParts;
pub(crate) use self::pools::{Disagreements, merge_pools};
pub(crate) use self::processes::{
    AskingProcess, ClusterProcess, OtherProcesses, ProcessState, Processes,
};
pub use self::status::Identity;
pub(crate) use self::status::{
    Phase, PickerPools, ProcessStatus, SaturatedModel, ScorerStatus, Status, ThrashingModel,
};
