//! Which endpoint a request goes to, for every front end.
//!
//! ```text
//!  RouteRequest ─ request ─ flow_control ─ eligible ─ ask ─ pick ─ record ─ report ─▶ Routed
//!                 encoding  request_queue             │     in_flight                 outcome
//!                 body, model                      scorers                            usage
//!                                                         memory, held
//! ```

mod admit;
mod choose;
mod commit;
mod decide;
mod decider;
mod filter;
mod hash;
mod history;
mod lifecycle;
mod pools;
mod prefix;
mod request;
mod scorer_client;
mod settings;
mod stats;

pub use choose::drains::EngineUse;
pub use choose::prefill::{Prefill, needs_prefill, no_prefill};
pub use commit::transfers::{P2pSource, Transfers};
pub use decide::{Decide, KnownClient, RouteRequest, Routed, Subset, SubsetEntry, TokenPrompt};
pub use decider::{Decider, PREFILL_HEADER, RANK_HEADER, RANK_HEADERS, SOURCE_HEADER};
pub use filter::eligible::{allowed, model_away, unknown_model};
pub use filter::peers::{ClusterHop, REGIONS_HEADER};
pub use hash::stable_hash;
pub use lifecycle::{End, Explanation, RequestEvent, ResponseObserver};
pub use request::prompt_hashes::names_conversation;
pub use scorer_client::{ScoreError, ScorerApi, ScorerRequest, Scorers};
pub use settings::{
    FetchSettings, FlowControlSettings, PickerSettings, PoolSettings, ServeSettings, StrategyKind,
};
pub use stats::{
    DecisionStats, FALLBACK_REASONS, Mode, ModelStats, QueueOutcome, QueueStats, ScorerStats,
    StatsByModel,
};
