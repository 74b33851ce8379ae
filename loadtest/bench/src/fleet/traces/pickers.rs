//! KVAtlas as a router: the product's choice, and its accounting of requests in flight.

use std::cmp::Reverse;
use std::time::{Duration, Instant};

use router_cost::{Candidate, Placement, Policy, SentRequest};

use super::engine::{Output, OutputKind};
use super::replay::{Arrival, EngineView, Router, Setup};
use super::trace::{Trace, hash_of};
use crate::fleet::live_view::{LiveView, RequestId};
use crate::fleet::shortlist::{pick_among, shortlist};

/// The scorer's weight of a block in host memory.
const CPU_WEIGHT: f64 = 0.8;

pub(crate) struct Pickers {
    pub(super) policy: Policy,
    /// `epp.fetch.enabled`
    pub(super) fetches: bool,
    /// Blocks in a CPU tier count like those on the GPU.
    pub(super) has_free_tier: bool,
    source: Option<usize>,
    /// Compares all engines of a large pool, not a shortlist as the product does.
    pub(crate) all_candidates: bool,
    seed: u64,
    /// The moment at which virtual time begins.
    start: Instant,
    view: LiveView,
    /// By request.
    ids: Vec<Option<RequestId>>,
    routed: usize,
}

impl Pickers {
    pub(crate) fn new(trace: &Trace, setup: &Setup) -> Self {
        let start = Instant::now();
        Self {
            policy: Policy::default(),
            fetches: false,
            has_free_tier: false,
            source: None,
            all_candidates: false,
            seed: setup.seed,
            start,
            view: LiveView::new(setup.pickers, setup.news, setup.seed, start),
            ids: vec![None; trace.requests.len()],
            routed: 0,
        }
    }

    fn moment(&self, seconds: f64) -> Instant {
        self.start + Duration::from_secs_f64(seconds)
    }

    /// Routes among the eligible engines, whose candidates `adjust` may change first.
    pub(super) fn route_among(
        &mut self,
        arrival: &Arrival<'_>,
        is_eligible: impl Fn(usize) -> bool,
        adjust: impl FnOnce(&mut [Candidate]),
    ) -> usize {
        let (now, sampled_at) = (self.moment(arrival.now), self.moment(arrival.scraped_at));
        let request = arrival.request;
        let picker = self.routed % self.view.pickers();
        self.routed += 1;

        let ledger = self.view.ledger(picker, now);
        for placement in (0..arrival.engines.len()).map(Placement::whole) {
            ledger.resume(placement, request.conversation, request.prompt_tokens, now);
        }

        let loss = if self.has_free_tier {
            0.0
        } else {
            1.0 - CPU_WEIGHT
        };
        let weighted =
            |it: &EngineView| f64::from(it.cached_tokens) - loss * f64::from(it.offloaded_tokens);
        let engines = arrival.engines.iter().zip((0..).map(Placement::whole));
        let mut candidates: Vec<_> = engines
            .map(|(engine, placement)| Candidate {
                load: Some(engine.load),
                in_flight: ledger.in_flight(placement, Some(sampled_at), now),
                reusable_tokens: engine.cached_tokens,
                prefix: weighted(engine) / f64::from(request.prompt_tokens),
                ..Candidate::default()
            })
            .collect();
        let source = self.fetches.then(|| best_source(arrival.engines)).flatten();
        if let Some(source) = source {
            let work = candidates[source].in_flight.prefill_work;
            // The source itself lacks nothing of what it can serve.
            for candidate in &mut candidates {
                candidate.offer_source(&self.policy, arrival.engines[source].servable_tokens, work);
            }
        }
        adjust(&mut candidates);
        let eligible = Vec::from_iter((0..candidates.len()).filter(|at| is_eligible(*at)));
        let candidates = Vec::from_iter(eligible.iter().map(|at| candidates[*at]));
        let listed = match self.all_candidates {
            true => (0..candidates.len()).collect(),
            false => shortlist(
                &self.policy,
                &candidates,
                hash_of((!self.seed, arrival.number as u64)),
            ),
        };
        let seed = hash_of((self.seed, request.conversation));
        let at = pick_among(
            &self.policy,
            (request.prompt_tokens, seed),
            &candidates,
            listed,
        );
        let sent = SentRequest {
            conversation: Some(request.conversation),
            is_streamed: true,
            prompt_tokens: request.prompt_tokens,
            ..SentRequest::default()
        };
        let (sent, at) = (sent.to(at, &candidates), eligible[at]);
        self.source = source.filter(|_| sent.fetched_tokens > 0);
        self.ids[arrival.number] = Some(self.view.send(picker, at, sent, now));
        at
    }
}

/// The engine with the longest prefix in its CPU tier, and among equals the one with the shortest queue.
fn best_source(engines: &[EngineView]) -> Option<usize> {
    let rank = |it: &EngineView| (it.servable_tokens, Reverse(it.load.waiting));
    (0..engines.len()).max_by_key(|at| rank(&engines[*at]))
}

impl Router for Pickers {
    fn route(&mut self, arrival: &Arrival<'_>) -> usize {
        self.route_among(arrival, |_| true, |_| ())
    }

    fn source(&self) -> Option<usize> {
        self.source
    }

    fn observe(&mut self, _engine: usize, output: Output) {
        let id = self.ids[output.request].expect("the request was routed");
        let time = self.moment(output.seconds);
        match output.kind {
            OutputKind::FirstToken { .. } => self.view.first_token(id, time),
            OutputKind::LastToken => self.view.end(id, time),
        }
    }
}
