//! What one process knows. Roles attach their parts while they start. A process with a scorer knows the
//! whole cluster, and any other only itself.

use std::collections::{BTreeMap, HashMap};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use common_live::Member;
use common_server::admin::Readiness;
use common_server::diagnosis;
use indexer_ingest::{IngestReport, Monitor};
use indexer_store_raft::{ClusterStatus, member_state};
use parking_lot::Mutex;
use proto_api::v1::Decision;
use proto_api::{DecisionCounter, Failure};
use router_admin::PoolListing;
use router_monitor::{EngineId, Served};
use scorer_analytics::history::{EngineCounters, History, SAMPLE_S};
use scorer_server::{Scorer, index_listing, index_stats};
use tokio::sync::Notify;
use tokio::time::{Instant, MissedTickBehavior, interval_at};
use tokio_util::sync::CancellationToken;

use super::comparison::Comparison;
use super::fleet::{Component, Fleet};
use crate::cluster::relay::AskingProcess;
use crate::cluster::{
    Backlog, ClusterProcess, Disagreements, Identity, ListedPools, OtherProcesses, Phase,
    PoolParts, ProcessStatus, Processes, Status, merge_pools,
};
use crate::config::Role;
use crate::findings::{self, Evidence, SILENT_AFTER_S, examine, not_ready};

/// A process that has never been ready counts as starting for this long, and then as not ready.
const START_MAX: Duration = Duration::from_secs(120);

/// A new process gets this long to find its scorers.
const JOIN_GRACE: Duration = Duration::from_secs(5);

pub(crate) struct Overview {
    readiness: Readiness,
    draining: CancellationToken,
    was_ready: AtomicBool,
    pub(crate) identity: OnceLock<Identity>,
    /// Set if `epp.scorers` names any.
    pub(crate) member: OnceLock<Arc<Member>>,

    pub(crate) counter: Arc<HistoryCounter>,
    pub(crate) scorer: OnceLock<Arc<Scorer>>,
    pub(crate) ingestor: OnceLock<Monitor>,
    pub(crate) pool: OnceLock<PoolParts>,
    /// Set by `kvatlas demo --serve`.
    pub(crate) comparison: OnceLock<Arc<Comparison>>,

    others: OtherProcesses,
    disagreements: Disagreements,
    /// The nodes of each Raft store, by its configured addresses.
    pub(super) store_nodes: Mutex<BTreeMap<Vec<String>, Vec<Component>>>,
    /// Notified when somebody looks at the page, so that stores are checked more often.
    pub(crate) looked_at: Notify,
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

impl Overview {
    pub(crate) fn new(readiness: Readiness, draining: CancellationToken) -> Arc<Self> {
        Arc::new(Self {
            readiness,
            draining,
            was_ready: AtomicBool::new(false),
            identity: OnceLock::new(),
            member: OnceLock::new(),
            counter: Arc::new(HistoryCounter {
                started_at: Instant::now(),
                history: Mutex::default(),
            }),
            scorer: OnceLock::new(),
            ingestor: OnceLock::new(),
            pool: OnceLock::new(),
            comparison: OnceLock::new(),
            others: OtherProcesses::default(),
            disagreements: Disagreements::default(),
            store_nodes: Mutex::default(),
            looked_at: Notify::new(),
        })
    }

    pub(crate) fn is_ready(&self) -> bool {
        self.readiness.report().ready
    }

    /// Whether this process is a scorer that knows of scorers to ask. A standalone is a cluster of its own.
    pub(super) fn is_one_of_several_scorers(&self) -> bool {
        let is_scorer = |identity: &Identity| identity.role == Role::Scorer.name();
        self.identity.get().is_some_and(is_scorer) && self.member.get().is_some()
    }

    /// What this process says of itself at this moment.
    pub(crate) async fn own_status(&self) -> Status {
        let pools = self.pool.get().map(PoolParts::list);
        self.own_status_with(pools.as_ref()).await
    }

    /// The same with pools that were listed earlier.
    pub(crate) async fn own_status_with(&self, pools: Option<&ListedPools>) -> Status {
        let readiness = self.readiness.report();

        let mut found = Vec::new();
        if let Some(scorer) = self.scorer.get() {
            found.extend(findings::of_scorer(&index_stats(scorer.scoring())));
        } else if let Some(member) = self.member.get()
            && self.counter.started_at.elapsed() > JOIN_GRACE
        {
            found.extend(findings::reaches_no_scorer(&member.links()));
        }
        found.extend(readiness.waiting.into_iter().map(not_ready));
        found.extend(diagnosis::current());
        found.extend(pools.into_iter().flat_map(ListedPools::findings));

        let mut status = Status::of(ProcessStatus {
            identity: self.identity.get().cloned().unwrap_or_default(),
            phase: self.phase(readiness.ready),
            findings: found,
        });
        if let Some(pools) = pools {
            pools.add_to(&mut status);
        }
        status.queue = self.pool.get().map(|pool| Arc::new(pool.queue()));
        if let Some(ingestor) = self.ingestor.get() {
            status.set_ingestor(IngestReport::of(ingestor).await);
        }
        status
    }

