//! Runs KVAtlas's real routing code inside a simulation, on a paused clock and one call at a time.
//!
//! ```text
//!  simulation ── prompt ─▶ Decider ── query, route ─▶ scorer ─▶ the simulation's Index
//!      │   ◀── decision ───┘ ▲  ▲
//!      └── metrics ─▶ monitor┘  └── live view ◀─ relay ─▶ the other pickers
//! ```
//! No routing rule is written here. This module takes the place of the front end, of the monitor's
//! polling and of the network, and opens no socket.

mod pool;
mod relay;
mod request;
mod scorer;

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use common_live::LiveViewHub;
use pool_discovery::Strategy;
use pool_monitor::{EngineMetricsSample, Engines};
use router_decision::{Decider, ModelNeed, PickerSettings, Scorers};
use tokio::runtime::Runtime;
use tokio::sync::mpsc;
use tokio::task::{AbortHandle, JoinError, JoinSet};
use tokio::time::{Instant, sleep, sleep_until};

pub(super) use self::pool::MODEL;
use self::pool::Pool;
pub(super) use self::relay::RelayOptions;
pub(super) use self::request::{BYTES_PER_TOKEN, Decision, Destination, SimulatedRequest, text_of};
use self::request::{DecidedRequest, InFlightRequestObservers};
pub(super) use self::scorer::{CachedPrefixBlocks, Index, PrefixLookupResult, Query};
use self::scorer::{QueuedScorerCall, SimulatedScorer};

/// Each pair of pickers has a relay of its own.
pub(super) const PICKERS_MAX: usize = 64;

/// The resolution of tokio's timers, and so of the pickers' clock.
const TICK: Duration = Duration::from_millis(1);

/// The pickers find each other within this time, before the simulation begins.
const START_UP: Duration = Duration::from_millis(100);

/// Further calls to the scorer wait in their pickers.
const CALLS_MAX: usize = 64;

/// How the router is deployed. Engines and pickers are numbered through all clusters.
#[derive(Debug, Clone)]
pub(super) struct RouterDeploymentSetup {
    pub(super) clusters: usize,
    /// Makes the clusters each other's peers.
    pub(super) peer_round_trip: Option<Duration>,
    /// In each cluster.
    pub(super) engines: usize,
    /// So many of them, from the first on, only compute prompts.
    pub(super) prefill_engines: usize,
    pub(super) adapters: Vec<String>,
    /// In each cluster.
    pub(super) pickers: usize,
    pub(super) news: RelayOptions,
    /// Whether the engines publish KV events.
    pub(super) has_events: bool,
    pub(super) strategy: Strategy,
    pub(super) settings: PickerSettings,
    /// The scorer names no best holders, so that pickers compare all engines of a large pool.
    pub(super) all_candidates: bool,
    pub(super) seed: u64,
}

pub(super) struct Pickers {
    topology: RouterDeploymentSetup,
    /// By cluster.
    pools: Vec<Pool>,
    deciders: Arc<[Arc<Decider>]>,
    requests: RequestsAtPickers,
    /// The simulation's time 0, and how far the pickers have run since.
    start: Instant,
    now: Duration,
    runtime: Runtime,
}

/// The requests that the pickers have, by their numbers.
struct RequestsAtPickers {
    calls: mpsc::Receiver<QueuedScorerCall>,
    deciding: JoinSet<DecidedRequest>,
    undecided: HashMap<usize, AbortHandle>,
    decisions: VecDeque<(usize, Decision)>,
    in_flight: HashMap<usize, InFlightRequestObservers>,
}

impl RouterDeploymentSetup {
    /// One cluster with default settings.
    pub(super) fn new(engines: usize, pickers: usize, seed: u64) -> Self {
        Self {
            clusters: 1,
            peer_round_trip: None,
            engines,
            prefill_engines: 0,
            adapters: Vec::new(),
            pickers,
            news: RelayOptions::default(),
            has_events: true,
            strategy: Strategy::Tracking(Default::default()),
            settings: PickerSettings::default(),
            all_candidates: false,
            seed,
        }
    }
}

