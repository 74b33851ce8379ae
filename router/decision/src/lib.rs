//! Which endpoint a request goes to, for every front end.
//!
//! ```text
//!  RouteRequest ─ request ─ flow_control ─ eligible ─ ask ─ pick ─ record ─▶ Routed ─▶ outcome, usage
//!                 path, text,  request_queue       scorers   in_flight,
//!                 body, model                                sent_prompts
//! ```

mod ask;
mod body;
mod compressed;
mod decider;
mod decision;
mod eligible;
mod flow_control;
mod holdings;
mod in_flight;
mod log;
mod model;
mod model_name;
mod multimodal;
mod outcome;
mod path;
mod pick;
mod record;
mod refusal;
mod report;
mod request;
mod request_queue;
mod saved_prompts;
mod scorers;
mod sent_prompts;
mod settings;
mod sse;
mod stats;
mod text;
mod usage;

pub use decider::Decider;
pub use decision::{
    Decide, End, EngineStates, Headers, NoLoads, ResponseObserver, RouteRequest, Routed,
    SampledLoads, Subset, SubsetEntry, Usage,
};
pub use eligible::unknown_model;
pub use model_name::ModelNameRestorer;
pub use path::{names_model, plain_path};
pub use refusal::{Immediate, Refused, RefusedKind};
pub use scorers::{ScoreError, ScorerApi, Scorers, ScorersSettings};
pub use settings::{DeciderSettings, FlowControlSettings};
pub use stats::{
    BUCKETS_US, Count, DecisionStats, FALLBACK_REASONS, Histogram, Mode, ModelStats, PICK_REASONS,
    QueueOutcome, QueueStats, ScorerStats, StatsByModel,
};
pub use text::cut;
pub use usage::UsageTap;
