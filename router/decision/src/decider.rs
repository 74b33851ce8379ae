//! Routes one request by running the five steps: admit, filter, prefix, choose and commit.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use common_openai::{Refused, RefusedKind};
use common_server::telemetry::{SPANS, adopt_parent};
use futures::future::BoxFuture;
use pool_monitor::{Engine, Engines, PickerSideClusterLoad};
use proto_api::v1::ModelBacklog;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;
use tracing::{Instrument, info_span};

use crate::admit::{AdmittedRequest, Admitter, CacheRoomVerdict, FullCacheAction};
use crate::choose::{Chooser, shared_p2p_port};
use crate::commit::{Committer, RefusedRequestSummary, Requester};
use crate::filter::Filter;
use crate::live::{self, Backlogs, LiveViewTaskDependencies, OtherPickerQueryClient};
use crate::memory::{PickerMemory, Placement, saved_prompts};
use crate::needs::{ModelNeed, Needs};
use crate::prefix::{PrefixMatcher, ScoredPromptWithEngines};
use crate::{
    Decide, DecisionStats, EngineConversationTotals, FatalRequests, KnownClient, PickerSettings,
    QueuedModel, RouteRequest, Routed, ScoreError, Scorers,
};

const LISTING_TIMEOUT: Duration = Duration::from_secs(2);

/// Picks endpoints among the engines of one or several pools. The pools share scorers, in-flight
/// requests and the queue of flow control.
pub struct Decider {
    admitter: Arc<Admitter>,
    filter: Arc<Filter>,
    matcher: PrefixMatcher,
    chooser: Chooser,
    committer: Committer,

    engines: Arc<Engines>,
    scorers: Arc<Scorers>,
    memory: Arc<PickerMemory>,
    others: Arc<OtherPickerQueryClient>,
    backlogs: Backlogs,
    stats: Arc<DecisionStats>,
    settings: PickerSettings,
    _dispatcher: AbortOnDropHandle<()>,
}

impl Decider {
    /// The whole decision. `summary` keeps what the report of a refusal needs.
    async fn run_steps(
        &self,
        pool: Option<usize>,
        route: RouteRequest,
        without_room: FullCacheAction,
        summary: &mut RefusedRequestSummary,
    ) -> Result<Routed, Refused> {
        // Parse the request, and queue it while its tenant is at its limit or its engines are saturated.
        let parsing = self.matcher.parsing();
        let mut request = self.admitter.admit(pool, route, parsing).await?;

        let matched = loop {
            summary.note_admitted(&request);

            // Find the engines and peers that may serve it.
            let shortlist = self.filter.shortlist(&request).await?;

            // Ask a scorer how much of the prompt each of them has cached.
            let matched = self.matcher.match_prefix(&request, shortlist).await?;

            // A new or evicted conversation goes back to the queue while the caches are full.
            match self.reserve_room(&mut request, &matched, without_room)? {
                CacheRoomVerdict::Here => break matched,
                CacheRoomVerdict::OnlyAtPeers => break only_peers(matched),
                CacheRoomVerdict::Awaited => drop(matched),
            }

            // The box keeps this rare future from enlarging that of every request.
            request = Box::pin(self.admitter.readmit(request, parsing)).await?;
        };

        // Take the engine with the least cost, with its rank, P2P source and prefill engine.
        let choice = self.chooser.choose(&request, &matched)?;

        // Record and report the choice, and tell the front end what to send.
        let requester = summary.take_requester();
        Ok(self.committer.commit(request, requester, matched, choice))
    }

