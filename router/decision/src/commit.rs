//! Step 5 of a routing decision: records and reports the chosen engine, and tells the front end what to send.
//! This step cannot fail.
//!
//! | file | tells |
//! |---|---|
//! | `report.rs`, `requester.rs`, `log.rs` | operators, through `kvatlas why` and the log |
//! | `routes.rs` | other pickers, through the index |
//! | `engine_request.rs` | the engine, through headers and the body |

mod engine_request;
mod log;
mod report;
mod requester;
mod routes;

use std::sync::Arc;
use std::time::Duration;

use common_openai::{RefusedKind, truncated};
use pool_load::{COMPARED_WHOLE_MAX, Policy};
use pool_monitor::{Engine, ExpectedTransfer, TransferKind};
pub(crate) use report::RefusedRequestSummary;
pub(crate) use requester::Requester;

use self::engine_request::{EngineRequestEdits, EngineRequestRules};
use self::routes::RouteRecorder;
use crate::admit::AdmittedRequest;
use crate::choose::{Assignment, Choice};
use crate::filter::EligibleEngines;
use crate::lifecycle::{CommittedRequest, PrefillPrompt, observe};
use crate::memory::PickerMemory;
use crate::memory::in_flight::InFlightTracker;
use crate::prefix::{ScoredPrompt, ScoredPromptWithEngines};
use crate::scorer_client::DecisionReport;
use crate::{
    ClusterHop, DecisionStats, KvTransferPlan, ObjectiveOutcome, P2pSource, PickerSettings,
    Prefill, Routed, Scorers, stable_hash,
};

pub(crate) struct Committer {
    scorers: Arc<Scorers>,
    in_flight: Arc<InFlightTracker>,
    stats: Arc<DecisionStats>,
    routes: RouteRecorder,
    engine_request: EngineRequestRules,
    policy: Policy,
    /// The front end sends the request to the prefill engine itself.
    transfers_kv: bool,
    has_envoy_fallbacks: bool,
}

/// The inputs and the result of a decision, for its log lines and its report.
struct Decision<'a> {
    request: &'a AdmittedRequest<'a>,
    prompt: &'a ScoredPrompt,
    eligible: &'a EligibleEngines,
    choice: &'a Choice,
    /// Without the time in the queue.
    took: Duration,
}

impl Committer {
    pub(crate) fn new(
        settings: &PickerSettings,
        scorers: &Arc<Scorers>,
        memory: &PickerMemory,
        stats: &Arc<DecisionStats>,
    ) -> Self {
        Self {
            scorers: Arc::clone(scorers),
            in_flight: Arc::clone(&memory.in_flight),
            stats: Arc::clone(stats),
            routes: RouteRecorder::new(settings, scorers, stats),
            engine_request: EngineRequestRules::new(settings),
            policy: settings.policy,
            transfers_kv: settings.transfers_kv,
            has_envoy_fallbacks: settings.is_behind_envoy && settings.choices > 1,
        }
    }

