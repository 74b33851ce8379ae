//! The engine monitor: what each engine of a pool is, how busy it is, and whether it works.
//!
//! ```text
//!  PoolView ─▶ Engines ─▶ one Engine each ◀── poll: metrics, models, health, identity
//!                              ▲    └─▶ health ─▶ state
//!                           Attempt: how a request ends
//! ```
//! Nothing else polls an engine or judges it. An engine that does not work stays in the pool.
//!
//! | module | what |
//! |---|---|
//! | `engines` | the records of a pool, which follow its view |
//! | `engine` | the record of one engine |
//! | `poll` | the tasks that query engines |
//! | `metrics` | an engine's load, from its Prometheus text |
//! | `attempt` | one request at one engine, as evidence for its health |
//! | `health` | whether an engine works, from the answers to queries and requests |
//! | `paths` | whether a pair of engines, or one model of a peer, works |
//! | `model_names` | what a model's name in a request means at an engine |
//! | `on_demand` | the LoRA adapters that engines load when a request names them |
//! | `kept_adapters` | the LoRA adapters that engines get when they join or restart |
//! | `listing` | the pool as operators see it |
//! | `clusters` | other clusters as engines, and this cluster's load for them |

mod attempt;
mod clusters;
mod engine;
mod engines;
mod health;
mod kept_adapters;
mod listing;
mod metrics;
mod model_names;
mod on_demand;
mod paths;
mod poll;
mod probes;
mod settings;

#[cfg(test)]
mod tests;

pub use attempt::Attempt;
pub use clusters::{
    AllowedClusters, ClusterLoad, ExtraLoadSignals, GATEWAYS_HEADER, GatewayChain, LoopError,
    MeanLoad, Peer, PickerSideClusterLoad,
};
pub use engine::{DrainTimes, Engine, EngineId, KeepPollingGuard};
pub use engines::{
    AdminCallResults, AdminCallTargets, EngineAdminCallResult, Engines, EnginesByHashKey,
    NoSuchEngine, PoolSnapshot, ScrapeStats,
};
pub use health::{Cause, CauseExplanation, EngineState, HealthTier, Outcome, PromptProfile};
pub use kept_adapters::AdapterCommandRecord;
pub use listing::{
    DrainAnswer, DrainProgress, EndpointListing, EndpointProblem, ListedLoad, ListedPeer,
    PoolListing,
};
pub use metrics::{EngineMetricsSample, LocalCacheTotals, ServedTotals, UnusableMetricsReason};
pub use model_names::{NameAtEngine, SGLANG_DEFAULT_MODEL};
pub use paths::{ExpectedTransfer, PairWait, Path, PathFault, TransferKind};
pub use poll::{AsleepAwakeEngineCounts, InFlightLoadSource, SampleExchange};
pub use settings::{MonitorSettings, ScrapeSettingsError};