    fn reserve_room<'a>(
        &'a self,
        request: &mut AdmittedRequest<'a>,
        matched: &ScoredPromptWithEngines,
        mut without_room: FullCacheAction,
    ) -> Result<CacheRoomVerdict, Refused> {
        if !self.settings.flow_control.by_cache {
            return Ok(CacheRoomVerdict::Here);
        }
        let Some(new_context) = self.chooser.new_context(request, matched) else {
            return Ok(CacheRoomVerdict::Here);
        };

        if matched.eligible.decode.iter().any(is_peer) {
            without_room = FullCacheAction::GoToPeer;
        }
        self.admitter
            .reserve_room(request, new_context, without_room)
    }

    /// As [`Decide::decide`], but a request that would wait for room in the caches is refused. Its time until
    /// the next try counts as a wait.
    pub fn decide_unheld(&self, route: RouteRequest) -> BoxFuture<'_, Result<Routed, Refused>> {
        Box::pin(self.decide_in(None, route, FullCacheAction::BeRefused))
    }

    /// Runs the steps in a span, and reports a refusal. Without a `pool`, all engines count.
    async fn decide_in(
        &self,
        pool: Option<usize>,
        route: RouteRequest,
        without_room: FullCacheAction,
    ) -> Result<Routed, Refused> {
        let span = info_span!(target: SPANS, "pick");
        adopt_parent(&span, |name| route.headers.get(name));

        let requester = Requester::of_route(&route);
        let mut summary = RefusedRequestSummary::new(&route.request_id, requester, route.arrived);
        summary.has_objective = self
            .admitter
            .objectives
            .load()
            .objective_of(&route)
            .is_some();
        let steps = self.run_steps(pool, route, without_room, &mut summary);
        let decision = steps.instrument(span).await;

        if let Err(refused) = &decision {
            self.committer.report_refusal(summary, refused.kind);
        }
        decision
    }

    #[must_use]
    pub fn new(engines: Arc<Engines>, scorers: Arc<Scorers>, settings: PickerSettings) -> Self {
        if settings.transfers_kv {
            engines.check_connectors();
        }

        let notifier = Arc::default();
        let memory = Arc::new(PickerMemory::new(&settings, &notifier));
        engines.pace_scrapes(Arc::clone(&memory.in_flight) as _, &settings.policy);
        let stats = Arc::<DecisionStats>::default();
        let filter = Arc::new(Filter::new(&settings, &engines, &memory));

        let supply = Arc::<Filter>::clone(&filter);
        let admitter = Admitter::new(
            &settings, &engines, supply, &memory, &scorers, &stats, &notifier,
        );
        let admitter = Arc::new(admitter);
        let backlogs = own_backlogs(&engines, &admitter);

        let parts = LiveViewTaskDependencies {
            engines: &engines,
            in_flight: &memory.in_flight,
            prefixes: &memory.prefixes,
            multimodal: &memory.multimodal,
            fatal: &memory.fatal,
            queues: admitter.topics(),
            backlogs: &backlogs,
            notifier: &notifier,
        };
        let others = live::start(&scorers, &settings, parts);

        scorers.spawn(Arc::clone(&memory.fatal).settle_regularly());
        scorers.spawn({
            let stats = Arc::clone(&stats);
            let engines = Arc::clone(&engines);
            async move { stats.by_model.follow(&engines).await }
        });

        Self {
            _dispatcher: admitter.start_dispatcher(),
            admitter,
            others,
            backlogs,
            filter,
            matcher: PrefixMatcher::new(&settings, &engines, &scorers, &memory, &stats),
            chooser: Chooser::new(&settings, &memory),
            committer: Committer::new(&settings, &scorers, &memory, &stats),
            engines,
            scorers,
            memory,
            stats,
            settings,
        }
    }

    /// Takes the settings of flow control, the TTFT objective and the names of models. `flow_control.by_cache`
    /// must not change.
    pub fn reload(&self, settings: &PickerSettings) {
        self.filter
            .absent_models
            .set_configured(settings.model_names.clone());
        self.engines.set_aliases(settings.model_aliases.clone());
        self.admitter.reload(settings);
    }

    /// Decides among the engines and by the rules of one of `PoolView::pools`. Where there is only
    /// one pool, that is the same as `self`.
    pub fn for_pool(self: &Arc<Self>, pool: usize) -> Arc<dyn Decide> {
        let decider = Arc::clone(self);
        Arc::new(PoolDecider { decider, pool })
    }

    #[must_use]
    pub fn engines(&self) -> &Arc<Engines> {
        &self.engines
    }

    /// As they were at the start, whatever has been [reloaded](Self::reload).
    #[must_use]
    pub fn settings(&self) -> &PickerSettings {
        &self.settings
    }

    #[must_use]
    pub fn stats(&self) -> Arc<DecisionStats> {
        Arc::clone(&self.stats)
    }

    #[must_use]
    pub fn others(&self) -> &OtherPickerQueryClient {
        &self.others
    }

    /// A function that counts the in-flight requests of all pickers at an engine.
    pub fn in_flight(&self) -> impl Fn(&Engine) -> u32 + Send + Sync + 'static + use<> {
        let tracker = Arc::clone(&self.memory.in_flight);
        move |engine| {
            let placement = Placement::whole(engine.candidate_id());
            tracker.lock().in_flight(placement, None).requests
        }
    }

    /// The requests that wait at this picker, by model.
    #[must_use]
    pub fn queued(&self) -> Vec<QueuedModel> {
        self.admitter.count_waiting().by_model()
    }

    /// What the traffic of all pickers asks of the engines, by pool, model and role.
    #[must_use]
    pub fn needs(&self) -> Vec<ModelNeed> {
        let needs = Needs {
            filter: &self.filter,
            backlogs: &self.backlogs,
            expects_prefill: self.settings.transfers_kv || self.settings.always_prefill,
        };
        needs.of_all_pools(&self.engines.current())
    }

    /// The in-flight requests of this picker alone at an engine.
    pub fn own_in_flight(&self, engine: &Engine) -> u32 {
        let records = self.memory.in_flight.lock();
        records.ledger.own_requests(engine.candidate_id()) as u32
    }

    /// The cached conversations that would be lost if the engine were removed.
    pub fn use_of(&self, engine: &Engine) -> EngineConversationTotals {
        self.filter.use_of(engine)
    }

    /// A finding about two engines that cannot fetch from each other, if there are any.
    pub fn shared_p2p_port(&self) -> Option<String> {
        shared_p2p_port(&self.engines.current(), &self.settings.fetch)
    }

    /// Reads the prompts that an earlier process saved in `file`, which blocks. The future saves
    /// further ones until `stop`.
    pub fn save_prompts(&self, file: PathBuf, stop: CancellationToken) -> BoxFuture<'static, ()> {
        Box::pin(saved_prompts::restore_and_save(
            &self.memory.prefixes,
            file,
            stop,
        ))
    }
}

