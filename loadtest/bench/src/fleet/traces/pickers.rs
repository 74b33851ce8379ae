//! KVAtlas as a router: the product's choice, its accounting of requests in flight, and flow control.
//!
//! A trace has one tenant and one priority, so the queues of all pickers are one, in the order of arrival.

use std::cmp::Reverse;
use std::collections::VecDeque;
use std::time::{Duration, Instant};

use router_cost::{
    Backlog, Candidate, Demand, Member, Newcomer, Placement, Policy, PrefillEnd, SentRequest,
};

use super::admission::HeldRequests;
use super::engine::{Output, OutputKind};
use super::router::{Arrival, EngineView, Moment, Release, Router};
use super::setup::{ClientOptions, Setup};
use super::trace::{Trace, hash_of};
use crate::fleet::live_view::{LiveView, RequestId};
use crate::fleet::shortlist::{pick_among, shortlist};

/// The scorer's weight of a block in host memory.
const CPU_WEIGHT: f64 = 0.8;

/// How often the queue of flow control is looked at, and the default of `epp.flow_control.timeout`.
const PASS_SECONDS: f64 = 0.01;
pub(super) const QUEUE_TIMEOUT_SECONDS: f64 = 60.0;

pub(crate) struct Pickers {
    pub(super) policy: Policy,
    /// `epp.fetch.enabled`
    pub(super) fetches: bool,
    /// Blocks in a CPU tier count like those on the GPU.
    pub(super) has_free_tier: bool,
    source: Option<usize>,
    /// Compares all engines of a large pool, not a shortlist as the product does.
    pub(crate) all_candidates: bool,
    clients: ClientOptions,
    seed: u64,
    /// The moment at which virtual time begins.
    start: Instant,
    view: LiveView,
    /// By request, with whether its answer is streamed.
    ids: Vec<Option<(RequestId, bool)>>,
    routed: usize,
    has_flow_control: bool,
    /// The waiting requests, each with the time of its arrival.
    queue: VecDeque<(usize, f64)>,
    next_pass_at: f64,
    /// `None` without admission by cache.
    held: Option<HeldRequests>,
    /// The picker that routes the next request, if that one has waited there.
    releasing: Option<usize>,
    block_tokens: u32,
}

impl Pickers {
    pub(super) fn new(trace: &Trace, setup: &Setup) -> Self {
        let start = Instant::now();
        Self {
            policy: Policy::default(),
            fetches: false,
            has_free_tier: false,
            source: None,
            all_candidates: false,
            clients: setup.clients,
            seed: setup.seed,
            start,
            view: LiveView::new(setup.pickers.count, setup.pickers.news, setup.seed, start),
            ids: vec![None; trace.requests.len()],
            routed: 0,
            has_flow_control: setup.pickers.flow_control,
            queue: VecDeque::new(),
            next_pass_at: 0.0,
            held: setup.pickers.admit_by_cache.then(HeldRequests::default),
            releasing: None,
            block_tokens: trace.block_tokens,
        }
    }

    fn moment(&self, seconds: f64) -> Instant {
        self.start + Duration::from_secs_f64(seconds)
    }

    /// Whether the picker that gets the next request knows of an engine that is not saturated.
    fn has_capacity(&mut self, moment: Moment<'_>) -> bool {
        let (now, sampled_at) = (self.moment(moment.now), self.moment(moment.scraped_at));
        let ledger = self.view.ledger(self.routed % self.view.pickers(), now);

        moment.engines.iter().enumerate().any(|(at, engine)| {
            let sent = ledger.in_flight(Placement::whole(at), Some(sampled_at), now);
            !engine.is_absent && self.policy.requests_until_saturated(&engine.load, &sent, 1) > 0
        })
    }

    /// The signal for autoscalers.
    pub(super) fn engines_needed(&mut self, moment: Moment<'_>) -> f64 {
        let held = self.held.as_ref().map(HeldRequests::backlog);
        let backlog = Backlog {
            queued: self.queue.len() as u32,
            ..held.unwrap_or_default()
        };
        self.demand(0, moment).engines_needed(backlog)
    }

    fn demand(&mut self, picker: usize, moment: Moment<'_>) -> Demand {
        let now = self.moment(moment.now);
        let ledger = self.view.ledger(picker, now);

        let mut members = Vec::new();
        for (at, engine) in moment.engines.iter().enumerate() {
            if !engine.is_absent {
                members.push(Member {
                    load: Some(engine.load),
                    ranks: 1,
                    usage: ledger.usage(at, now),
                });
            }
        }
        Demand::of(&self.policy, &members)
    }

