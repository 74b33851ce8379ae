//! Decides which endpoint serves a request, for every front end.
//!
//! A decision is a pipeline of five steps, which `decider.rs` runs:
//!
//! ```text
//!  RouteRequest ─▶ admit ─▶ filter ─▶ prefix ─▶ choose ─▶ commit ─▶ Routed
//! ```
//!
//! | step | decides | to add |
//! |---|---|---|
//! | `admit` | What is asked, and must it wait? | a reason to queue or to refuse early |
//! | `filter` | Which engines may serve it? | a filter: `filter/rules.rs` |
//! | `prefix` | How much of the prompt has each engine cached? | a field of the scorer's query |
//! | `choose` | Where does it cost least? | an input of the cost: `choose/comparison.rs`; a term: `router/cost` |
//! | `commit` | What is sent, recorded and reported? | a header, a log field |
//!
//! A step imports only the steps before it. `decider` and `needs` lie above the steps, and the other modules
//! below them.

// The steps, in their order.
mod admit;

mod filter;

mod prefix;

mod choose;

mod commit;

// What runs the steps, and what front ends see of it.
mod decide;
mod decider;
mod lifecycle;

// Beside the decisions: upkeep of the index, updates for the other pickers, and the signal for
// autoscalers.
mod departed;
mod live;
mod needs;

// What the steps share.
mod hash;
mod memory;
mod objective;
mod refusals;
mod request;
mod scorer_client;
mod settings;
mod stats;
mod updates;

pub use admit::QueuedModel;
pub use decide::{
    ClusterHop, Decide, ISOLATION_HEADER, ISOLATION_NO_TENANT, ISOLATION_TENANT, KvTransferPlan,
    LIMITED_HEADER, P2pSource, PREFILL_HEADER, RANK_HEADER, RANK_HEADERS, Routed, SOURCE_HEADER,
};
pub use decider::Decider;
pub use departed::DepartedEndpointRemover;
pub use filter::{
    EngineConversationTotals, engines_for_unread_name, has_several_models, unlisted_model,
};
pub use hash::{TenantHash, stable_hash};
pub use lifecycle::{
    End, Prefill, RequestEvent, ResponseObserver, RoutingExplanation, can_transfer, needs_prefill,
};
pub use live::OtherPickerQueryClient;
pub use memory::body_hash::BodyHash;
pub use memory::fatal::{AllowedAttempt, FatalRequests};
pub use needs::{ModelNeed, Role};
pub use refusals::{model_at_peer, model_away, no_prefill, unknown_model};
pub use request::model::REWRITE_HEADER;
pub use request::prompt_hashes::names_conversation;
pub use request::{
    ApiKeyRequestLimit, ClientOrigin, KnownClient, REGIONS_HEADER, Requirements, RouteRequest,
    Subset, SubsetEntry, TENANT_SALT_PREFIX, TENANT_WIDE_SALT_END, TokenPrompt, allowed,
    computes_nothing, reads_header,
};
pub use scorer_client::{REPORT_INTERVAL, ScoreError, ScorerApi, ScorerRequest, Scorers};
pub use settings::{
    FetchSettings, FlowControlSettings, PickerSettings, PoolSettings, ServeSettings, StrategyKind,
};
pub use stats::{
    DecisionMode, DecisionStats, ModelStats, ObjectiveOutcome, PredictionStats, QueueOutcome,
    QueueStats, ScorerStats, StatsByModel,
};

/// The target of the log lines about requests. It is the same for every front end.
const LOG_TARGET: &str = "router_ext_proc";
