//! What is wrong with a running KVAtlas, and how to mend it.
//!
//! Each finding says what was seen, what was expected and what to do. The checks are functions of
//! the reports of processes. A scorer has the reports of all of them, and `kvatlas doctor` fetches those
//! of the processes that it is given.

mod backlog;
mod failing_calls;
mod ingestors;
mod overload;
mod partial_prompts;
mod pool;
mod processes;
mod publisher_context;
mod publishers;
mod renamed;
mod scorer;
mod shared_store;
mod trust;
mod unreported_stores;
mod unused;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::UNIX_EPOCH;

use common_server::admin::UnmetReadinessCondition;
use common_server::finding::{Finding, FindingKind, Level, put_causes_first};
use indexer_ingest::IngestReport;
use pool_monitor::PoolListing;
use proto_api::v1::{EndpointInfo, PeerStats, ReplicaState, StatsResponse};
use scorer_server::SharedTierSettings;

pub(crate) use self::failing_calls::FailingCallsCheck;
pub(crate) use self::overload::OverloadCheck;
pub(crate) use self::partial_prompts::PartialPromptsCheck;
pub use self::pool::{examine_pool_problems, refuses_all_requests};
pub(crate) use self::processes::{of_processes, reaches_no_scorer, unreached_scorers};
pub use self::shared_store::SharedStoreCheck;
pub(crate) use self::unreported_stores::{NamedStore, unreported_stores};
use crate::cluster::{Backlog, PickerPools};
use crate::coverage::{Departures, EngineCoverage};
use crate::learning::{FleetLearningProgress, waits_for_prompts};
use crate::names::{publisher_name, stores_in_state};

/// Seconds after which a silent publisher is worth a finding.
pub const SILENT_AFTER_S: u64 = 300;

const AWAITS_CANDIDATES: &str = "Engines are added when a Pick call names them as candidates. Score \
    adds none, so for Score alone name each engine with --endpoint.";

const ONLY_PEERS: &str = "No engine is known here, so Score answers only for the peer clusters. If this \
    cluster has engines, check their addresses or their pods' labels, and their KV events.";

const SCALED_TO_ZERO: &str = "The pool lists no engine any more. Unless you have scaled it to zero, \
    check the engines' pods and their labels.";

const AWAITS_PROMPTS: &str = "Blocks are waiting because KVAtlas missed the KV events of their prefix, \
    usually a system prompt. KVAtlas learns a prefix from the prompts that it routes or scores. If it \
    only observes the engines, start it with the tokenizer (--model NAME), and run kvatlas score \
    --chat FILE with one request body for each system prompt.";

const INCOMPLETE_PEERS: &str = "Matches at a peer cluster may be missing while its engines are not \
    heard or still being learned. A cluster learns only from the prompts that it scores, so score each \
    prompt in the cluster that you send it to. kvatlas doctor in that cluster names the engines.";

/// What findings are made from.
#[derive(Default)]
pub struct ClusterDiagnosticSnapshot {
    /// `None` without a scorer.
    pub index: Option<(Vec<EndpointInfo>, StatsResponse)>,
    pub ingestors: Vec<Arc<IngestReport>>,
    /// What processes say of themselves.
    pub of_processes: Vec<Finding>,
    pub pool: Option<PoolListing>,
    /// The pool is empty, and callers of `Pick` are to bring its engines.
    pub awaits_candidates: bool,
    /// The index has had KV events since this process started.
    pub had_events: bool,
    pub coverage: EngineCoverage,
    pub shared_tiers: Vec<SharedTierSettings>,
    pub backlog: Backlog,
    pub silent_after_s: u64,
}

impl ClusterDiagnosticSnapshot {
    /// `None` if the index is unknown, or has nothing to learn.
    pub fn learning(&self) -> Option<FleetLearningProgress> {
        let (endpoints, _) = self.index.as_ref()?;
        FleetLearningProgress::of(endpoints, self.pool.as_ref())
    }

