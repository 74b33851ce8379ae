//! What one process knows of the fleet. Roles attach their parts while they start, and a part that
//! the process lacks is left out.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use common_server::admin::Readiness;
use common_server::diagnosis;
use indexer_ingest::{IngestReport, Monitor};
use indexer_store_raft::{ClusterStatus, member_state};
use parking_lot::Mutex;
use proto_api::v1::Decision;
use proto_api::{DecisionCounter, Failure};
use router_admin::PoolAdmin;
use router_monitor::{EngineId, Engines, Served};
use scorer_analytics::history::{EngineCount, EngineCounters, FINE_S, History};
use scorer_server::{Scorer, index_listing};
use serde::Serialize;
use tokio::sync::Notify;
use tokio::time::{Instant, MissedTickBehavior, interval_at};

use crate::findings::{Evidence, SILENT_AFTER_S, address_of, not_ready};

pub(crate) struct Overview {
    readiness: Readiness,
    pub(crate) counter: Arc<HistoryCounter>,
    pub(crate) scorer: OnceLock<Arc<Scorer>>,
    pub(crate) ingestor: OnceLock<Monitor>,
    pub(crate) pool: OnceLock<PoolParts>,
    /// The nodes of each Raft store, by its configured addresses.
    pub(super) store_nodes: Mutex<BTreeMap<Vec<String>, Vec<Component>>>,
    /// Notified when somebody looks at the page, so that stores are checked more often.
    pub(crate) looked_at: Notify,
}

pub(crate) struct PoolParts {
    pub(crate) admin: Arc<PoolAdmin>,
    /// `epp.policy.prefill_rate`.
    pub(crate) prefill_rate: u32,
}

/// Counts decisions into the history, whose times are seconds since `started_at`.
#[derive(Debug)]
pub(crate) struct HistoryCounter {
    pub(super) started_at: Instant,
    pub(super) history: Mutex<History>,
}

impl DecisionCounter for HistoryCounter {
    fn count(&self, decision: &Decision, is_new: bool) {
        let now = self.started_at.elapsed().as_secs();
        self.history.lock().count(now, decision, is_new);
    }
}

/// An engine, a peer or a store's node, as the page shows it.
#[derive(Debug, Clone, Serialize)]
pub(super) struct Component {
    name: String,
    state: String,
    models: Vec<String>,
}

impl Overview {
    pub(crate) fn new(readiness: Readiness) -> Arc<Self> {
        Arc::new(Self {
            readiness,
            counter: Arc::new(HistoryCounter {
                started_at: Instant::now(),
                history: Mutex::default(),
            }),
            scorer: OnceLock::new(),
            ingestor: OnceLock::new(),
            pool: OnceLock::new(),
            store_nodes: Mutex::default(),
            looked_at: Notify::new(),
        })
    }

    /// Notes the nodes of the Raft store at `addresses`. Without a status, none of them has answered.
    pub(crate) fn note_store(&self, addresses: &[String], status: Option<&ClusterStatus>) {
        let node = |address: &str, state: String| Component {
            name: address.to_owned(),
            state,
            models: Vec::new(),
        };
        let nodes = match status {
            Some(status) => status
                .nodes
                .iter()
                .map(|member| node(&member.address, member_state(status, member)))
                .collect(),
            None => addresses
                .iter()
                .map(|address| node(address, "silent".to_owned()))
                .collect(),
        };
        self.store_nodes.lock().insert(addresses.to_vec(), nodes);
    }

    /// Notes the engines and their counters at the end of each fine step. Never returns.
    pub(super) async fn record_history(self: Arc<Self>) {
        let started_at = self.counter.started_at;
        let step = Duration::from_secs(FINE_S);
        let mut tick = interval_at(started_at + step, step);
        tick.set_missed_tick_behavior(MissedTickBehavior::Skip);

        let mut counters = HashMap::new();
        loop {
            tick.tick().await;
            let last_second = started_at.elapsed().as_secs() - 1;
            self.counter.history.lock().forget_idle_models(last_second);

            if let Some(pool) = self.pool.get() {
                let (engines, _peers) = engines_and_peers(&pool.admin.engines);
                self.note_engines(last_second, &engines);
                counters = self.note_counters(last_second, pool, &counters);
            } else if let Ok(evidence) = self.evidence().await {
                self.note_engines(last_second, &indexed_engines(&evidence));
            }
        }
    }

