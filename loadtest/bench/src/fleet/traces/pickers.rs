//! KVAtlas as a router: the product's choice, and its accounting of requests in flight.

use std::cmp::Reverse;
use std::time::{Duration, Instant};

use router_cost::{Candidate, Policy, SentId, SentRequest, SentRequests};

use super::engine::{Output, OutputKind};
use super::replay::{Arrival, EngineView, Router, Setup};
use super::trace::{Trace, hash_of};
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
    /// By picker and engine.
    sent: Vec<Vec<SentRequests>>,
    /// By request: its picker, and its id there.
    ids: Vec<Option<(usize, SentId)>>,
    routed: usize,
}

impl Pickers {
    pub(crate) fn new(trace: &Trace, setup: &Setup) -> Self {
        let picker = |_| {
            (0..setup.engines)
                .map(|_| SentRequests::default())
                .collect()
        };
        Self {
            policy: Policy::default(),
            fetches: false,
            has_free_tier: false,
            source: None,
            all_candidates: false,
            seed: setup.seed,
            start: Instant::now(),
            sent: (0..setup.pickers).map(picker).collect(),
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
        let (request, picker) = (arrival.request, self.routed % self.sent.len());
        self.routed += 1;
        for sent in &mut self.sent[picker] {
            sent.resume(request.conversation, request.prompt_tokens, now);
        }
        let loss = if self.has_free_tier {
            0.0
        } else {
            1.0 - CPU_WEIGHT
        };
        let weighted =
            |it: &EngineView| f64::from(it.cached_tokens) - loss * f64::from(it.offloaded_tokens);
        let engines = arrival.engines.iter().zip(&mut self.sent[picker]);
        let mut candidates: Vec<_> = engines
            .map(|(engine, sent)| Candidate {
                load: Some(engine.load),
                in_flight: sent.in_flight(Some(sampled_at), now),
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
        let id = self.sent[picker][at].send(&self.policy, &sent, now);
        self.ids[arrival.number] = Some((picker, id));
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

    fn observe(&mut self, engine: usize, output: Output) {
        let (picker, id) = self.ids[output.request].expect("the request was routed");
        let now = self.moment(output.seconds);
        let sent = &mut self.sent[picker][engine];
        match output.kind {
            OutputKind::FirstToken { .. } => sent.first_token(id, now),
            OutputKind::LastToken => sent.end(id, now),
        }
    }
}
