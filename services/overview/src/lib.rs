//! Monitoring for operators: the status of a cluster's processes and pools, the problems found in them
//! (*findings*), and the dashboard.
//!
//! ```text
//!  every process ── its status, when it changes ──▶ every scorer: the sum of all statuses
//!  page, commands ──▶ any process ── relay ───────▶ one scorer
//! ```
//!
//! A change of a process's state takes about a second to appear at the other processes, and several
//! seconds in a large pool.

mod cluster;
mod comparison;
mod coverage;
mod dashboard;
mod findings;
mod fleet;
mod history;
mod index_history;
mod learning;
mod names;
mod onsets;
mod overview;
mod publish;
mod relay;
mod store_nodes;
mod trust;

pub use cluster::{Backlog, EngineListReceiver, PickerStatusSources, ProcessDescription};
pub use comparison::{PerRouter, RequestMeasurement, RoundRobinComparison};
pub use coverage::EngineCoverage;
pub use dashboard::{
    AnswerScope, DashboardSettings, FindingsAnswer, IndexSummary, ListedProcess,
    ModelNameAndCommit, PeerSummary, dashboard_routes, is_dashboard_file,
};
pub use findings::{
    ClusterDiagnosticSnapshot, SILENT_AFTER_S, SharedStoreCheck, examine, examine_pool_problems,
    examine_scorer, not_ready, refuses_all_requests,
};
pub use history::HistoryRecorder;
pub use learning::{
    CacheSizes, FleetLearningProgress, PublisherLearningProgress, learning_progress,
};
pub use names::FIXED_POOL;
pub use overview::{Overview, ProcessComponentHandles};
pub use publish::{publish_pool, publish_status};
pub use relay::{RelayAccessRules, add_relay_service};
pub use store_nodes::StoreNodeStatuses;
pub use trust::TrustSummary;
