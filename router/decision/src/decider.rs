//! The steps of one decision: read, wait, filter, ask, pick, record.
//!
//! ```text
//!  RouteRequest ─ read path, model ─ wait for room ─ eligible ─ ask scorers ─ pick ─ record ─▶ Routed
//!            │ 400                  │ 429          │ 503      │ late, away:   │ 429
//!            ▼                      ▼              ▼          ▼ by load       ▼
//! ```
//! If scorers cannot tokenise a prompt, its text is compared. If they are unavailable, the decision
//! uses load and the prompts sent before, and reports a fallback. Requests for unknown paths or
//! without a body are routed by load.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use async_trait::async_trait;
use router_discovery::{PoolView, Strategy};
use services_edge::telemetry::{SPANS, adopt_parent};
use tokio::sync::watch;
use tracing::{Instrument, info_span};

use crate::ask::{MARGIN, ScoreCall, ScoredPrompt};
use crate::eligible::{allowed, eligible, eligible_for_prefill, no_endpoint};
use crate::encoding::BodyDecoder;
use crate::flow_control::{Admission, Arrival, Destination, FlowControl, Room, tenant_of};
use crate::in_flight::InFlightTracker;
use crate::outcome::RequestOutcome;
use crate::record::{Record, records_of};
use crate::report;
use crate::request::ReadRequest;
use crate::{
    Decide, DeciderSettings, DecisionStats, EngineStates, Mode, Refused, RouteRequest, Routed,
    SampledLoads, Scorers,
};

/// Tells an engine with several data-parallel ranks which one to use.
const RANK_HEADER: &str = "x-data-parallel-rank";

/// Names the prefill endpoint to the decode endpoint.
const PREFILL_HEADER: &str = "x-prefiller-host-port";

/// Headers by which a client could make endpoints connect anywhere.
const HELPER_HEADERS: [&str; 2] = [PREFILL_HEADER, "x-encoder-hosts-ports"];

/// Limits the distinct pairs of block sizes that get a warning.
const SIZE_WARNINGS_MAX: usize = 64;

/// Picks endpoints of one pool.
pub struct Decider {
    pool: watch::Receiver<Arc<PoolView>>,
    pub(crate) loads: Arc<dyn SampledLoads>,
    scorers: Arc<Scorers>,
    engines: Option<Arc<dyn EngineStates>>,
    pub(crate) settings: DeciderSettings,
    decoder: BodyDecoder,
    /// `None`: requests do not wait.
    flow_control: Option<FlowControl>,
    pub(crate) in_flight: Arc<InFlightTracker>,
    pub(crate) stats: Arc<DecisionStats>,
    /// Makes the seeds of requests with the same id differ.
    pub(crate) decisions: AtomicU64,
    sizes_warned: Mutex<BTreeSet<(u32, u32)>>,
}

/// A request that flow control has admitted.
struct Admitted<'a> {
    view: Arc<PoolView>,
    request: ReadRequest<'a>,
    /// `None` without flow control.
    admission: Option<Admission<'a>>,
    /// Time spent in the queue.
    queued: Duration,
}

impl Decider {
    /// Picks among the endpoints of `pool`.
    #[must_use]
    pub fn new(
        pool: watch::Receiver<Arc<PoolView>>,
        loads: Arc<dyn SampledLoads>,
        scorers: Arc<Scorers>,
        settings: DeciderSettings,
    ) -> Self {
        let stats = Arc::<DecisionStats>::default();
        let flow_control = settings.flow_control.enabled.then(|| {
            let settings = settings.flow_control.clone();
            FlowControl::new(settings, Arc::clone(&stats))
        });
        Self {
            pool,
            in_flight: InFlightTracker::new(Arc::clone(&loads), settings.speculation),
            loads,
            scorers,
            engines: None,
            settings,
            decoder: BodyDecoder::default(),
            flow_control,
            stats,
            decisions: AtomicU64::new(0),
            sizes_warned: Mutex::default(),
        }
    }

    /// Picks only engines that have the model, and leaves out those that fail.
    #[must_use]
    pub fn with_engines(mut self, engines: Arc<dyn EngineStates>) -> Self {
        self.engines = Some(engines);
        self
    }

    #[must_use]
    pub fn stats(&self) -> Arc<DecisionStats> {
        Arc::clone(&self.stats)
    }