    fn phase(&self, is_ready: bool) -> Phase {
        let was_ready = self.was_ready.fetch_or(is_ready, Ordering::Relaxed);
        if self.draining.is_cancelled() {
            Phase::Stopping
        } else if is_ready {
            Phase::Ready
        } else if was_ready || self.counter.started_at.elapsed() > START_MAX {
            Phase::NotReady
        } else {
            Phase::Starting
        }
    }

    /// This process, and with a scorer all that have joined it.
    pub(super) async fn processes(&self, asking: Option<&AskingProcess>) -> Processes {
        let mut processes = vec![ClusterProcess::present(self.own_status().await)];
        let mut listed_ids = Vec::from_iter(self.member.get().map(|member| member.id()));

        // A scorer that is not ready may have asked itself.
        if let Some(asking) = asking
            && !listed_ids.contains(&asking.id)
            && let Some(status) = &asking.status
        {
            processes.push(ClusterProcess::present(status.clone()));
            listed_ids.push(asking.id);
        }
        if let Some(scorer) = self.scorer.get() {
            processes.extend(self.others.except(scorer.hub(), &listed_ids));
        }
        Processes::new(processes)
    }

    /// The pools of all `processes`. The status of an `asking` process counts for one answer, and leaves
    /// nothing behind, because that process needs only the right to ask.
    pub(super) fn pools(
        &self,
        processes: &Processes,
        asking: Option<&AskingProcess>,
    ) -> Option<PoolListing> {
        let mut pools = merge_pools(processes)?;
        if asking.is_none() {
            self.disagreements.note(&pools.endpoints);
        }
        self.disagreements.keep_lasting(&mut pools.endpoints);
        Some(pools)
    }

    pub(super) fn evidence(
        &self,
        processes: &Processes,
        asking: Option<&AskingProcess>,
    ) -> Result<Evidence, Failure> {
        let index = self
            .scorer
            .get()
            .map(|scorer| index_listing(scorer.scoring()));
        let reports = processes
            .present()
            .flat_map(|process| process.status.ingest_reports());
        let ingestors: Vec<_> = reports.cloned().collect();

        // Only an ingestor knows which of the silent engines are idle.
        let silent_after_s = if ingestors.is_empty() {
            u64::MAX
        } else {
            SILENT_AFTER_S
        };

        let index = index.transpose()?;
        let is_index_empty = index
            .as_ref()
            .is_some_and(|(endpoints, _)| endpoints.is_empty());

        let pool = self.pools(processes, asking);
        let endpoints = pool.as_ref().map_or(&[][..], |pool| &pool.endpoints);
        let backlog = Backlog::of(processes, endpoints);

        Ok(Evidence {
            index,
            ingestors,
            of_processes: findings::of_processes(processes, is_index_empty),
            pool,
            backlog,
            silent_after_s,
        })
    }

    /// Notes the nodes of the Raft store at `addresses`. Without a status, none of them has answered.
    pub(crate) fn note_store(&self, addresses: &[String], status: Option<&ClusterStatus>) {
        let nodes = match status {
            Some(status) => status
                .nodes
                .iter()
                .map(|member| Component::new(&member.address, &member_state(status, member)))
                .collect(),
            None => addresses
                .iter()
                .map(|address| Component::new(address, "silent"))
                .collect(),
        };
        self.store_nodes.lock().insert(addresses.to_vec(), nodes);
    }

    /// At the end of each fine step, notes the fleet for the history and counts the findings for their
    /// gauge. A scrape therefore examines nothing. Never returns.
    pub(super) async fn record_history(self: Arc<Self>) {
        let started_at = self.counter.started_at;
        let step = Duration::from_secs(SAMPLE_S);
        let mut tick = interval_at(started_at + step, step);
        tick.set_missed_tick_behavior(MissedTickBehavior::Skip);

        let mut counters = HashMap::new();
        loop {
            tick.tick().await;
            let last_second = started_at.elapsed().as_secs() - 1;
            self.counter.history.lock().forget_idle(last_second);

            if let Some(pool) = self.pool.get() {
                counters = self.note_counters(last_second, pool, &counters);
            }

            let processes = self.processes(None).await;
            if let Ok(evidence) = self.evidence(&processes, None) {
                Fleet::of(&evidence).note(last_second, &self.counter.history);
                diagnosis::count_in_all(examine(&evidence).len());
            }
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
            let address = engine.id.address.to_string();
            let mut history = self.counter.history.lock();
            history.add_served(second, &address, model_name, gained, prefill_rate);
        }
        current
    }
}