    fn holds_for_cache(&mut self, arrival: &Arrival<'_>) -> bool {
        let request = arrival.request;
        let present = arrival.engines.iter().filter(|engine| !engine.is_absent);
        let newcomer = Newcomer {
            prompt_tokens: request.prompt_tokens,
            cached_tokens: present
                .map(|engine| engine.cached_tokens)
                .max()
                .unwrap_or(0),
            priority: 0,
        };

        let now = self.moment(arrival.now);
        let picker = self.routed % self.view.pickers();
        let ledger = self.view.ledger(picker, now);
        let engines = arrival.engines.iter().map(|engine| Some(engine.load));
        let Some(newcomer) = ledger.newcomer(engines.enumerate(), request.conversation, newcomer)
        else {
            return false;
        };

        let demand = self.demand(picker, arrival.moment());
        let holds = |held: &mut HeldRequests| {
            held.holds(arrival.number, picker, newcomer, &demand, arrival.now)
        };
        let is_held = self.held.as_mut().is_some_and(holds);
        if is_held {
            let view = &mut self.view;
            view.forget_context(request.conversation, request.prompt_tokens, now);
        }
        is_held
    }

    /// A request that has waited for cache is not queued again for flow control.
    fn release_for_cache(&mut self, moment: Moment<'_>) -> Option<Release> {
        if self.held.as_ref()?.next_pass_at() > moment.now {
            return None;
        }

        let pickers = 0..self.view.pickers();
        let demands: Vec<_> = pickers.map(|picker| self.demand(picker, moment)).collect();
        let (release, picker) = self.held.as_mut()?.release(&demands, moment.now)?;
        self.releasing = matches!(release, Release::Admitted(_)).then_some(picker);
        Some(release)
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
        let in_turn = self.routed % self.view.pickers();
        let picker = self.releasing.take().unwrap_or(in_turn);
        self.routed += 1;

        let ledger = self.view.ledger(picker, now);
        let mut is_running = false;
        for placement in (0..arrival.engines.len()).map(Placement::whole) {
            is_running |=
                ledger.resume(placement, request.conversation, request.prompt_tokens, now);
        }
        let is_first_turn = !is_running && !ledger.has_resumed(request.conversation);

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
                has_shared_prefix: is_first_turn
                    && 2 * engine.computed_tokens > engine.cached_tokens,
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
            is_streamed: self.clients.is_streamed(request),
            prompt_tokens: request.prompt_tokens,
            ..SentRequest::default()
        };
        let last_block = |tokens: u32| {
            let blocks = (tokens / self.block_tokens) as usize;
            let mut blocks = request.blocks.iter().take(blocks);
            blocks.next_back().map_or(0, |block| u64::from(*block))
        };
        let sent = sent.to(at, &candidates, last_block);
        let at = eligible[at];
        self.source = source.filter(|_| sent.fetched_tokens > 0);
        self.ids[arrival.number] = Some((self.view.send(picker, at, sent, now), sent.is_streamed));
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
        self.route_among(arrival, |at| !arrival.engines[at].is_absent, |_| ())
    }

    fn holds(&mut self, arrival: &Arrival<'_>) -> bool {
        if self.held.is_some() && self.holds_for_cache(arrival) {
            return true;
        }
        if !self.has_flow_control {
            return false;
        }

        if self.queue.is_empty() {
            if self.has_capacity(arrival.moment()) {
                return false;
            }
            self.next_pass_at = arrival.now + PASS_SECONDS;
        }
        self.queue.push_back((arrival.number, arrival.now));
        true
    }

    fn next_pass_at(&self) -> f64 {
        let queued = (!self.queue.is_empty()).then_some(self.next_pass_at);
        let held = self.held.as_ref().map(HeldRequests::next_pass_at);
        queued.into_iter().chain(held).fold(f64::INFINITY, f64::min)
    }

    fn release(&mut self, moment: Moment<'_>) -> Option<Release> {
        if let Some(release) = self.release_for_cache(moment) {
            return Some(release);
        }

        self.next_pass_at = moment.now + PASS_SECONDS;
        let (number, since) = *self.queue.front()?;

        let release = if self.has_capacity(moment) {
            Release::Admitted(number)
        } else if moment.now - since >= QUEUE_TIMEOUT_SECONDS {
            Release::Refused(number)
        } else {
            return None;
        };
        self.queue.pop_front();
        Some(release)
    }

    fn withdraw(&mut self, number: usize) {
        self.queue.retain(|(waiting, _)| *waiting != number);
        if let Some(held) = &mut self.held {
            held.withdraw(number);
        }
    }

    fn source(&self) -> Option<usize> {
        self.source
    }

    fn observe(&mut self, _engine: usize, output: Output) {
        let (id, is_streamed) = self.ids[output.request].expect("the request was routed");
        let time = self.moment(output.seconds);
        match output.kind {
            OutputKind::FirstToken { .. } if !is_streamed => {}
            OutputKind::FirstToken { .. } => {
                self.view.end_prefill(id, PrefillEnd::FirstToken, time)
            }
            OutputKind::LastToken => self.view.end(id, time),
            OutputKind::Aborted => {
                self.view.end_prefill(id, PrefillEnd::Refused, time);
                self.view.end(id, time);
            }
        }
    }
}