    pub(crate) fn commit(
        &self,
        mut request: AdmittedRequest<'_>,
        requester: Requester,
        matched: ScoredPromptWithEngines,
        mut choice: Choice,
    ) -> Routed {
        let report = self.explain(&request, requester, &matched, &choice);
        self.routes
            .record(&matched.prompt, &request.hashes, &mut choice);

        let ScoredPromptWithEngines { prompt, eligible } = matched;
        let changes = self.engine_request.apply(&request, &eligible, &choice);
        let hop = cluster_hop(&request, &eligible, &choice.decode);
        let is_confined = self.has_envoy_fallbacks
            && may_have_other_weights(&request, &eligible, &choice, &changes);

        // The front end gets the engines that it must talk to. The observer follows the others.
        let source = choice.take_source();
        let fetch = source
            .as_ref()
            .map(|source| (source.held_tokens, source.tokens));
        let expected_transfer = source
            .as_ref()
            .map(|source| expected_fetch(source, choice.computing().engine()));

        let computed_tokens = choice.computing().prompt_tokens;
        let prefill_prompt = || PrefillPrompt {
            tokens: computed_tokens,
            is_multimodal: request.parsed.is_multimodal(),
            in_flight: Arc::clone(&self.in_flight),
            scorers: Arc::clone(&self.scorers),
        };
        let prefill = choice
            .prefill
            .map(|assignment| prefill(assignment, prefill_prompt()));
        let prefill_engine = prefill.as_ref().map(|prefill| Arc::clone(&prefill.engine));
        let (sent_prefill, named_prefill) = if self.transfers_kv {
            (prefill, None)
        } else {
            (None, prefill)
        };
        if let Some(prefill) = &named_prefill {
            prefill.engine.named_for_prefill();
        }

        let may_prefill = self.transfers_kv && request.parsed.is_scored();
        let sent_prompt = may_prefill.then(prefill_prompt);
        let transfers = transfers(&request, &changes, source, sent_prefill, sent_prompt);

        let decode = choice.decode;
        let endpoints = decode
            .predicted
            .iter()
            .map(|(engine, _)| Arc::clone(engine))
            .collect();
        let observer = observe(CommittedRequest {
            request_id: truncated(&request.route.request_id).to_owned(),
            model: request.model().to_owned(),
            arrived: request.route.arrived,
            objective: request.objective,
            is_streamed: request.parsed.is_streamed(),
            prompt_tokens: decode.prompt_tokens,
            work: request.work(decode.missing_tokens),
            mode: prompt.mode,
            is_exact: prompt.is_exact() && !report::has_extra_key(&request),
            reason: decode.reason.as_str(),
            engine: Arc::clone(decode.engine()),
            names_rank: decode.rank.is_some(),
            missing_tokens: decode.missing_tokens,
            predicted: decode.predicted,
            fetch,
            expected_transfer,
            prefill_engine,
            prefill: named_prefill,
            attempt: decode.attempt,
            in_flight: decode.in_flight,
            pending_prefix: decode.pending_prefix,
            tenant_permit: request.take_tenant_permit(),
            stats: Arc::clone(&self.stats),
            scorers: Arc::clone(&self.scorers),
            report,
        });

        Routed {
            endpoints,
            model: request.model().to_owned(),
            client_model: request.parsed.replaced_model().map(str::to_owned),
            engine_model: changes.engine_model,
            fallback_model: request.parsed.model.fallback.take(),
            requirements: request.requirements,
            body: changes.body,
            transfers,
            is_single_use: request.has_kv_transfer,
            set_headers: changes.set_headers,
            remove_headers: changes.remove_headers,
            cluster_hop: Some(hop),
            is_confined,
            observer,
        }
    }

    /// Counts, and lets `kvatlas why` show, a request that a step or the front end has refused.
    pub(crate) fn report_refusal(&self, request: RefusedRequestSummary, kind: RefusedKind) {
        // These answer a query of llm-d's coordinator, and the request itself follows.
        if !matches!(kind, RefusedKind::Reserved | RefusedKind::NotCached) {
            self.stats.responded(kind.status());
            if request.misses_objective_by(kind) {
                self.stats.objectives[ObjectiveOutcome::Refused as usize].inc();
            }
            self.scorers.report(report::refusal(request, kind));
        }
    }

    /// Counts, logs and reports the decision.
    fn explain(
        &self,
        request: &AdmittedRequest<'_>,
        requester: Requester,
        matched: &ScoredPromptWithEngines,
        choice: &Choice,
    ) -> Arc<DecisionReport> {
        let decision = Decision {
            request,
            prompt: &matched.prompt,
            eligible: &matched.eligible,
            choice,
            took: request.decision_time(),
        };

        self.count(&decision);
        log::decision(&decision);
        self.scorers
            .report(report::decision(&decision, requester, &self.policy))
    }

