//! Collects the data behind the dashboard and `kvatlas doctor`. A process with a scorer has the status
//! of the whole cluster, and any other process only its own.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use common_live::LiveViewMember;
use common_server::admin::Readiness;
use common_server::finding::{self, Finding};
use common_server::metrics::Metrics;
use common_server::tls::{RejectedHandshakes, rejected_handshakes};
use indexer_ingest::{IngestReport, IngestorMonitor};
use parking_lot::Mutex;
use pool_monitor::PoolListing;
use proto_api::Failure;
use proto_api::v1::ReplicaState;
use router_decision::PickerSettings;
use scorer_analytics::history::SAMPLE_S;
use scorer_server::{Scorer, SharedTierSettings, index_listing, index_stats};
use tokio::time::{Instant, MissedTickBehavior, interval, interval_at};
use tokio_util::sync::CancellationToken;

use crate::cluster::{
    AskingProcess, Backlog, ClusterProcess, DecodedProcessStatusCache, LifecyclePhase,
    PickerDisagreements, PickerPoolsSnapshot, PickerStatusSources, ProcessDescription,
    ProcessStatus, Processes, STATUS_INTERVAL, ScorerStatus, ScrapedCounters, Status,
    check_silences, follow_other_hashes, merge_pools,
};
use crate::comparison::RoundRobinComparison;
use crate::coverage::{AbsenceKey, CoverageGauges, EngineCoverage, OutageEvidence};
use crate::findings::{
    self, ClusterDiagnosticSnapshot, FailingCallsCheck, NamedStore, OverloadCheck,
    PartialPromptsCheck, SILENT_AFTER_S, SharedStoreCheck, examine, not_ready,
};
use crate::fleet::FleetStatusBuilder;
use crate::history::HistoryRecorder;
use crate::index_history::IndexHistory;
use crate::onsets::Onsets;
use crate::store_nodes::StoreNodeStatuses;

/// A process that has never been ready counts as starting for this long, and then as not ready.
const START_MAX: Duration = Duration::from_secs(120);

/// A new process gets this long to find its scorers.
const JOIN_GRACE: Duration = Duration::from_secs(5);

/// What a process consists of.
pub struct ProcessComponentHandles {
    pub identity: ProcessDescription,
    pub metrics: Metrics,
    pub readiness: Readiness,
    pub draining: CancellationToken,
    pub counter: Arc<HistoryRecorder>,
    /// Set if `epp.scorers` names any.
    pub member: Option<Arc<LiveViewMember>>,

    pub scorer: Option<Arc<Scorer>>,
    /// Whether the scorers of `member` know the same cluster as `scorer`, and so can answer for it.
    pub is_one_of_several_scorers: bool,
    /// Set for a scorer that follows one Redis store.
    pub shared_store: Option<SharedStoreCheck>,
    /// Each medium is `cpu`, `disk` or `remote`.
    pub shared_tiers: Vec<SharedTierSettings>,
    pub ingestor: Option<IngestorMonitor>,
    pub pool: Option<PickerStatusSources>,
    pub store_nodes: Arc<StoreNodeStatuses>,
    /// Set by `kvatlas demo --serve`.
    pub comparison: Option<Arc<RoundRobinComparison>>,
}

pub struct Overview {
    pub(crate) parts: ProcessComponentHandles,
    pub(crate) index_history: Mutex<IndexHistory>,
    was_ready: AtomicBool,
    had_events: AtomicBool,
    others: DecodedProcessStatusCache,
    disagreements: PickerDisagreements,
    unreached_scorers: Onsets<String>,
    unreported_stores: Onsets<NamedStore>,
    unindexed_engines: Onsets<AbsenceKey>,
    /// Set in a process with a scorer.
    coverage_gauges: Option<CoverageGauges>,
}

impl Overview {
    pub fn new(parts: ProcessComponentHandles) -> Arc<Self> {
        let coverage_gauges = parts.scorer.as_ref().map(|scorer| {
            let replicas = scorer.scoring().replicas().iter();
            let stores = Vec::from_iter(replicas.map(|replica| replica.name()));
            CoverageGauges::new(&parts.metrics, &stores)
        });

        Arc::new(Self {
            parts,
            index_history: Mutex::default(),
            was_ready: AtomicBool::new(false),
            had_events: AtomicBool::new(false),
            others: DecodedProcessStatusCache::default(),
            disagreements: PickerDisagreements::default(),
            unreached_scorers: Onsets::default(),
            unreported_stores: Onsets::default(),
            unindexed_engines: Onsets::default(),
            coverage_gauges,
        })
    }

    pub(crate) fn is_ready(&self) -> bool {
        self.parts.readiness.report().ready
    }

    /// The process's streams to the scorers of `epp.scorers`, if it names any.
    pub fn member(&self) -> Option<Arc<LiveViewMember>> {
        self.parts.member.clone()
    }

    /// What this process says of itself at this moment.
    pub(crate) async fn own_status(&self) -> Status {
        let pools = self.parts.pool.as_ref().map(PickerStatusSources::list);
        self.own_status_with(pools.as_ref()).await
    }