impl Pickers {
    pub(super) fn start(topology: RouterDeploymentSetup) -> Self {
        let mut builder = tokio::runtime::Builder::new_current_thread();
        let runtime = builder.enable_time().start_paused(true).build();
        let runtime = runtime.expect("a runtime without I/O needs nothing of the system");
        let context = runtime.enter();

        let (call_sender, calls) = mpsc::channel(CALLS_MAX);
        let mut pools = Vec::new();
        let mut deciders = Vec::new();
        for cluster in 0..topology.clusters {
            let pool = Pool::new(&topology, cluster);
            deciders.extend(start_cluster(&topology, cluster, &pool, &call_sender));
            pools.push(pool);
        }

        let deciders: Arc<[_]> = deciders.into();
        if let Some(round_trip) = topology.peer_round_trip {
            let deciders = Arc::clone(&deciders);
            tokio::spawn(pool::exchange_loads(deciders, topology.pickers, round_trip));
        }

        runtime.block_on(sleep(START_UP));
        let start = Instant::now();
        drop(context);

        let requests = RequestsAtPickers {
            calls,
            deciding: JoinSet::new(),
            undecided: HashMap::new(),
            decisions: VecDeque::new(),
            in_flight: HashMap::new(),
        };
        Self {
            topology,
            pools,
            deciders,
            requests,
            start,
            now: Duration::ZERO,
            runtime,
        }
    }

    /// Runs the pickers until `now`. All other calls take effect at that time.
    pub(super) fn advance(&mut self, now: Duration, index: &mut dyn Index) {
        let now = Duration::from_millis(now.as_millis() as u64);
        if now > self.now {
            self.now = now;
            self.run(now, None, index);
        }
    }

    /// Hands a request to a picker. Unless the request has to wait, [`Self::next_decision`] then has it.
    pub(super) fn submit(
        &mut self,
        picker: usize,
        prompt: SimulatedRequest,
        index: &mut dyn Index,
    ) {
        let number = prompt.number;
        let deciders = Arc::clone(&self.deciders);
        let deciding = request::decide(deciders, picker, self.topology.pickers, prompt);

        let requests = &mut self.requests;
        let task = requests.deciding.spawn_on(deciding, self.runtime.handle());
        requests.undecided.insert(number, task);

        // A paused clock moves only when all tasks wait.
        self.run(self.now + TICK, Some(number), index);
    }

    pub(super) fn next_decision(&mut self) -> Option<(usize, Decision)> {
        self.requests.decisions.pop_front()
    }

    pub(super) fn has_waiting(&self) -> bool {
        !self.requests.undecided.is_empty()
    }

    pub(super) fn first_token(&mut self, number: usize, cached_tokens: u32) {
        let _context = self.runtime.enter();
        if let Some(request) = self.requests.in_flight.get_mut(&number) {
            request.first_token(cached_tokens);
        }
    }

    pub(super) fn last_token(&mut self, number: usize, reply_tokens: u32) {
        let _context = self.runtime.enter();
        if let Some(request) = self.requests.in_flight.remove(&number) {
            request.last_token(reply_tokens);
        }
    }

    /// The client has left, whether its request waits in a picker or is at an engine.
    pub(super) fn abandon(&mut self, number: usize) {
        let _context = self.runtime.enter();
        self.requests.in_flight.remove(&number);
        if let Some(task) = self.requests.undecided.remove(&number) {
            task.abort();
        }
    }

    /// Takes an engine's metrics. One picker reads them, and the others get its samples by the live view.
    /// All pickers read a new engine, and all engines if the live view is unreliable.
    pub(super) fn sampled(&self, engine: usize, mut sample: EngineMetricsSample) {
        let _context = self.runtime.enter();
        sample.sampled_at = Instant::now();

        let cluster = engine / self.topology.engines;
        let id = self.pools[cluster].id_of(engine);
        let reader = engine % self.topology.pickers;
        for (picker, decider) in self.deciders_of(cluster).iter().enumerate() {
            if let Some(record) = decider.engines().current().get(id)
                && (picker == reader
                    || record.is_pending()
                    || !self.topology.news.carries_samples())
            {
                record.sampled(sample.clone());
            }
        }
    }