    /// Counts the requests that an endpoint has now.
    pub fn in_flight(&self) -> impl Fn(SocketAddr) -> u32 + Send + Sync + 'static + use<> {
        let tracker = Arc::clone(&self.in_flight);
        move |endpoint| tracker.lock().in_flight(endpoint, None).requests
    }

    fn view(&self) -> Arc<PoolView> {
        Arc::clone(&self.pool.borrow())
    }

    /// The rank that holds the prefix, if an address has several. Engines number the ranks behind
    /// their own address from 0.
    fn local_rank(&self, scored: &ScoredPrompt, address: SocketAddr) -> Option<u32> {
        let holding = scored.holdings.of(address)?;
        let first = holding.first_rank?;
        let first = self.loads.first_rank(&address).unwrap_or(first);
        (holding.best.reusable_tokens > 0).then(|| holding.best.rank.checked_sub(first))?
    }

    fn record(&self, scored: &mut ScoredPrompt, address: SocketAddr) {
        let cluster = self.settings.cluster.as_deref();
        for record in records_of(scored, address, cluster, self.settings.speculation) {
            match record {
                Record::Route(route) => self.scorers.record(route),
                Record::Needless => {}
                Record::Unknown => self.stats.not_recorded.inc(),
            }
        }
    }

    /// Warns of a block size mismatch, which would otherwise go unnoticed as a fleet without cache
    /// hits.
    fn check_block_size(&self, scored: &ScoredPrompt, strategy: &Strategy) {
        if scored.mode == Mode::Tracking
            && let Strategy::Tracking(routing) = strategy
            && let Some(policy) = routing.block_size
            && let Some(engine) = scored.holdings.block_sizes().find(|size| *size != policy)
        {
            self.stats.block_size_differs.inc();
            let warned = self.sizes_warned.lock();
            let mut warned = warned.unwrap_or_else(PoisonError::into_inner);
            if warned.len() < SIZE_WARNINGS_MAX && warned.insert((policy, engine)) {
                tracing::warn!(
                    policy,
                    engine,
                    "the traffic policy's blockSize differs from what an engine announces: \
                     set both to the engine's --block-size"
                );
            }
        }
    }
}

#[async_trait]
impl Decide for Decider {
    async fn decide(&self, route: RouteRequest) -> Result<Routed, Refused> {
        let span = info_span!(target: SPANS, "pick");
        adopt_parent(&span, |name| route.headers.get(name));
        self.route(route).instrument(span).await
    }
}

impl Decider {
    async fn route(&self, mut route: RouteRequest) -> Result<Routed, Refused> {
        let began = Instant::now();
        let Admitted {
            view,
            request,
            admission,
            queued,
        } = self.admit(&mut route).await?;
        let find = |view| {
            let (subset, engines) = (&route.subset, self.engines.as_deref());
            eligible(view, subset, engines, request.target_model())
        };
        let mut eligible = find(&view)?;
        let call = ScoreCall {
            scorers: &self.scorers,
            settings: &self.settings,
            route: &route,
            request: &request,
            eligible: &eligible,
            prefill: &allowed(&view.prefill_endpoints, &route.subset),
        };
        let mut scored = call.ask(&view.strategy).await;
        // Endpoints that left the pool during scoring are not picked.
        let latest = self.view();
        if !Arc::ptr_eq(&latest, &view) {
            eligible = find(&latest)?;
        }
        // A request that flow control has admitted is never shed.
        let priority = match admission {
            Some(_) => 0,
            None => request.model.priority,
        };
        let mut choice = self.pick(&route.request_id, priority, &scored, &eligible)?;
        if request.is_scored() {
            let (engines, model) = (self.engines.as_deref(), request.target_model());
            let endpoints =
                eligible_for_prefill(&latest, &route.subset, engines, model, &*self.loads);
            self.pick_prefill(&route.request_id, &scored, &mut choice, &endpoints);
        }
        let took = began.elapsed().saturating_sub(queued);
        self.stats.note(&scored, choice.reason, took);
        self.check_block_size(&scored, &view.strategy);
        let id = &route.request_id;
        report::log(id, &request, &scored, &choice, took, queued);
        let report = || report::decision(id, &request, &scored, &choice, took, queued);
        let report = self.scorers.report(report);
        let address = choice.endpoint.address;
        let rank = self.local_rank(&scored, address);
        self.record(&mut scored, address);
        let (body, decoded) = request.rewritten().unzip();
        let rank = rank.map(|rank| (RANK_HEADER, rank.to_string()));
        let prefill = choice.prefill.as_ref();
        let prefill = prefill.map(|at| (PREFILL_HEADER, at.endpoint.to_string()));
        // A rewritten body is sent uncompressed.
        let encoding = decoded.filter(|is| *is).map(|_| "content-encoding");
        let mut remove_headers = Vec::from_iter(encoding);
        if !latest.prefill_endpoints.is_empty() || choice.endpoint.role().is_some() {
            remove_headers.extend(HELPER_HEADERS);
        }
        Ok(Routed {
            endpoints: choice.predicted.iter().map(|(at, _)| *at).collect(),
            body,
            set_headers: rank.into_iter().chain(prefill).collect(),
            remove_headers,
            model_name: request.model_name(),
            observer: Box::new(RequestOutcome {
                request_id: crate::cut(&route.request_id).to_owned(),
                mode: scored.mode,
                in_flight: choice.in_flight,
                prefill: choice.prefill,
                _tenant_permit: admission.and_then(|mut admission| admission.tenant_permit.take()),
                stats: Arc::clone(&self.stats),
                is_exact: scored.mode == Mode::Tracking && scored.fallback.is_none(),
                predicted: choice.predicted,
                status: None,
                model: request.target_model().to_owned(),
                arrived: route.arrived,
                awaits_first_token: request.is_streamed(),
                scorers: Arc::clone(&self.scorers),
                report,
            }),
        })
    }

