//! Follows a routed request to its end: where it was served, and whether the prediction was right.
//!
//! ```text
//!  front end ─ RequestEvent ─▶ machine ─ Effect ─▶ driver ─▶ guards, the engine's health
//!                                                     └────▶ summary: metrics, report, log
//! ```
//! The machine has the rules, and no I/O or clock. It treats all front ends alike: a front end that
//! sees only a part of a request makes its own guesses, and reports them as events.

mod driver;
mod machine;
mod observer;
mod prediction;
mod prefill;
mod summary;

use std::sync::Arc;

pub use common_openai::End;
pub use observer::{RequestEvent, ResponseObserver, RoutingExplanation};
use pool_monitor::{Attempt, Engine, ExpectedTransfer, PromptProfile};
pub use prefill::{Prefill, can_transfer, needs_prefill};
pub(crate) use prefill::{PrefillPrompt, is_sglang, prefill_attempt};
use tokio::time::Instant;

use crate::memory::in_flight::InFlightGuard;
use crate::memory::prefixes::PendingPrefix;
use crate::memory::tenants::TenantPermit;
use crate::objective::TtftObjective;
use crate::scorer_client::DecisionReport;
use crate::{DecisionMode, DecisionStats, Scorers};

/// What a decision hands over when it has committed a request to an engine.
pub(crate) struct CommittedRequest {
    pub(crate) request_id: String,
    /// The target model.
    pub(crate) model: String,
    pub(crate) arrived: Instant,
    pub(crate) objective: Option<TtftObjective>,
    pub(crate) is_streamed: bool,
    pub(crate) prompt_tokens: u32,
    /// `None` if the engine's model does not compute the request. The prompt is `None` if nothing is
    /// generated.
    pub(crate) work: Option<Option<PromptProfile>>,

    pub(crate) mode: DecisionMode,
    /// The whole prompt was compared by its tokens.
    pub(crate) is_exact: bool,
    pub(crate) reason: &'static str,
    /// The first choice.
    pub(crate) engine: Arc<Engine>,
    pub(crate) names_rank: bool,
    /// The tokens that the cost counted as missing at the first choice.
    pub(crate) missing_tokens: u32,
    /// The reusable tokens at the first choice and at each fallback.
    pub(crate) predicted: Vec<(Arc<Engine>, Option<u32>)>,
    /// With a P2P source: the tokens that the first choice holds, and those that it should fetch.
    pub(crate) fetch: Option<(u32, u32)>,
    pub(crate) expected_transfer: Option<ExpectedTransfer>,

    /// The chosen prefill engine, whether the front end or a sidecar calls it.
    pub(crate) prefill_engine: Option<Arc<Engine>>,
    /// The prefill engine that a header names.
    pub(crate) prefill: Option<Prefill>,
    /// `None` if the engine's model does not compute the request.
    pub(crate) attempt: Option<Attempt>,
    pub(crate) in_flight: InFlightGuard,
    pub(crate) pending_prefix: PendingPrefix,
    pub(crate) tenant_permit: Option<TenantPermit>,

    pub(crate) stats: Arc<DecisionStats>,
    pub(crate) scorers: Arc<Scorers>,
    pub(crate) report: Arc<DecisionReport>,
}

/// Starts to follow a request. The observer holds the request's guards until it is dropped.
pub(crate) fn observe(committed: CommittedRequest) -> Box<dyn ResponseObserver> {
    Box::new(driver::Driver::new(committed))
}