    /// Notes how many engines there are and how many are up, in all and for each model.
    pub(super) fn note_engines(&self, second: u64, engines: &[Component]) {
        let mut counts = BTreeMap::from([(None, EngineCount::default())]);
        for engine in engines.iter().filter(|engine| engine.state != "draining") {
            let is_up = matches!(engine.state.as_str(), "up" | "indexed");
            let models = engine.models.iter().map(|model| Some(model.as_str()));
            for model in models.chain([None]) {
                let count = counts.entry(model).or_default();
                count.all += 1;
                if is_up {
                    count.up += 1;
                }
            }
        }

        let mut history = self.counter.history.lock();
        for (model, count) in counts {
            history.note_engines(second, model, count);
        }
    }

    /// Notes what each engine has served since the `previous` counters, and returns the current ones.
    fn note_counters(
        &self,
        second: u64,
        pool: &PoolParts,
        previous: &HashMap<EngineId, Served>,
    ) -> HashMap<EngineId, Served> {
        let prefill_rate = pool.prefill_rate.max(1).into();
        let mut current = HashMap::new();

        for engine in pool.admin.engines.current().all() {
            let Some(served) = engine.last_load().and_then(|load| load.served) else {
                continue;
            };
            current.insert(engine.id, served);

            let Some(gained) = previous
                .get(&engine.id)
                .and_then(|before| served.since(before))
            else {
                continue;
            };
            let gained = EngineCounters {
                requests: gained.requests,
                first_token_seconds: gained.first_token_seconds,
                prompt_tokens: gained.prompt_tokens,
                cached_tokens: gained.cached_tokens,
            };

            let models = engine.models();
            let base_model = models.as_ref().and_then(|list| list.base_models().next());
            let model_name = base_model.map_or("", |model| &model.id);
            let mut history = self.counter.history.lock();
            history.add_served(second, model_name, gained, prefill_rate);
        }
        current
    }

    /// What `kvatlas doctor` would fetch from this process.
    pub(super) async fn evidence(&self) -> Result<Evidence, Failure> {
        let mut evidence = Evidence {
            // Only an ingestor knows which of the silent engines are idle.
            silent_after_s: u64::MAX,
            ..Evidence::default()
        };

        if let Some(scorer) = self.scorer.get() {
            evidence.index = Some(index_listing(scorer.scoring())?);
        }
        if let Some(ingestor) = self.ingestor.get() {
            evidence.ingestors.push(IngestReport::of(ingestor).await);
            evidence.silent_after_s = SILENT_AFTER_S;
        }

        let waiting = self.readiness.report().waiting;
        evidence
            .of_processes
            .extend(waiting.into_iter().map(not_ready));
        evidence.of_processes.extend(diagnosis::current());
        evidence.pool = self.pool.get().map(|pool| pool.admin.listing());
        Ok(evidence)
    }
}

pub(super) fn engines_and_peers(pool: &Engines) -> (Vec<Component>, Vec<Component>) {
    let mut engines = Vec::new();
    let mut peers = Vec::new();

    for engine in pool.current().all() {
        let list = engine.models();
        let base_models = list.iter().flat_map(|list| list.base_models());
        let mut component = Component {
            name: engine.endpoint.name.clone(),
            state: engine.state().as_str().to_owned(),
            models: base_models.map(|model| model.id.clone()).collect(),
        };
        if engine.peer().is_none() {
            engines.push(component);
            continue;
        }

        if component.state == "up" && engine.mean_load("").is_none_or(|mean| mean.ranks == 0) {
            "without engines".clone_into(&mut component.state);
        }
        peers.push(component);
    }
    (engines, peers)
}

/// The index's endpoints, for a process without a pool. It does not probe them, so none is `up`.
pub(super) fn indexed_engines(evidence: &Evidence) -> Vec<Component> {
    let Some((endpoints, _stats)) = &evidence.index else {
        return Vec::new();
    };
    let disconnected: BTreeSet<&str> = evidence
        .ingestors
        .iter()
        .flat_map(|report| &report.publishers)
        .filter(|reported| reported.connections == 0)
        .map(|reported| address_of(&reported.publisher))
        .collect();

    // The index lists each rank, and the page shows each engine once.
    let mut engines = BTreeMap::new();
    for endpoint in endpoints {
        let state = if disconnected.contains(endpoint.address.as_str()) {
            "disconnected"
        } else {
            "indexed"
        };
        let mut models = Vec::new();
        if !endpoint.model.is_empty() {
            models.push(endpoint.model.clone());
        }

        let key = (&endpoint.cluster, &endpoint.address);
        engines.entry(key).or_insert_with(|| Component {
            name: endpoint.address.clone(),
            state: state.to_owned(),
            models,
        });
    }
    engines.into_values().collect()
}