    /// The same with pools that were listed earlier.
    pub(crate) async fn own_status_with(&self, pools: Option<&PickerPoolsSnapshot>) -> Status {
        let readiness = self.parts.readiness.report();

        let mut found = Vec::new();
        let mut scorer_status = None;
        if let Some(scorer) = &self.parts.scorer {
            let stats = index_stats(scorer.engines());
            found.extend(findings::examine_scorer(&stats));

            let has_index = matches!(stats.state(), ReplicaState::Live | ReplicaState::Stale);
            scorer_status = Some(Arc::new(ScorerStatus {
                queries: scorer.metrics().totals(),
                age_ms: has_index.then_some(stats.age_ms),
            }));
        }
        found.extend(self.diagnose_links());
        found.extend(readiness.waiting.into_iter().map(not_ready));
        found.extend(finding::current());
        if let Some(listed) = pools {
            found.extend(findings::of_pools(&listed.pools));
        }

        let mut status = Status::of(ProcessStatus {
            identity: self.parts.identity.clone(),
            phase: self.phase(readiness.ready),
            findings: found,
        });
        if let Some(pools) = pools {
            pools.add_to(&mut status);
        }
        status.scorer = scorer_status;
        status.queue = self.parts.pool.as_ref().map(|pool| Arc::new(pool.queue()));
        if let Some(ingestor) = &self.parts.ingestor {
            status.set_ingestor(IngestReport::of(ingestor).await);
        }
        status
    }

    /// What is wrong with this process's streams to the scorers of `epp.scorers`.
    fn diagnose_links(&self) -> Vec<Finding> {
        let Some(member) = &self.parts.member else {
            return Vec::new();
        };
        let links = member.links();

        if self.parts.scorer.is_none()
            && self.parts.counter.started_at.elapsed() > JOIN_GRACE
            && let Some(finding) = findings::reaches_no_scorer(&links)
        {
            return vec![finding];
        }

        let names = member.addresses().map(|addresses| addresses.by_name());
        findings::unreached_scorers(&names.unwrap_or_default(), &links, &self.unreached_scorers)
    }

    fn phase(&self, is_ready: bool) -> LifecyclePhase {
        let was_ready = self.was_ready.fetch_or(is_ready, Ordering::Relaxed);
        if self.parts.draining.is_cancelled() {
            LifecyclePhase::Stopping
        } else if is_ready {
            LifecyclePhase::Ready
        } else if was_ready || self.parts.counter.started_at.elapsed() > START_MAX {
            LifecyclePhase::NotReady
        } else {
            LifecyclePhase::Starting
        }
    }

    /// This process, and with a scorer all that have joined it.
    pub(crate) async fn processes(&self, asking: Option<&AskingProcess>) -> Processes {
        let mut processes = vec![ClusterProcess::present(self.own_status().await)];
        let mut listed_ids = Vec::from_iter(self.parts.member.as_ref().map(|member| member.id()));

        // A scorer that is not ready may have asked itself.
        if let Some(asking) = asking
            && !listed_ids.contains(&asking.id)
            && let Some(status) = &asking.status
        {
            processes.push(ClusterProcess::present(status.clone()));
            listed_ids.push(asking.id);
        }
        if let Some(scorer) = &self.parts.scorer {
            processes.extend(self.others.except(scorer.hub(), &listed_ids));
        }
        Processes::new(processes)
    }