    fn count(&self, decision: &Decision<'_>) {
        let Decision { prompt, choice, .. } = decision;
        let stats = &self.stats;

        stats.decided(
            prompt.mode,
            prompt.fallback,
            choice.decode.reason,
            decision.took,
        );
        if let Some(took) = prompt.scoring {
            stats.scored(took);
        }

        if prompt.matching_ratio().is_some() {
            stats.prefix_routed.inc();
        }
        if choice.prefill.is_some() {
            stats.prefills.inc();
        }
        if choice.source().is_some() {
            stats.fetches.inc();
        }
    }
}

fn prefill(assignment: Assignment, prompt: PrefillPrompt) -> Prefill {
    Prefill {
        engine: Arc::clone(assignment.engine()),
        rank: assignment.rank.map(|rank| rank.number),
        predicted: assignment.predicted_tokens(),
        fallbacks: assignment.predicted.into_iter().skip(1).collect(),
        in_flight: assignment.in_flight,
        pending_prefix: Some(assignment.pending_prefix),
        attempt: assignment.attempt,
        rank_refused_at: None,
        prompt,
    }
}

fn expected_fetch(source: &P2pSource, reader: &Arc<Engine>) -> ExpectedTransfer {
    ExpectedTransfer::new(
        TransferKind::Fetch,
        &source.engine,
        reader,
        source.held_tokens,
        source.tokens,
    )
}

fn transfers(
    request: &AdmittedRequest<'_>,
    changes: &EngineRequestEdits,
    source: Option<P2pSource>,
    prefill: Option<Prefill>,
    prompt: Option<PrefillPrompt>,
) -> Option<Box<KvTransferPlan>> {
    if source.is_none() && prompt.is_none() {
        return None;
    }

    let (text, _) = request.parsed.text()?;
    Some(Box::new(KvTransferPlan {
        source,
        prefill,
        is_streamed: request.parsed.is_streamed(),
        is_multimodal: request.parsed.is_multimodal(),
        body: changes.body.as_ref().unwrap_or(text).clone(),
        path: request.parsed.path,
        prompt,
    }))
}

/// Whether an engine of the pool would answer the chosen engine's request with other weights. A large pool is
/// not searched.
fn may_have_other_weights(
    request: &AdmittedRequest<'_>,
    eligible: &EligibleEngines,
    choice: &Choice,
    changes: &EngineRequestEdits,
) -> bool {
    let requirements = &request.requirements;
    let mistakes_name = |engine: &Engine| {
        !engine.checks_names()
            && (requirements.obstacle_at(engine).is_some()
                || requirements.model_at(engine) != changes.engine_model)
    };
    let mistakes_cache = |engine: &Engine| {
        let mut prefill = choice.prefill.iter();
        prefill.any(|prefill| !engine.may_share_cache_with(prefill.engine()))
    };

    let engines = &eligible.snapshot.engines;
    engines.len() > COMPARED_WHOLE_MAX
        || engines
            .iter()
            .any(|engine| mistakes_name(engine) || mistakes_cache(engine))
}

fn cluster_hop(
    request: &AdmittedRequest<'_>,
    eligible: &EligibleEngines,
    chosen: &Assignment,
) -> ClusterHop {
    // Any healthy engine of this cluster will do if the peer is lost. The hash spreads the requests.
    let mut local_fallback = None;
    if chosen.engine().peer().is_some() {
        let request_id = request.route.request_id.as_str();
        local_fallback = eligible
            .decode
            .iter()
            .filter(|engine| engine.peer().is_none() && !engine.is_half_open())
            .filter(|engine| request.requirements.model_at(engine).is_none())
            .min_by_key(|engine| stable_hash(&(request_id, engine.id.address)))
            .cloned();
    }

    ClusterHop {
        tenant: request.route.tenant(),
        is_limited: request.is_limited(),
        priority: request.parsed.model.priority,
        regions: request.requirements.clusters.regions(),
        local_fallback,
        objective: request.enforced_objective(),
        is_late_here: chosen.is_late_here,
    }
}
