//! What a scorer knows of the whole cluster: the sum of all processes' statuses.
//!
//! | step | where |
//! |---|---|
//! | a process describes itself | `status`, and `picker` for its pools and queue |
//! | it limits how often the large sections are sent | `rate_limiter` |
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
mod picker;
mod pools;
mod processes;
mod rate_limiter;
mod status;

pub use self::backlog::Backlog;
pub(crate) use self::backlog::InFlightFigures;
pub(crate) use self::counters::{
    CounterTracker, ScrapedCounters, check_silences, publish_counters, publish_ingestor_counters,
};
pub use self::engines::EngineListReceiver;
pub(crate) use self::engines::publish_engines;
pub(crate) use self::other_hashes::follow_other_hashes;
pub(crate) use self::picker::PickerPoolsSnapshot;
pub use self::picker::PickerStatusSources;
pub(crate) use self::pools::{PickerDisagreements, merge_pools};
pub(crate) use self::processes::{
    AskingProcess, ClusterProcess, DecodedProcessStatusCache, ProcessState, Processes,
};
pub(crate) use self::rate_limiter::{STATUS_INTERVAL, StatusRateLimiter};
pub use self::status::ProcessDescription;
pub(crate) use self::status::{
    LifecyclePhase, PickerPools, ProcessStatus, SaturatedModel, ScorerStatus, Status,
    ThrashingModel,
};