    /// Reads a request and queues it while its endpoints are saturated. Extends its deadline by the
    /// time in the queue.
    async fn admit(&self, route: &mut RouteRequest) -> Result<Admitted<'_>, Refused> {
        let mut view = self.view();
        let mut request = self.read(route, &view).await?;
        let (mut admission, mut queued) = (None, Duration::ZERO);
        if let (Some(flow_control), Some(body)) = (&self.flow_control, &route.body) {
            let arrival = Arrival {
                priority: request.model.priority,
                tenant: tenant_of(&route.headers),
                bytes: body.len(),
                destination: Destination {
                    model: request.target_model().to_owned(),
                    subset: route.subset.clone(),
                },
            };
            let room_of = |to: &Destination| self.room(to);
            let mut entered = flow_control.enter(arrival, &room_of)?;
            if entered.is_waiting() {
                // Frees the decoder's permit: only a few decoded bodies may exist at a time.
                drop(request);
                let waited = entered.wait(&room_of).await;
                view = self.view();
                queued = match waited {
                    Err(_) if view.endpoints.is_empty() => return Err(no_endpoint(&view)),
                    waited => waited?,
                };
                route.deadline += queued;
                request = self.read(route, &view).await?;
            }
            admission = Some(entered);
        }
        Ok(Admitted {
            view,
            request,
            admission,
            queued,
        })
    }

    async fn read(
        &self,
        route: &RouteRequest,
        view: &PoolView,
    ) -> Result<ReadRequest<'_>, Refused> {
        let until = route.deadline.checked_sub(MARGIN);
        let until = until.unwrap_or_else(Instant::now);
        ReadRequest::read(route, view, &self.decoder, until).await
    }

    fn room(&self, to: &Destination) -> Room {
        let view = self.view();
        let engines = self.engines.as_deref();
        let eligible = match eligible(&view, &to.subset, engines, &to.model) {
            Ok(eligible) => eligible,
            // An endpoint may still become ready.
            Err(_) if view.endpoints.is_empty() => return Room::NONE,
            // The filter step refuses the request without a wait.
            Err(_) => return Room::UNLIMITED,
        };
        let prefill = eligible_for_prefill(&view, &to.subset, engines, &to.model, &*self.loads);
        let room = |endpoints: &[_]| {
            let limits = &self.settings.policy.saturation;
            Room::at(endpoints, &*self.loads, &self.in_flight, limits)
        };
        let prefill = room(&prefill);
        let mut room = room(&eligible);
        room.requests = room.requests.min(prefill.requests);
        room
    }
}
