//! The front end for schedulers that send requests themselves: `kvatlas.v1.Picker`. `service` speaks
//! its gRPC.
//!
//! ```text
//!  PickRequest ─ prompt ─ candidates ─ place ─ tickets ─▶ PickResponse
//!  PickReport ─ report ─────────────────────────┘
//! ```
//! `batch` takes many requests through the same steps. `clusters` refuses those for other clusters.

mod batch;
mod candidates;
mod clusters;
mod failures;
mod place;
mod prompt;
mod report;
mod service;
mod tickets;

use std::sync::Arc;

use common_server::metrics::Registry;
use futures::future::BoxFuture;
use pool_discovery::{PoolControl, UnknownCandidatePolicy};
use proto_api::{Failure, FailureKind, v1};
use router_decision::Decider;
use tokio::sync::Semaphore;

use crate::candidates::{CandidateResolver, ResolvedCandidates};
use crate::prompt::PickPrompt;
pub use crate::service::PickService;
use crate::tickets::TicketRegistry;

/// The choice and its fallbacks. One request reaches at most three engines.
pub const PICK_CHOICES: usize = 3;

/// What a caller may do beside asking.
#[derive(Debug, Clone, Copy)]
pub struct PickRights {
    /// The caller's reports count for engines' health, its priorities are believed, it may use all
    /// tickets, and its host names are looked up.
    pub writes: bool,
    /// The caller's candidates join a pool that takes candidates.
    pub adds: bool,
}

/// Picks for schedulers, and follows their requests by tickets.
pub struct PickHandler {
    decider: Arc<Decider>,
    named: CandidateResolver,
    tickets: Arc<TicketRegistry>,
    takes_candidates: bool,
    /// Picks that may wait for room in the caches. The remaining calls are for the turns that need none.
    hold_permits: Semaphore,
}

impl PickHandler {
    #[must_use]
    pub fn new(decider: Arc<Decider>, pool: PoolControl) -> Self {
        let others = decider.others();
        let limit = decider.settings().serve.streams_max;
        let tickets = Arc::new(TicketRegistry::new(limit, others.own_tag()));

        let own_tickets = Arc::downgrade(&tickets);
        others.answer_tickets(move |report, is_trusted| {
            let tickets = own_tickets.upgrade();
            tickets.is_some_and(|tickets| tickets.report(report, is_trusted))
        });

        Self {
            named: CandidateResolver::new(
                pool,
                Arc::clone(decider.engines()),
                decider.settings().cluster.clone(),
            ),
            tickets,
            hold_permits: Semaphore::new(PickService::CALLS_MAX * 3 / 4),
            takes_candidates: decider.settings().takes_candidates(),
            decider,
        }
    }

    #[must_use]
    pub fn registry(&self) -> Arc<Registry> {
        Arc::clone(&self.tickets.registry)
    }

    /// Ends the tickets that have expired. Never returns.
    pub async fn expire_tickets(&self) {
        self.tickets.expire().await;
    }

    /// The request counts as in flight until its ticket is reported or expires.
    pub fn pick(
        &self,
        mut request: v1::PickRequest,
        rights: PickRights,
    ) -> BoxFuture<'_, Result<v1::PickResponse, Failure>> {
        Box::pin(async move {
            if request.samples > 1 {
                return Err(invalid("samples", "several samples need a batch"));
            }

            let candidates = std::mem::take(&mut request.candidates);
            let prompt = PickPrompt::read(request, rights.writes).await?;
            let resolved = self.resolve(candidates, rights).await?;

            let permit = self.hold_permits.try_acquire();
            let may_be_held = permit.is_ok();
            let placed = self.place(&prompt, &resolved, None, may_be_held).await?;
            Ok(self.issue(placed))
        })
    }

    /// Fails if the caller names candidates and the pool has none of them.
    async fn resolve(
        &self,
        candidates: Vec<String>,
        rights: PickRights,
    ) -> Result<ResolvedCandidates, Failure> {
        let strangers = if rights.adds && self.takes_candidates {
            UnknownCandidatePolicy::Add
        } else if rights.writes {
            UnknownCandidatePolicy::LookUp
        } else {
            UnknownCandidatePolicy::Ignore
        };

        let resolved = self.named.resolve(candidates, strangers).await?;
        if resolved.is_empty()
            && let Some(first) = resolved.unknown.first()
        {
            return Err(self.none_in_pool(first, strangers));
        }
        Ok(resolved)
    }

    fn none_in_pool(&self, first: &str, strangers: UnknownCandidatePolicy) -> Failure {
        let advice = match strangers {
            UnknownCandidatePolicy::Add => "name engines as ip:port, host:port or by their URL",
            _ if self.takes_candidates => {
                "only callers with the `write` permission add engines: see access.clients, or \
                 epp.operator_networks if that is unset"
            }
            _ => "GET /v1/pool lists its engines, and with `--endpoint candidates` it takes others",
        };

        let message = format!("the pool has none of the candidates, such as {first:?}: {advice}");
        Failure::of_field(FailureKind::FailedPrecondition, "candidates", message)
    }
}

fn invalid(field: &'static str, message: impl Into<String>) -> Failure {
    Failure::of_field(FailureKind::InvalidArgument, field, message)
}

fn at_most(field: &'static str, size: usize, limit: usize) -> Result<(), Failure> {
    if size <= limit {
        return Ok(());
    }
    let message = format!("`{field}` has a size of {size}: at most {limit}");
    Err(Failure::of_field(FailureKind::TooLarge, field, message))
}