    /// The pools of all `processes`. The status of an `asking` process counts for one answer, and leaves
    /// nothing behind, because that process needs only the right to ask.
    pub(crate) fn pools(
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

    pub(crate) fn evidence(
        &self,
        processes: &Processes,
        asking: Option<&AskingProcess>,
    ) -> Result<ClusterDiagnosticSnapshot, Failure> {
        let index = self
            .parts
            .scorer
            .as_ref()
            .map(|scorer| index_listing(scorer.engines()));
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

        let mut of_processes = findings::of_processes(processes, is_index_empty);
        if let Some(check) = &self.parts.shared_store
            && let Some((endpoints, _)) = &index
        {
            of_processes.extend(check.diagnose(processes, endpoints, Instant::now()));
        }
        if let Some(scorer) = &self.parts.scorer {
            let stores = NamedStore::all(scorer.scoring().replicas());
            of_processes.extend(findings::unreported_stores(
                stores,
                &ingestors,
                &self.unreported_stores,
            ));
        }

        let pool = self.pools(processes, asking);
        let endpoints = pool.as_ref().map_or(&[][..], |pool| &pool.endpoints);
        let backlog = Backlog::of(processes, endpoints);

        let mut pickers = processes
            .present()
            .filter_map(|process| process.status.pools.as_ref());
        let awaits_candidates =
            endpoints.is_empty() && pickers.any(|picker| picker.takes_candidates);

        let mut coverage = EngineCoverage::default();
        if let Some((indexed, stats)) = &index {
            coverage = EngineCoverage::of(indexed, &ingestors, pool.as_ref());
            coverage.excuse_unloaded_stores(stats);
        }
        if asking.is_none() {
            coverage.note(&self.unindexed_engines);
        }
        coverage.excuse_recent(&self.unindexed_engines);

        let mut indexed = index.iter().flat_map(|(endpoints, _)| endpoints);
        if indexed.any(|endpoint| endpoint.incarnation > 0) {
            self.had_events.store(true, Ordering::Relaxed);
        }

        Ok(ClusterDiagnosticSnapshot {
            index,
            ingestors,
            of_processes,
            pool,
            awaits_candidates,
            had_events: self.had_events.load(Ordering::Relaxed),
            coverage,
            shared_tiers: self.parts.shared_tiers.clone(),
            backlog,
            silent_after_s,
        })
    }

    /// At the end of each fine step, notes the fleet and the index for the history, and counts the
    /// findings for their gauge. A scrape therefore examines nothing. Never returns.
    pub(crate) async fn record_history(self: Arc<Self>) {
        let started_at = self.parts.counter.started_at;
        let step = Duration::from_secs(SAMPLE_S);
        let mut tick = interval_at(started_at + step, step);
        tick.set_missed_tick_behavior(MissedTickBehavior::Skip);

        let mut partial_prompts = PartialPromptsCheck::default();
        let mut overload = OverloadCheck::default();
        let mut failing_calls = FailingCallsCheck::default();
        let picker = self.parts.pool.as_ref();
        let decisions = picker.map(|pool| pool.admin.decider.stats());

        loop {
            tick.tick().await;
            let last_second = started_at.elapsed().as_secs() - 1;
            self.parts.counter.history.lock().forget_idle(last_second);

            let scorer = self.parts.scorer.as_ref();
            let queries = scorer.map(|scorer| scorer.metrics().totals());
            overload.note(queries.as_ref(), decisions.as_deref());
            if let Some((scorer, totals)) = scorer.zip(queries) {
                // The handshakes at a gateway are those of the engines' clients.
                let handshakes = match self.parts.identity.role.as_str() {
                    "gateway" => RejectedHandshakes::default(),
                    _ => rejected_handshakes(),
                };
                partial_prompts.note(&totals, scorer.scoring().has_events());
                scorer.metrics().set_rejected_handshakes(handshakes.count);
                failing_calls.note(totals, scorer.metrics().typical_failure(), handshakes);
            }

            let processes = self.processes(None).await;
            if let Ok(evidence) = self.evidence(&processes, None) {
                FleetStatusBuilder::of(&evidence).note(last_second, &self.parts.counter.history);
                if let Some((publishers, stats)) = &evidence.index {
                    if let Some(check) = &self.parts.shared_store {
                        check.note(&processes, publishers, Instant::now());
                    }

                    let mut history = self.index_history.lock();
                    history.note(last_second + 1, &processes, publishers, stats.blocks);
                }

                if let (Some(gauges), Some((index, _))) = (&self.coverage_gauges, &evidence.index) {
                    let outage = OutageEvidence {
                        index,
                        reports: &evidence.ingestors,
                        pool: evidence.pool.as_ref(),
                        coverage: &evidence.coverage,
                        departures: evidence.departures(),
                        had_events: evidence.had_events,
                    };
                    gauges.set_lost_and_outages(&outage);

                    // The loss of all ingestors mends no engine.
                    if !evidence.ingestors.is_empty() {
                        gauges.set_missing(&evidence.coverage);
                    }
                }
                finding::count_in_all(&examine(&evidence));
            }
        }
    }

    /// Tells the scorer which engines publish nothing, or have other hashes. Returns at once in a
    /// process without a scorer, and otherwise never.
    pub async fn check_trust(self: Arc<Self>) {
        if let Some(scorer) = &self.parts.scorer {
            tokio::join!(
                check_silences(scorer, self.parts.pool.as_ref()),
                follow_other_hashes(scorer, self.parts.ingestor.as_ref()),
            );
        }
    }

    /// Adds what the engines' counters gain to the history and to the report. Never returns.
    pub(crate) async fn record_counters(self: Arc<Self>) {
        let mut tick = interval(STATUS_INTERVAL);
        tick.set_missed_tick_behavior(MissedTickBehavior::Skip);
        let default_rate = PickerSettings::default().policy.prefill_rate;

        loop {
            tick.tick().await;
            let own = self.parts.pool.as_ref().map(ScrapedCounters::of);
            let mut readings = Vec::from_iter(own.map(|own| (None, own)));
            if let Some(scorer) = &self.parts.scorer {
                ScrapedCounters::add_reported(scorer.hub(), &mut readings);
            }

            let counter = &self.parts.counter;
            let last_second = counter.started_at.elapsed().as_secs().saturating_sub(1);
            let gains = counter.engine_counters.lock().gains(last_second, &readings);

            let mut rates = readings.iter().map(|(_, readings)| readings.prefill_rate);
            let prefill_rate = rates.find(|rate| *rate > 0).unwrap_or(default_rate).into();
            counter
                .history
                .lock()
                .add_gains(last_second, &gains, prefill_rate);
            if let Some(scorer) = &self.parts.scorer {
                scorer.add_counter_gains(&gains);
            }
        }
    }
}
