//! Which endpoint a request goes to, for every front end.
//!
//! ```text
//!  RouteRequest ─ request ─ flow_control ─ eligible ─ ask ─ pick ─ record ─ report ─▶ Routed
//!                 encoding  request_queue             │     in_flight                 outcome
//!                 body, model                      scorers                            usage
//!                                                         memory, held
//! ```

mod ask;
mod candidates;
mod decider;
mod decision;
mod drains;
mod eligible;
mod eligible_sets;
mod flow_control;
mod hash;
mod held;
mod holdings;
mod in_flight;
mod marks;
mod memory;
mod model;
mod outcome;
mod peers;
mod pick;
mod pools;
mod prefill;
mod priority;
mod prompt_hashes;
mod ranks;
mod record;
mod report;
mod request;
mod request_queue;
mod room;
mod saved_prompts;
mod scored;
mod scorers;
mod settings;
mod shortlist;
mod sources;
mod stats;
mod transfers;

pub use decider::{Decider, PREFILL_HEADER, RANK_HEADER, RANK_HEADERS, SOURCE_HEADER};
pub use decision::{
    Decide, End, Explanation, KnownClient, ResponseObserver, RouteRequest, Routed, Subset,
    SubsetEntry, TokenPrompt,
};
pub use drains::EngineUse;
pub use eligible::{allowed, model_away, unknown_model};
pub use hash::hash_of;
pub use peers::{Crossing, REGIONS_HEADER};
pub use prefill::{Prefill, needs_prefill, no_prefill};
pub use prompt_hashes::names_conversation;
pub use scorers::{Question, ScoreError, ScorerApi, Scorers};
pub use settings::{
    FetchSettings, FlowControlSettings, PickerSettings, PoolSettings, ServeSettings, StrategyKind,
};
pub use stats::{
    DecisionStats, FALLBACK_REASONS, Mode, ModelStats, QueueOutcome, QueueStats, ScorerStats,
    StatsByModel,
};
pub use transfers::{FetchSource, Transfers};
