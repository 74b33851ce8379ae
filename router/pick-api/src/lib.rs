//! The front end for schedulers that send requests themselves: `kvatlas.v1.Picker`, without its
//! protocols.
//!
//! ```text
//!  PickRequest ─ prompt ─ named ─ decision ─ tickets ─▶ PickResponse
//!  PickReport ────────────────────────────────┘
//! ```

mod candidates;
mod prompt;
mod tickets;

use std::cmp::Reverse;
use std::sync::Arc;
use std::time::Duration;

use common_server::metrics::Registry;
use hashbrown::HashMap;
use proto_api::{Failure, FailureKind, limits, v1};
use router_discovery::{PoolControl, Strangers};
use tokio::time::{Instant, timeout_at};

use crate::candidates::{NamedCandidates, Resolved};
use crate::prompt::Prompt;
use crate::tickets::{Ticket, Tickets};
use router_decision::RANK_HEADER;
use router_decision::{Decide, Decider, P2pSource, Routed, Subset, SubsetEntry};

/// The choice and its fallbacks. One request reaches at most three engines.
pub const PICK_CHOICES: usize = 3;

/// So many equal prompts of a batch stay together, however many engines are idle.
const RUN_MIN: usize = 16;

/// What a batch may take in all. Under flow control its later requests could otherwise wait for its
/// earlier ones, which the caller has not even sent.
const BATCH_TIMEOUT: Duration = Duration::from_secs(10);

/// What a caller may do beside asking.
#[derive(Debug, Clone, Copy)]
pub struct PickRights {
    /// Its reports count for engines' health, its priorities are believed, it may use all tickets,
    /// and its host names are looked up.
    pub writes: bool,
    /// Its candidates join a pool that takes candidates.
    pub adds: bool,
}

/// Picks for schedulers, and follows their requests by tickets.
pub struct Picks {
    decider: Arc<Decider>,
    named: NamedCandidates,
    tickets: Tickets,
    takes_candidates: bool,
}

/// A request that counts as in flight.
struct Placed {
    answer: v1::PickResponse,
    ticket: Ticket,
}