    /// Why the index lacks engines' caches, in setups that may be meant that way and so have no finding.
    pub fn hint(&self) -> Option<String> {
        let (endpoints, _) = self.index.as_ref()?;
        let has_events = endpoints.iter().any(|endpoint| endpoint.incarnation > 0);

        let mut hints = Vec::new();
        if endpoints.iter().any(waits_for_prompts) {
            hints.push(AWAITS_PROMPTS.to_owned());
        }
        if self.awaits_candidates && !has_events {
            hints.push(AWAITS_CANDIDATES.to_owned());
        }
        if self.scores_only_peers() && !has_events {
            hints.push(ONLY_PEERS.to_owned());
        }
        if self.is_scaled_to_zero() {
            hints.push(SCALED_TO_ZERO.to_owned());
        }
        let mut of_peers = self.peers().iter().filter_map(|peer| peer.engines);
        if of_peers.any(|engines| engines.caveat().is_some()) {
            hints.push(INCOMPLETE_PEERS.to_owned());
        }
        hints.extend(self.coverage.hint());
        hints.extend(unused::hints(self));
        (!hints.is_empty()).then(|| hints.join(" "))
    }

    pub(crate) fn peers(&self) -> &[PeerStats] {
        self.index.as_ref().map_or(&[], |(_, stats)| &stats.peers)
    }

    /// Whether the scorer has peers, and no pool expects an engine in its index.
    fn scores_only_peers(&self) -> bool {
        !self.peers().is_empty() && self.pool.is_none() && self.coverage.unindexed.is_empty()
    }

    /// A pool that has never had an engine is more likely a mistake in the set-up.
    fn is_scaled_to_zero(&self) -> bool {
        self.had_events && self.departures().have_all_left()
    }

    pub(crate) fn departures(&self) -> Departures {
        Departures::of(&self.ingestors, self.pool.as_ref())
    }

    /// The publishers that were connected to an ingestor, and are to none.
    pub(crate) fn disconnected_publishers(&self) -> BTreeSet<&str> {
        ingestors::publisher_context(&self.ingestors, false).disconnected
    }
}

/// All findings, with the causes first. They are not merged.
pub fn examine(evidence: &ClusterDiagnosticSnapshot) -> Vec<Finding> {
    let departures = evidence.departures();

    let mut found = Vec::new();
    if let Some((endpoints, stats)) = &evidence.index {
        found.extend(examine_publishers(evidence, endpoints, stats, &departures));
        found.extend(unused::unknown_tier_endpoints(evidence, endpoints));
    }

    found.extend_from_slice(&evidence.of_processes);
    let is_index_known = evidence.index.is_some();
    found.extend(ingestors::diagnose(
        &evidence.ingestors,
        &departures,
        is_index_known,
    ));
    found.extend(evidence.pool.iter().flat_map(pool::diagnose));
    found.extend(backlog::diagnose(&evidence.backlog));

    // An engine that a picker finds down needs no second finding.
    let errors = found.iter().filter(|finding| finding.level == Level::Error);
    let down: BTreeSet<_> = errors.map(|finding| finding.subject.clone()).collect();
    let missing = evidence.coverage.findings();
    found.extend(missing.filter(|finding| !down.contains(&finding.subject)));

    drop_symptoms_of_no_ingestor(&mut found);
    put_causes_first(&mut found);
    found
}

/// Without an ingestor every engine is unheard or late, and the advice for a single one would mislead.
fn drop_symptoms_of_no_ingestor(found: &mut Vec<Finding>) {
    use FindingKind::{EngineUnheard, EventsLate, NoIngestor};

    if found.iter().any(|finding| finding.kind == NoIngestor) {
        found.retain(|finding| !matches!(finding.kind, EngineUnheard | EventsLate));
    }
}

/// What is wrong with one scorer's replicas and models.
pub fn examine_scorer(stats: &StatsResponse) -> Vec<Finding> {
    let mut found = scorer::index(stats);
    found.extend(scorer::models(stats));
    found
}

/// What is wrong with the pools as wholes. The findings about their endpoints are the cluster's.
pub(crate) fn of_pools(picker: &PickerPools) -> Vec<Finding> {
    let pools = &picker.pools;
    let mut found = examine_pool_problems(&picker.problems);

    for pool in pools {
        if let Some(mut finding) = refuses_all_requests(&pool.endpoints) {
            if pools.len() > 1 {
                finding.subject = format!("pool {}", pool.name);
            }
            found.push(finding);
        }
    }
    found
}