fn is_peer(engine: &Arc<Engine>) -> bool {
    engine.peer().is_some()
}

fn only_peers(mut matched: ScoredPromptWithEngines) -> ScoredPromptWithEngines {
    matched.eligible.decode.retain(is_peer);
    matched
}

/// Pools go by their names here, because another picker may have them in another order.
fn own_backlogs(engines: &Arc<Engines>, admitter: &Arc<Admitter>) -> Backlogs {
    let engines = Arc::clone(engines);
    let admitter = Arc::clone(admitter);

    Backlogs::new(move || {
        let mut backlogs = Vec::new();
        for (model, pool, backlog) in admitter.count_waiting().backlogs() {
            backlogs.push(ModelBacklog {
                pool: pool_name(&engines, pool, model),
                model: model.to_owned(),
                queued: backlog.queued,
                at_limit: backlog.at_limit,
                held: backlog.held,
                held_tokens: backlog.held_tokens,
            });
        }
        backlogs
    })
}

/// A request that may go to any of several pools counts for the first that has its model.
fn pool_name(engines: &Engines, pool: Option<usize>, model: &str) -> String {
    let lists_model = |engine: &Arc<Engine>| engine.lists(model) == Some(true);
    let with_model = || {
        let snapshot = engines.current();
        let mut pools = snapshot.pools.iter();
        pools.position(|pool| pool.engines.iter().any(lists_model))
    };

    let index = pool.or_else(with_model).unwrap_or(0);
    engines.of_pool(Some(index)).view.pool.clone()
}