impl Picks {
    #[must_use]
    pub fn new(decider: Arc<Decider>, pool: PoolControl) -> Self {
        Self {
            named: NamedCandidates::new(pool, Arc::clone(decider.engines())),
            tickets: Tickets::new(decider.settings().serve.streams_max),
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

    pub async fn pick(
        &self,
        mut request: v1::PickRequest,
        rights: PickRights,
    ) -> Result<v1::PickResponse, Failure> {
        if request.samples > 1 {
            return Err(invalid("samples", "several samples need a batch"));
        }
        let candidates = std::mem::take(&mut request.candidates);
        let prompt = Prompt::read(request, rights.writes).await?;
        let resolved = self.resolve(candidates, rights).await?;
        let placed = self.place(&prompt, &resolved, None).await?;
        Ok(self.issue(placed))
    }

    /// An invalid request fails the call. A request that cannot be placed fails alone.
    pub async fn pick_batch(
        &self,
        batch: v1::PickBatchRequest,
        rights: PickRights,
    ) -> Result<v1::PickBatchResponse, Failure> {
        let samples = |request: &v1::PickRequest| request.samples.max(1) as usize;
        let total = batch.requests.iter().map(samples).sum();
        at_most("requests", total, limits::PICK_BATCH)?;
        let deadline = Instant::now() + BATCH_TIMEOUT;
        let shared = Arc::new(self.resolve(batch.candidates, rights).await?);
        let mut requests = Vec::with_capacity(total);
        for (at, mut request) in batch.requests.into_iter().enumerate() {
            let (count, own) = (samples(&request), std::mem::take(&mut request.candidates));
            let read = async {
                let prompt = Arc::new(Prompt::read(request, rights.writes).await?);
                if own.is_empty() {
                    return Ok((prompt, Arc::clone(&shared)));
                }
                // Finding candidates may take long without ever waiting.
                tokio::task::yield_now().await;
                if Instant::now() > deadline {
                    return Err(late());
                }
                let resolved = timeout_at(deadline, self.resolve(own, rights)).await;
                Ok((prompt, Arc::new(resolved.map_err(|_| late())??)))
            };
            let read = read.await.map_err(|failure: Failure| Failure {
                field: (failure.field).map(|field| format!("requests[{at}].{field}").into()),
                ..failure
            })?;
            requests.extend(std::iter::repeat_n(read, count));
        }
        let mut placed: Vec<_> = requests.iter().map(|_| Err(late())).collect();
        let placing = async {
            for run in self.runs(&requests) {
                let mut leader = None;
                for at in run {
                    let (prompt, resolved) = &requests[at];
                    placed[at] = self.place(prompt, resolved, leader.as_ref()).await;
                    if let (None, Ok(first)) = (&leader, &placed[at]) {
                        leader = Some(first.ticket.endpoints.clone());
                    }
                    tokio::task::consume_budget().await;
                }
            }
        };
        timeout_at(deadline, placing).await.ok();
        let answers = placed.into_iter().map(|placed| match placed {
            Ok(placed) => self.issue(placed),
            Err(failure) => v1::PickResponse {
                error: Some(v1::PickError {
                    code: failure.kind.as_str().to_owned(),
                    field: failure.field.map(Into::into),
                    error: failure.message,
                }),
                ..Default::default()
            },
        });
        let picks = answers.collect();
        Ok(v1::PickBatchResponse { picks })
    }

    /// If one report is invalid, none is applied.
    pub fn report(
        &self,
        request: v1::PickReportRequest,
        rights: PickRights,
    ) -> Result<v1::PickReportResponse, Failure> {
        at_most("reports", request.reports.len(), limits::PICK_REPORTS)?;
        for report in &request.reports {
            if report.event() == v1::pick_report::Event::Unspecified {
                let message = "a report has no event: first_token, done, failed or cancelled";
                return Err(invalid("reports", message));
            }
            if report.status != 0 && !(400..600).contains(&report.status) {
                let status = report.status;
                let message = format!("the status {status} is no failure: 400 to 599, or 0");
                return Err(invalid("reports", message));
            }
        }
        let reports = request.reports.into_iter();
        let unknown = reports.filter(|report| !self.tickets.report(report, rights.writes));
        let unknown_tickets = unknown.map(|report| report.ticket).collect();
        Ok(v1::PickReportResponse { unknown_tickets })
    }

    async fn resolve(
        &self,
        candidates: Vec<String>,
        rights: PickRights,
    ) -> Result<Resolved, Failure> {
        let takes_candidates = self.takes_candidates;
        let strangers = match rights {
            PickRights { adds: true, .. } if takes_candidates => Strangers::Add,
            PickRights { writes: true, .. } => Strangers::LookUp,
            _ => Strangers::Ignore,
        };
        let resolved = self.named.resolve(candidates, strangers).await?;
        let (Some(first), true) = (resolved.unknown.first(), resolved.is_empty()) else {
            return Ok(resolved);
        };
        let advice = match strangers {
            Strangers::Add => "name engines as ip:port, host:port or by their URL",
            _ if takes_candidates => {
                "only callers with the right to write add engines: see access.clients, or without \
                 it epp.operator_networks"
            }
            _ => "GET /v1/pool lists its engines, and with `--endpoint candidates` it takes others",
        };
        let message = format!("the pool has none of the candidates, such as {first:?}: {advice}");
        let kind = FailureKind::FailedPrecondition;
        Err(Failure::of_field(kind, "candidates", message))
    }

    /// Divides a batch into runs of equal prompts, the most work first, so that small runs even out
    /// what large ones leave. A run is at most an engine's share of the batch.
    fn runs(&self, requests: &[(Arc<Prompt>, Arc<Resolved>)]) -> Vec<Vec<usize>> {
        let (mut groups, mut group_of) = (Vec::<Vec<usize>>::new(), HashMap::new());
        for (at, (prompt, resolved)) in requests.iter().enumerate() {
            let key = (prompt.digest(), &resolved.subset);
            let group = *group_of.entry(key).or_insert(groups.len());
            groups.resize_with(groups.len().max(group + 1), Vec::new);
            groups[group].push(at);
        }
        let roster = self.decider.engines().current();
        let mut runs = Vec::new();
        for group in groups {
            let engines = match &requests[group[0]].1.subset {
                Subset::Whole => roster.engines.len(),
                Subset::Only(entries) => entries.len(),
            };
            let share = requests.len().div_ceil(engines.max(1)).max(RUN_MIN);
            let length = group.len().div_ceil(group.len().div_ceil(share));
            runs.extend(group.chunks(length).map(<[usize]>::to_vec));
        }
        runs.sort_by_key(|run| Reverse((run.len(), requests[run[0]].0.bytes())));
        runs
    }

    /// A request with a `leader` goes to the leader's first endpoint, if that still takes it.
    async fn place(
        &self,
        prompt: &Prompt,
        resolved: &Resolved,
        leader: Option<&Vec<tickets::Endpoint>>,
    ) -> Result<Placed, Failure> {
        let permit = self.tickets.permit(prompt.is_trusted)?;
        let request_id = prompt.request_id();
        let decide = async |subset: Subset| {
            let (roster, settings) = (self.decider.engines().current(), self.decider.settings());
            let timeout = settings.serve.decision_timeout;
            let route = prompt.route(request_id.clone(), subset, &roster, timeout);
            self.decider.decide(route).await
        };
        let mut followed = None;
        if let Some([first, fallbacks @ ..]) = leader.map(Vec::as_slice) {
            let (ip, port) = (first.0.id.address.ip(), Some(first.0.id.address.port()));
            let routed = decide(Subset::Only(vec![SubsetEntry { ip, port }])).await;
            followed = routed.ok().map(|routed| (routed, fallbacks));
        }
        let is_follower = followed.is_some();
        let (routed, fallbacks) = match followed {
            Some(followed) => followed,
            None => (decide(resolved.subset.clone()).await?, &[][..]),
        };
        let Routed {
            endpoints,
            model,
            set_headers,
            observer,
            transfers,
            ..
        } = routed;
        // With a prefill engine the source is that engine's, and may be the first endpoint itself.
        let transfers = transfers.filter(|it| it.prefill.is_none());
        let source = transfers.and_then(|it| it.source).map(|it| v1::PickSource {
            address: it.engine.to_string(),
            tokens: it.tokens,
            kv_request_id: P2pSource::request_id(),
            remote_port: it.port.into(),
            remote_host: it.host,
        });
        let explanation = observer.explanation();
        let rank = set_headers.iter().find(|(name, _)| *name == RANK_HEADER);
        let rank = rank.and_then(|(_, rank)| rank.parse().ok());
        let describe = |(at, engine): (usize, Arc<router_monitor::Engine>)| {
            let described = v1::PickedEndpoint {
                address: engine.to_string(),
                url: engine.endpoint.url.to_string(),
                candidate: resolved.name_of(&engine).to_owned(),
                rank: rank.filter(|_| at == 0),
                reusable_tokens: explanation.reusable_tokens.get(at).copied().unwrap_or(0),
            };
            (engine, described)
        };
        let endpoints = endpoints.into_iter().enumerate().map(describe);
        let endpoints = endpoints.chain(fallbacks.iter().cloned());
        let endpoints: Vec<_> = endpoints.take(PICK_CHOICES).collect();
        let headers = set_headers.into_iter();
        let reason = match is_follower {
            true => "batch",
            false => explanation.reason,
        };
        Ok(Placed {
            answer: v1::PickResponse {
                request_id,
                endpoints: endpoints.iter().map(|(_, it)| it.clone()).collect(),
                reason: reason.to_owned(),
                mode: explanation.mode.to_owned(),
                model,
                prompt_tokens: explanation.prompt_tokens,
                headers: headers.map(|(name, it)| (name.to_owned(), it)).collect(),
                source,
                unknown_candidates: resolved.unknown.clone(),
                ..Default::default()
            },
            ticket: Ticket::new(observer, endpoints, prompt.ttl, permit),
        })
    }

    fn issue(&self, Placed { answer, ticket }: Placed) -> v1::PickResponse {
        let ticket = self.tickets.issue(ticket);
        v1::PickResponse { ticket, ..answer }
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

fn late() -> Failure {
    let message = format!("the batch was not placed within {BATCH_TIMEOUT:?}: send smaller ones");
    Failure::new(FailureKind::DeadlineExceeded, message)
}
