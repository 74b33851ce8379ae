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
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use router_discovery::{PoolView, Strategy};
use router_monitor::{Engine, Engines, HealthTier, PromptSize, Roster};

use crate::admit::flow_control::{Admission, Arrival, Destination, FlowControl, tenant_of};
use crate::choose::pick::adapter;
use crate::choose::ranks::Slot;
use crate::commit::{priority, report};
use crate::filter::eligible::{Need, keep_fitting, no_endpoint};
use crate::filter::eligible_sets::EligibleSets;
use crate::filter::peers::{ClusterHop, reach_of};
use crate::filter::shortlist::{AdapterUsers, Shortlist};
use crate::history::in_flight::InFlightTracker;
use crate::history::memory::PrefixMemory;
use crate::lifecycle::{Committed, observe};
use crate::prefix::ask::{MARGIN, ScoreCall, hashes_for};
use crate::prefix::candidates::Candidates;
use crate::prefix::scored::ScoredPrompt;
use crate::request::ReadRequest;
use crate::{DecisionStats, Mode, PickerSettings, RouteRequest, Routed, Scorers};
use router_openai::ApiPath;
use router_openai::BodyDecoder;
use router_openai::Refused;
use router_openai::{RESERVE, RefusedKind};
use router_openai::{Steering, steering_in};

/// Tells an engine with several data-parallel ranks which one to use.
pub const RANK_HEADER: &str = "x-data-parallel-rank";

/// SGLang's `/generate` reads only the second, and only if header overrides are enabled.
pub const RANK_HEADERS: [&str; 2] = [RANK_HEADER, "x-override-routed-dp-rank"];

/// Names the prefill endpoint to the decode endpoint.
pub const PREFILL_HEADER: &str = "x-prefiller-host-port";

/// Names the engine from which a prefix is fetched.
pub const SOURCE_HEADER: &str = "x-kv-cache-source-host-port";

/// Where endpoints have roles, not even a trusted client names their helpers.
const HELPER_HEADERS: [&str; 2] = [PREFILL_HEADER, "x-encoder-hosts-ports"];

/// Limits the distinct pairs of block sizes that get a warning.
const SIZE_WARNINGS_MAX: usize = 64;

/// Picks endpoints of one pool.
pub struct Decider {
    pub(crate) engines: Arc<Engines>,
    pub(crate) scorers: Arc<Scorers>,
    pub(crate) candidates: Candidates,
    pub(crate) eligible: EligibleSets,
    pub(crate) adapter_users: AdapterUsers,
    /// Questions that will name all engines of a large pool, because a scorer is too old.
    pub(crate) whole_questions: AtomicU32,
    /// A scorer of this process has read the last prompt, so the next body is parsed for it.
    keeps_document: AtomicBool,
    pub(crate) settings: PickerSettings,
    decoder: BodyDecoder,
    /// `None`: requests do not wait.
    flow_control: Option<FlowControl>,
    pub(crate) in_flight: Arc<InFlightTracker>,
    pub(crate) memory: Arc<PrefixMemory>,
    pub(crate) stats: Arc<DecisionStats>,
    /// Makes the seeds of requests with the same id differ.
    pub(crate) decisions: AtomicU64,
    sizes_warned: Mutex<BTreeSet<(u32, u32)>>,
}

/// A request that flow control has admitted.
struct Admitted<'a> {
    roster: Arc<Roster>,
    request: ReadRequest<'a>,
    /// `None` without flow control.
    admission: Option<Admission<'a>>,
    /// Time spent in the queue.
    queued: Duration,
}

impl Decider {
    #[must_use]
    pub fn new(engines: Arc<Engines>, scorers: Arc<Scorers>, settings: PickerSettings) -> Self {
        let stats = Arc::<DecisionStats>::default();
        let flow_control = settings.flow_control.enabled.then(|| {
            let settings = settings.flow_control.clone();
            FlowControl::new(settings, Arc::clone(&stats))
        });
        Self {
            in_flight: InFlightTracker::new(settings.policy),
            memory: PrefixMemory::new(settings.speculation),
            keeps_document: scorers.own().is_some().into(),
            candidates: Candidates::default(),
            eligible: EligibleSets::default(),
            adapter_users: AdapterUsers::default(),
            whole_questions: AtomicU32::new(0),
            engines,
            scorers,
            settings,
            decoder: BodyDecoder::default(),
            flow_control,
            stats,
            decisions: AtomicU64::new(0),
            sizes_warned: Mutex::default(),
        }
    }

    #[must_use]
    pub fn engines(&self) -> &Arc<Engines> {
        &self.engines
    }

    #[must_use]
    pub fn settings(&self) -> &PickerSettings {
        &self.settings
    }

