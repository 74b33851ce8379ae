//! What a scorer knows of the whole cluster, and how every other process gets at it.
//!
//! ```text
//!  every process ── its status, when it changes ──▶ every scorer: the sum of all statuses
//!  page, commands ──▶ any process ── relay ───────▶ one scorer
//! ```
//!
//! | step | where |
//! |---|---|
//! | a process describes itself | `status`, and `picker` for its pools and queue |
//! | it sends that to the scorers | `publish` |
//! | a scorer lists the processes, and those that have gone | `processes` |
//! | it adds up the pickers' pools and queues | `pools`, `backlog` |
//! | it learns the kinds, versions and models of the pickers' engines | `engines` |
//! | a process without a scorer passes an operator's question on | `relay` |
//!
//! A process that reaches no scorer runs the same code over its own status alone.

mod backlog;
mod engines;
mod picker;
mod pools;
mod processes;
mod publish;
pub(crate) mod relay;
mod status;

pub(crate) use self::backlog::{Backlog, RequestFigures};
pub(crate) use self::engines::follow_pickers_engines;
pub(crate) use self::picker::{ListedPools, PoolParts};
pub(crate) use self::pools::{Disagreements, merge_pools};
pub(crate) use self::processes::{ClusterProcess, OtherProcesses, ProcessState, Processes};
pub(crate) use self::publish::join;
pub(crate) use self::status::{
    Identity, Phase, ProcessStatus, SaturatedModel, Status, ThrashingModel,
};