fn examine_publishers(
    evidence: &ClusterDiagnosticSnapshot,
    endpoints: &[EndpointInfo],
    stats: &StatsResponse,
    departures: &Departures,
) -> Vec<Finding> {
    // A gateway that only forwards to other clusters needs no events, nor does a picker before its first call.
    let has_heard_events = endpoints.iter().any(|endpoint| endpoint.incarnation > 0);
    let needs_no_events = evidence.awaits_candidates
        || evidence.scores_only_peers()
        || evidence.is_scaled_to_zero()
        || evidence.pool.as_ref().is_some_and(has_only_peers);
    if !has_heard_events && needs_no_events {
        return Vec::new();
    }

    // The engines may be in a store that is not loaded.
    let is_loaded = stats.state() != ReplicaState::Starting
        && stores_in_state(stats, ReplicaState::Starting).is_empty();
    if !has_heard_events && !is_loaded {
        return Vec::new();
    }

    // Without any endpoint, an ingestor's findings are more specific than "no publisher".
    let reports = &evidence.ingestors;
    if endpoints.is_empty() && reports.iter().any(|report| !report.findings.is_empty()) {
        return Vec::new();
    }

    let is_store_full = evidence
        .of_processes
        .iter()
        .any(|finding| finding.kind == FindingKind::StoreFull);
    let mut context = ingestors::publisher_context(reports, stats.left_out > 0 || is_store_full);
    context.is_scorer_stale = stats.state() == ReplicaState::Stale;
    context.live_stores = stores_in_state(stats, ReplicaState::Live);
    let pooled = evidence.pool.iter().flat_map(|pool| &pool.endpoints);
    let peers = pooled.filter(|endpoint| endpoint.peer.is_some());
    context.peers = peers.map(|peer| peer.address.to_string()).collect();
    let missing = evidence.coverage.missing();
    context.missing = missing.map(|engine| engine.address.to_string()).collect();

    let names = endpoints.iter().map(publisher_name);
    context.departed = names.filter(|name| departures.contains(name)).collect();

    let now_s = UNIX_EPOCH.elapsed().unwrap_or_default().as_secs();
    publishers::endpoints(endpoints, now_s, evidence.silent_after_s, &context)
}

fn has_only_peers(pool: &PoolListing) -> bool {
    !pool.endpoints.is_empty()
        && pool
            .endpoints
            .iter()
            .all(|endpoint| endpoint.peer.is_some())
}