#[async_trait]
impl Decide for Decider {
    async fn decide(&self, route: RouteRequest) -> Result<Routed, Refused> {
        self.decide_in(None, route, FullCacheAction::Wait).await
    }

    fn refused(&self, request_id: &str, client: Option<&KnownClient>, kind: RefusedKind) {
        let requester = client.map(Requester::of_client).unwrap_or_default();
        let summary = RefusedRequestSummary::new(request_id, requester, Instant::now());
        self.committer.report_refusal(summary, kind);
    }

    async fn await_model(&self, model: &str, route: RouteRequest) -> Result<(), Refused> {
        let snapshot = self.engines.current();
        let is_absent = |name: &str| self.filter.absent_models.contains(name);
        let targets = snapshot.view.targets_of(model);
        let is_awaited = is_absent(model) || targets.iter().any(|target| is_absent(&target.name));

        let is_enabled = self.admitter.flow_control().enabled;
        if is_enabled && is_awaited {
            self.admitter
                .admit(None, route, self.matcher.parsing())
                .await?;

            // A new engine has capacity after its first scrape, and may list its models a moment later.
            let _ = tokio::time::timeout(LISTING_TIMEOUT, self.engines.asked()).await;
        }
        Ok(())
    }

    fn unlisted_models(&self) -> Vec<String> {
        let absent = &self.filter.absent_models;
        let mut names = absent.unlisted();

        // A request for a model whose engines have lately left makes an autoscaler start one.
        if self.admitter.flow_control().enabled {
            let away = self.engines.base_models_away();
            names.extend(away.into_iter().filter(|name| absent.contains(name)));
        }
        names.into_iter().collect()
    }

    fn expects_model(&self, name: &str) -> bool {
        self.filter.absent_models.is_unlisted(name)
    }

    fn queue_timeout(&self) -> Duration {
        let settings = self.admitter.flow_control();
        if settings.enabled || settings.by_cache {
            settings.timeout
        } else {
            Duration::ZERO
        }
    }

    fn fatal_requests(&self) -> Option<&Arc<FatalRequests>> {
        Some(&self.memory.fatal)
    }

    fn other_pickers(&self) -> Option<&OtherPickerQueryClient> {
        Some(&self.others)
    }

    fn picker_load(&self) -> PickerSideClusterLoad {
        let snapshot = self.engines.current();
        let requests_at = self.in_flight();
        let without_metrics = snapshot
            .engines
            .iter()
            .filter(|engine| engine.load().is_none());
        let in_flight = without_metrics.map(|engine| (engine.id, requests_at(engine)));

        // Requests that wait for a model to start are in nobody's way.
        let mut backlogs = self.backlogs.of_all_pools();
        backlogs.retain(|model, _| !self.filter.absent_models.contains(model));

        PickerSideClusterLoad {
            limits: self.settings.policy,
            backlogs,
            in_flight: in_flight.collect(),
        }
    }

    async fn sample_keys(&self, after: u64) -> Result<Bytes, ScoreError> {
        self.scorers.sample_keys(after).await
    }
}

struct PoolDecider {
    decider: Arc<Decider>,
    pool: usize,
}

#[async_trait]
impl Decide for PoolDecider {
    async fn decide(&self, route: RouteRequest) -> Result<Routed, Refused> {
        let pool = Some(self.pool);
        self.decider
            .decide_in(pool, route, FullCacheAction::Wait)
            .await
    }

    fn refused(&self, request_id: &str, client: Option<&KnownClient>, kind: RefusedKind) {
        self.decider.refused(request_id, client, kind);
    }

    fn queue_timeout(&self) -> Duration {
        self.decider.queue_timeout()
    }
}