    /// An engine that returns is a new one to the pickers.
    pub(super) fn set_present(&mut self, engine: usize, is_present: bool) {
        let _context = self.runtime.enter();
        let cluster = engine / self.topology.engines;

        self.pools[cluster].set_present(engine, is_present);
        for decider in self.deciders_of(cluster) {
            self.pools[cluster].list_models(decider.engines());
        }
    }

    /// The first picker's signal for autoscalers.
    pub(super) fn engines_needed(&self) -> f64 {
        let _context = self.runtime.enter();
        let needs = self.deciders[0].needs();
        needs.iter().map(ModelNeed::engines_needed).sum()
    }

    /// The first picker's predictions of cached tokens, and those of them that were exact.
    #[cfg(test)]
    pub(super) fn predictions(&self) -> (u64, u64) {
        let predictions = &self.deciders[0].stats().predictions;
        (predictions.compared.get(), predictions.compared_exact.get())
    }

    fn deciders_of(&self, cluster: usize) -> &[Arc<Decider>] {
        let pickers = self.topology.pickers;
        &self.deciders[cluster * pickers..][..pickers]
    }

    /// Serves the calls to the scorer until `end`, or until the `awaited` request is decided.
    fn run(&mut self, end: Duration, awaited: Option<usize>, index: &mut dyn Index) {
        let requests = &mut self.requests;
        self.runtime.block_on(async {
            let mut timer = std::pin::pin!(sleep_until(self.start + end));
            while awaited.is_none_or(|number| requests.undecided.contains_key(&number)) {
                tokio::select! {
                    biased;
                    Some(call) = requests.calls.recv() => call.serve(self.start.elapsed(), &self.pools, index),
                    Some(answer) = requests.deciding.join_next() => requests.take(answer),
                    () = &mut timer => return,
                }
            }
        });
    }
}

impl RequestsAtPickers {
    fn take(&mut self, answer: Result<DecidedRequest, JoinError>) {
        let answer = match answer {
            Ok(answer) => answer,
            Err(error) if error.is_cancelled() => return,
            Err(error) => std::panic::resume_unwind(error.into_panic()),
        };

        // The client may have left just after the decision.
        if self.undecided.remove(&answer.number).is_none() {
            return;
        }
        self.decisions.push_back((answer.number, answer.decision));
        if let Some(in_flight) = answer.in_flight {
            self.in_flight.insert(answer.number, in_flight);
        }
    }
}

fn start_cluster(
    topology: &RouterDeploymentSetup,
    cluster: usize,
    pool: &Pool,
    calls: &mpsc::Sender<QueuedScorerCall>,
) -> Vec<Arc<Decider>> {
    let settings = &topology.settings;
    let has_live_view = topology.pickers > 1 && topology.news.loss < 1.0;

    let mut deciders = Vec::new();
    let mut relay_ends = Vec::new();
    for _ in 0..topology.pickers {
        let engines = Engines::new(settings.scrape.clone(), pool.views());
        let engines = Arc::new(engines.expect("the studies keep the scrape settings valid"));
        pool.list_models(&engines);

        let hub = has_live_view.then(|| LiveViewHub::new(drop));
        let scorer = SimulatedScorer {
            cluster,
            has_events: topology.has_events,
            is_shared: topology.pickers > 1,
            names_best_holders: !topology.all_candidates,
            hub: hub.clone(),
            calls: calls.clone(),
        };
        let scorers = Arc::new(Scorers::in_process(Arc::new(scorer), settings));

        let picker = scorers.member().id();
        relay_ends.extend(hub.map(|hub| relay::RelayEnd { hub, picker }));
        deciders.push(Arc::new(Decider::new(engines, scorers, settings.clone())));
    }

    tokio::spawn(relay::connect(relay_ends, topology.news, topology.seed));
    deciders
}