/// The finding for an unmet condition of a process's readiness.
pub fn not_ready(waiting: UnmetReadinessCondition) -> Finding {
    Finding {
        level: Level::Error,
        kind: FindingKind::NotReady,
        subject: waiting.name,
        seen: format!("not ready: {}", waiting.reason),
        expected: "every part of the process ready".to_owned(),
        fix: "see the process's log, and docs/guides/operate/troubleshooting.md#a-pod-is-not-ready"
            .to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use proto_api::ReplicaState;
    use proto_api::v1::{LearningInfo, LearningPhase, MediumBlocks};
    use serde_json::json;

    use super::*;

    #[test]
    fn empty_index_is_only_a_hint_after_a_scale_to_zero() {
        for (had_events, cluster, is_planned) in [
            (true, json!("c"), true),
            (false, json!("c"), false),
            (true, json!(null), false),
        ] {
            let report = json!({"findings": [], "publishers": [], "cluster": cluster});
            let evidence = ClusterDiagnosticSnapshot {
                index: Some((Vec::new(), StatsResponse::default())),
                ingestors: vec![Arc::new(serde_json::from_value(report).unwrap())],
                had_events,
                ..ClusterDiagnosticSnapshot::default()
            };

            assert_eq!(examine(&evidence).is_empty(), is_planned);
            assert_eq!(
                evidence.hint().as_deref() == Some(SCALED_TO_ZERO),
                is_planned
            );
        }
    }

    #[test]
    fn full_index_does_not_hide_why_a_process_is_not_ready() {
        let full = StatsResponse {
            state: ReplicaState::Live.into(),
            left_out: 1,
            ..Default::default()
        };
        let mut of_processes = vec![not_ready(UnmetReadinessCondition {
            name: "store".to_owned(),
            reason: "the store has not answered yet".to_owned(),
        })];
        of_processes.extend(examine_scorer(&full));

        let found = examine(&ClusterDiagnosticSnapshot {
            of_processes,
            ..ClusterDiagnosticSnapshot::default()
        });

        let kinds = Vec::from_iter(found.iter().map(|finding| finding.kind));
        assert_eq!(kinds, [FindingKind::IndexFull, FindingKind::NotReady]);
    }

    #[test]
    fn missing_ingestor_is_reported_without_its_unheard_and_late_engines() {
        use FindingKind::{EngineUnheard, EventsLate, NoIngestor, NotReady};

        let engine = |address: &str, behind| EndpointInfo {
            address: address.to_owned(),
            incarnation: 1,
            unheard_ms: 10_000,
            behind,
            ..EndpointInfo::default()
        };
        let kinds_beside = |kind| {
            let engines = vec![engine("10.0.0.1:80", true), engine("10.0.0.2:80", false)];
            let of_process = not_ready(UnmetReadinessCondition {
                name: String::new(),
                reason: String::new(),
            });
            let found = examine(&ClusterDiagnosticSnapshot {
                index: Some((engines, StatsResponse::default())),
                of_processes: vec![Finding { kind, ..of_process }],
                ..ClusterDiagnosticSnapshot::default()
            });
            Vec::from_iter(found.iter().map(|finding| finding.kind))
        };

        assert_eq!(kinds_beside(NoIngestor), [NoIngestor]);
        assert_eq!(
            kinds_beside(NotReady),
            [EventsLate, EngineUnheard, NotReady]
        );
    }

    #[test]
    fn pool_without_a_usable_decode_engine_raises_a_finding() {
        let seen = |engines: &[(&str, bool)]| {
            let endpoints = Vec::from_iter(engines.iter().map(|(role, drained)| {
                json!({"name": role, "address": "10.0.0.1:8000", "url": "", "listed_by": "pool",
                    "role": role, "drained": drained, "requests": 0})
            }));
            let endpoints: Vec<_> = serde_json::from_value(json!(endpoints)).unwrap();
            refuses_all_requests(&endpoints).map(|finding| finding.seen)
        };

        assert_eq!(seen(&[("prefill", true), ("decode", false)]), None);
        assert_eq!(seen(&[]), None);
        assert!(seen(&[("prefill", false)]).unwrap().contains("no decode"));
        let drained = seen(&[("prefill", false), ("decode", true)]);
        assert!(drained.unwrap().contains("drained"));
    }

    #[test]
    fn a_picker_that_awaits_candidates_has_a_hint_and_no_finding() {
        let evidence = ClusterDiagnosticSnapshot {
            index: Some(Default::default()),
            awaits_candidates: true,
            ..ClusterDiagnosticSnapshot::default()
        };
        assert_eq!(examine(&evidence), []);
        assert!(evidence.hint().unwrap().contains("Pick"));
    }

    #[test]
    fn hint_suggests_scoring_prompts_while_most_blocks_await_linking() {
        let hint = |phase: LearningPhase, listed: u64| {
            let endpoint = EndpointInfo {
                incarnation: 1,
                parked: 100,
                blocks: Some(MediumBlocks {
                    gpu: listed,
                    ..Default::default()
                }),
                learning: Some(LearningInfo {
                    phase: phase.into(),
                    ..Default::default()
                }),
                ..Default::default()
            };
            let evidence = ClusterDiagnosticSnapshot {
                index: Some((vec![endpoint], StatsResponse::default())),
                ..ClusterDiagnosticSnapshot::default()
            };
            evidence.hint()
        };

        let advice = hint(LearningPhase::Linking, 0).unwrap();
        assert!(advice.contains("kvatlas score --chat"), "{advice}");
        assert_eq!(hint(LearningPhase::Linking, 1000), None);
        assert_eq!(hint(LearningPhase::Done, 0), None);
    }

    #[test]
    fn a_gateway_with_only_peers_needs_no_publisher() {
        let peer = json!({
            "name": "west", "address": "10.0.0.1:8000", "url": "http://10.0.0.1:8000",
            "listed_by": "pool", "drained": false, "requests": 0, "state": "up", "peer": {"ranks": 4},
        });
        let found = |endpoints: serde_json::Value| {
            let stats = StatsResponse {
                state: ReplicaState::Live.into(),
                ..Default::default()
            };
            let pool = json!({ "endpoints": endpoints, "troubles": [] });
            examine(&ClusterDiagnosticSnapshot {
                index: Some((Vec::new(), stats)),
                pool: Some(serde_json::from_value(pool).unwrap()),
                ..ClusterDiagnosticSnapshot::default()
            })
        };

        assert_eq!(found(json!([peer])), []);
        assert_eq!(found(json!([]))[0].seen, "no engine has sent KV events");
    }
}