    #[must_use]
    pub fn stats(&self) -> Arc<DecisionStats> {
        Arc::clone(&self.stats)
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

impl Decider {
    pub(crate) async fn route(
        &self,
        pool: Option<usize>,
        mut route: RouteRequest,
        read_model: &mut String,
    ) -> Result<Routed, Refused> {
        let began = Instant::now();
        let Admitted {
            roster,
            request,
            admission,
            queued,
        } = self.admit(pool, &mut route).await?;
        let (view, model) = (&roster.view, request.target_model());
        router_openai::truncated(model).clone_into(read_model);
        let need = Need {
            subset: &route.subset,
            model,
            other_path: (request.path == ApiPath::Unknown).then_some(&route.path),
        };
        let hashes = hashes_for(&view.strategy, &route, &request);
        let shortlist = Shortlist::new(self, need, hashes.conversation);
        let reach = reach_of(&route.headers);
        let may_fetch = self.settings.fetch.enabled && request.may_fetch().await;
        let is_single_use = request.has_kv_transfer().await;
        let first = self.with_peers(shortlist.engines(&roster), &roster, need, &reach)?;
        let mut helpers = self.drained_sources(&roster, &route.subset);
        helpers.extend(shortlist.asked_prefill(&roster));
        let call = ScoreCall {
            decider: self,
            shortlist: &shortlist,
            route: &route,
            request: &request,
            eligible: &first,
            helpers: &helpers,
        };
        shortlist.add_users_of(adapter(&request, &first));
        let mut scored = call.ask(&view.strategy, hashes).await;
        shortlist.fit(scored.prompt_tokens);
        if request.is_scored() && self.scorers.own().is_some() {
            self.keeps_document.store(scored.scoring.is_some(), Relaxed);
        }
        // Engines may have left the pool, or got their trial, during scoring.
        let latest = self.engines.of_pool(pool);
        if !latest.peers.is_empty() {
            model.clone_into(&mut scored.peers.model);
        }
        let is_open = |engine: &&Arc<Engine>| engine.health_tier() == HealthTier::Open;
        let is_same = Arc::ptr_eq(&latest, &roster) && !shortlist.is_large();
        let mut eligible = match is_same && first.iter().all(is_open) {
            true => first,
            false => self.with_peers(shortlist.engines(&latest), &latest, need, &reach)?,
        };
        if request.is_scored() && self.engines.same_models().is_none() {
            keep_fitting(&mut eligible, model, scored.prompt_tokens);
        }
        if self.settings.fetch.enabled {
            let drained = self.drained_sources(&latest, &route.subset);
            let prefill = shortlist.prefill(&latest);
            self.find_sources(may_fetch, &mut scored, [&eligible, &prefill, &drained]);
        }
        (scored.adapter, scored.is_streamed) =
            (adapter(&request, &eligible), request.is_streamed());
        // A request that flow control has admitted is never shed.
        let priority = match admission {
            Some(_) => 0,
            None => request.model.priority,
        };
        if route.headers.prefers(RESERVE) {
            // The coordinator asks for the endpoint that will compute the prompt.
            let prefill = shortlist.prefill(&latest);
            let among = if prefill.is_empty() {
                &eligible
            } else {
                &prefill
            };
            let choice = self.pick(&route.request_id, priority, &scored, among, |_, _| None)?;
            let address = choice.engine.id.address.to_string();
            return Err(Refused::new(RefusedKind::Reserved, address));
        }
        let work = |tokens| {
            let is_streamed = request.is_streamed();
            let prompt = request.is_scored().then_some(PromptSize {
                tokens,
                is_streamed,
            });
            request.is_computed(&route.path).then_some(prompt)
        };
        let attempt = |engine: &Arc<Engine>, tokens| Some(engine.attempt(work(tokens)?));
        let mut choice = self.pick(&route.request_id, priority, &scored, &eligible, attempt)?;
        choice.eligible += shortlist.unlisted();
        shortlist.note_use(scored.adapter, choice.engine.id);
        if request.is_scored() && self.wants_prefill(&request, &choice) {
            if route.headers.prefers("if-available") {
                let message = format!("the endpoint lacks {} tokens", choice.missing_tokens);
                return Err(Refused::new(RefusedKind::NotCached, message));
            }
            let endpoints = shortlist.prefill(&latest);
            self.pick_prefill(&route, &scored, &mut choice, (&latest, model), endpoints)?;
        }
        let took = began.elapsed().saturating_sub(queued);
        self.stats.note(&scored, choice.reason, took);
        self.check_block_size(&scored, &view.strategy);
        let id = &route.request_id;
        report::log(id, &request, &scored, &choice, took, queued);
        let policy = &self.settings.policy;
        let report = || report::decision(id, &request, &scored, &choice, policy, took, queued);
        let report = self.scorers.report(report);
        let (rank, number) = choice.rank.unzip();
        let engine = choice.engine.id;
        self.record_prefill(&mut scored, choice.prefill.as_mut());
        choice.intent.route = self.record(&mut scored, Slot { engine, rank });
        let passed = self
            .settings
            .pass_priority
            .then_some(request.model.priority);
        let field = passed.filter(|_| request.is_computed(&route.path));
        let field = field.and_then(|it| priority::field(it, choice.engine, request.path));
        let (body, decoded) = request.rewritten(field).unzip();
        let names = &RANK_HEADERS[..1 + usize::from(request.path == ApiPath::Generate)];
        let rank = names
            .iter()
            .filter_map(|name| Some((*name, number?.to_string())));
        let prefill = choice.prefill.as_ref();
        let prefill = prefill.map(|at| (PREFILL_HEADER, at.engine.to_string()));
        let source = choice.source.as_ref();
        let fetch = source.map(|it| (it.held_tokens, it.tokens));
        let source = source.map(|it| (SOURCE_HEADER, it.engine.to_string()));
        self.stats.fetches.inc_by(source.is_some().into());
        let transfers = self.transfers(&request, body.as_ref(), &mut choice);
        // A rewritten body is sent uncompressed.
        let encoding = decoded.filter(|is| *is).map(|_| "content-encoding");
        let mut remove_headers = Vec::from_iter(encoding);
        if !self.settings.trust_clients {
            remove_headers.extend(steering_in(&route.headers));
        } else if !latest.prefill.is_empty() || choice.engine.endpoint.role().is_some() {
            remove_headers.extend(HELPER_HEADERS);
        }
        let mut crossing = ClusterHop::of(&route, request.model.priority, &reach);
        crossing.keep_fallback(choice.engine, &eligible, &route.request_id);
        Ok(Routed {
            endpoints: choice
                .predicted
                .iter()
                .map(|(at, _)| Arc::clone(at))
                .collect(),
            model: model.to_owned(),
            body,
            transfers,
            is_single_use,
            set_headers: rank
                .chain(prefill)
                .chain(source)
                .chain(passed.into_iter().flat_map(priority::headers))
                .collect(),
            remove_headers,
            model_name: request.model_name(),
            crossing: Some(crossing),
            observer: observe(Committed {
                request_id: router_openai::truncated(&route.request_id).to_owned(),
                model: request.target_model().to_owned(),
                arrived: route.arrived,
                is_streamed: request.is_streamed(),
                prompt_tokens: scored.prompt_tokens,
                work: work(choice.missing_tokens),
                mode: scored.mode,
                is_exact: scored.mode == Mode::Tracking && scored.fallback.is_none(),
                reason: choice.reason,
                engine: Arc::clone(choice.engine),
                names_rank: choice.rank.is_some(),
                missing_tokens: choice.missing_tokens,
                predicted: choice.predicted,
                fetch,
                prefill: choice.prefill,
                attempt: choice.attempt,
                in_flight: choice.in_flight,
                pending_prefix: choice.intent,
                tenant_permit: admission.and_then(|mut admission| admission.tenant_permit.take()),
                stats: Arc::clone(&self.stats),
                scorers: Arc::clone(&self.scorers),
                report,
            }),
        })
    }

    /// Reads a request and queues it while its endpoints are saturated. Extends its deadline by the
    /// time in the queue.
    async fn admit(
        &self,
        pool: Option<usize>,
        route: &mut RouteRequest,
    ) -> Result<Admitted<'_>, Refused> {
        if let (true, Some(body)) = (self.settings.refuse_connecting_fields, &route.body) {
            let read = Steering::read(&self.decoder, &route.headers, body, route.deadline);
            Box::pin(read).await?.refuse_connecting()?;
        }
        let mut roster = self.engines.of_pool(pool);
        let mut request = self.read(route, &roster.view).await?;
        let (mut admission, mut queued) = (None, Duration::ZERO);
        if let (Some(flow_control), Some(body)) = (&self.flow_control, &route.body) {
            let arrival = Arrival {
                priority: request.model.priority,
                tenant: tenant_of(route),
                bytes: body.len(),
                destination: Destination {
                    pool,
                    model: request.target_model().to_owned(),
                    subset: route.subset.clone(),
                    reach: reach_of(&route.headers),
                },
            };
            let room_of = |to: &Destination, enough: usize| self.room(to, enough);
            let mut entered = flow_control.enter(arrival, &room_of)?;
            if entered.is_waiting() {
                // Frees the decoder's permit: only a few decoded bodies may exist at a time.
                drop(request);
                let waited = entered.wait(&room_of).await;
                roster = self.engines.of_pool(pool);
                queued = match waited {
                    Err(_) if roster.destinations().next().is_none() => {
                        return Err(no_endpoint(&roster.view));
                    }
                    waited => waited?,
                };
                route.deadline += queued;
                request = self.read(route, &roster.view).await?;
            }
            admission = Some(entered);
        }
        Ok(Admitted {
            roster,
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
        let keeps_document = self.keeps_document.load(Relaxed);
        ReadRequest::read(route, view, &self.decoder, until, keeps_document).await
    }
}
