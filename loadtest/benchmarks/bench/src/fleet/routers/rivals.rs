//! Published routing policies, written from their descriptions. Each knows all caches and all
//! requests in flight exactly. Those that predict times know the engine's true speed.

use std::collections::VecDeque;

use pool_load::Load;
use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};
use simulator::engine::StepCostModel;

use super::router::{Arrival, EngineView, Router};
use crate::fleet::engines::engine::{Engine, ResponseEvent, ResponseEventKind, prefill_seconds};
use crate::fleet::pickers::{Decision, Destination};
use crate::fleet::replay::setup::ReplaySetup;
use crate::fleet::traffic::trace::{Request, Trace, uniform};

/// A policy with its settings. *Backlog* is the uncached part of the prompts without a first token.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) enum RivalRoutingPolicy {
    /// NVIDIA Dynamo 1.6: the least `scale x (backlog + prompt - credit x cached)` plus the distinct
    /// tokens in flight.
    Dynamo {
        scale: f64,
        credit: f64,
    },
    /// A later turn stays with its cache unless only other engines meet the deadline, in seconds.
    /// Other requests go by the least time to the first token times requests.
    SMetric {
        deadline: f64,
    },
    /// The least `(backlog + uncached) x (requests + 1)`.
    LMetric,
    /// The longest match if that is most of the prompt, and otherwise the least work within `window`
    /// seconds. Without the paper's rebalancing.
    Preble {
        window: f64,
    },
    /// The earliest first token. Without transfers of KV caches.
    Mooncake,
    /// llm-d's weighted scorers: `prefix` x cached share, 2 x short queue, 2 x free KV cache.
    LlmdWeights {
        prefix: f64,
    },
    /// llm-d's affinity filter, then the least backlog. The filter keeps engines with `share` of the
    /// prompt unless they are `behind` seconds later than the others.
    LlmdAffinity {
        share: f64,
        behind: f64,
    },
    /// That filter, then llm-d's latency scorer with exact predictions.
    LlmdLatency {
        share: f64,
        behind: f64,
    },
    /// SGLang's `cache_aware`: the longest match unless loads differ by more than `imbalance`.
    Sglang {
        imbalance: f64,
    },
    RoundRobin,
    Random,
    /// Rendezvous hashing of the conversation.
    Hashing,
}

impl RivalRoutingPolicy {
    /// The settings among which each rival is tuned. They include its defaults.
    pub(crate) const SETTINGS: [Self; 26] = [
        Self::dynamo(1.0, 1.0),
        Self::dynamo(16.0, 1.0),
        Self::dynamo(4.0, 4.0),
        Self::dynamo(16.0, 2.0),
        Self::SMetric { deadline: 0.6 },
        Self::SMetric { deadline: 2.0 },
        Self::SMetric { deadline: 5.0 },
        Self::SMetric { deadline: 10.0 },
        Self::SMetric { deadline: 40.0 },
        Self::SMetric { deadline: 100.0 },
        Self::LMetric,
        Self::Preble { window: 20.0 },
        Self::Preble { window: 180.0 },
        Self::Mooncake,
        Self::LlmdWeights { prefix: 1.0 },
        Self::LlmdWeights { prefix: 3.0 },
        Self::LlmdWeights { prefix: 8.0 },
        Self::affinity(0.8, 18.0),
        Self::affinity(0.5, 18.0),
        Self::affinity(0.5, 3.0),
        Self::latency(0.8, 18.0),
        Self::latency(0.5, 18.0),
        Self::latency(0.5, 3.0),
        Self::Sglang { imbalance: 8.0 },
        Self::Sglang { imbalance: 64.0 },
        Self::RoundRobin,
    ];

    const fn dynamo(scale: f64, credit: f64) -> Self {
        Self::Dynamo { scale, credit }
    }

    const fn affinity(share: f64, behind: f64) -> Self {
        Self::LlmdAffinity { share, behind }
    }

    const fn latency(share: f64, behind: f64) -> Self {
        Self::LlmdLatency { share, behind }
    }

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Dynamo { .. } => "Dynamo",
            Self::SMetric { .. } => "SMetric",
            Self::LMetric => "LMetric",
            Self::Preble { .. } => "Preble",
            Self::Mooncake => "Mooncake",
            Self::LlmdWeights { .. } | Self::LlmdAffinity { .. } | Self::LlmdLatency { .. } => {
                "llm-d"
            }
            Self::Sglang { .. } => "SGLang",
            Self::RoundRobin => "round robin",
            Self::Random => "random",
            Self::Hashing => "hashing",
        }
    }
}

/// The requests in flight at one engine.
#[derive(Debug, Clone, Default)]
struct OutstandingLoad {
    requests: f64,
    context_tokens: f64,
    backlog_tokens: f64,
    backlog_seconds: f64,
    /// When work was sent, and its seconds.
    history: VecDeque<(f64, f64)>,
    history_seconds: f64,
}

/// One engine as a policy sees it for one request.
struct RivalCandidate<'a> {
    engine: usize,
    speed: &'a StepCostModel,
    view: &'a EngineView,
    sent: &'a OutstandingLoad,
    cached: f64,
    uncached: f64,
    own_seconds: f64,
    /// The predicted time to the first token.
    ttft: f64,
}

pub(crate) struct RivalRouter<'a> {
    rival: RivalRoutingPolicy,
    trace: &'a Trace,
    /// These two are by engine.
    speeds: Vec<StepCostModel>,
    sent: Vec<OutstandingLoad>,
    /// By request: the tokens that were thought to be cached.
    cached_tokens: Vec<u32>,
    routed: usize,
    decision: Option<(usize, Decision)>,
    random: SmallRng,
}

impl<'a> RivalRouter<'a> {
    pub(crate) fn new(rival: RivalRoutingPolicy, trace: &'a Trace, setup: &ReplaySetup) -> Self {
        Self {
            rival,
            trace,
            speeds: (0..setup.engines)
                .map(|engine| setup.engine_config(engine).calibration)
                .collect(),
            sent: vec![OutstandingLoad::default(); setup.engines],
            cached_tokens: vec![0; trace.requests.len()],
            routed: 0,
            decision: None,
            random: SmallRng::seed_from_u64(setup.seed ^ 1),
        }
    }

    /// The cost of each choice; infinite for those that the policy rules out.
    fn costs(&self, request: &Request, all: &[RivalCandidate<'_>]) -> Vec<f64> {
        let prompt = f64::from(request.prompt_tokens);
        let each =
            |cost: &dyn Fn(&RivalCandidate<'_>) -> f64| all.iter().map(cost).collect::<Vec<_>>();
        let longest = range(&each(&|at| at.cached)).1;
        let by_match = || each(&|at| only(at.cached == longest, at.sent.requests));
        match self.rival {
            RivalRoutingPolicy::Dynamo { scale, credit } => each(&|at| {
                let prefill = at.sent.backlog_tokens + prompt - credit * at.cached;
                let active = f64::from(at.view.distinct_tokens) - f64::from(at.view.shared_tokens);
                scale * prefill.max(0.0) + active
            }),
            RivalRoutingPolicy::SMetric { deadline } => {
                let is_warm = longest > f64::from(request.repeated_tokens) / 2.0;
                let at_home = range(&each(&|at| only(at.cached == longest, at.ttft))).0;
                let stays = at_home <= deadline || all.iter().all(|at| at.ttft > deadline);
                match request.is_later_turn && is_warm && stays {
                    true => by_match(),
                    false => each(&|at| at.ttft * (at.sent.requests + 1e-3)),
                }
            }
            RivalRoutingPolicy::LMetric => {
                each(&|at| (at.sent.backlog_tokens + at.uncached) * (at.sent.requests + 1.0))
            }
            RivalRoutingPolicy::Preble { .. } => each(&|at| {
                let is_allowed = longest <= prompt / 2.0 || at.cached == longest;
                only(is_allowed, at.sent.history_seconds + at.own_seconds)
            }),
            RivalRoutingPolicy::Mooncake => each(&|at| at.ttft + 1e-6 * at.sent.requests),
            RivalRoutingPolicy::LlmdWeights { prefix } => {
                let queues = scaled(each(&|at| f64::from(at.view.current_load.0)));
                let rest = each(&|at| 2.0 * at.view.current_load.1 - prefix * at.cached / prompt);
                weighted(&queues, 2.0, &rest)
            }
            RivalRoutingPolicy::LlmdAffinity { share, behind } => {
                let load =
                    each(&|at| at.sent.backlog_tokens + at.uncached + 1e-3 * at.sent.requests);
                weighted(&load, 1.0, &affinity(all, share * prompt, behind))
            }
            RivalRoutingPolicy::LlmdLatency { share, behind } => {
                let gaps = scaled(each(&|at| {
                    at.speed.decode * at.sent.requests
                        + at.speed.decode_context * at.sent.context_tokens
                }));
                let latency = weighted(&scaled(each(&|at| at.ttft)), 4.0, &gaps);
                weighted(&latency, 1.0, &affinity(all, share * prompt, behind))
            }
            RivalRoutingPolicy::Sglang { imbalance } => {
                let requests = each(&|at| at.sent.requests);
                let (least, most) = range(&requests);
                let is_uneven = most - least > imbalance && most > 1.5 * least;
                match !is_uneven && longest > 0.3 * prompt {
                    true => by_match(),
                    false => requests,
                }
            }
            RivalRoutingPolicy::RoundRobin => {
                let turn = self.routed % all.len();
                (0..all.len()).map(|at| only(at == turn, 0.0)).collect()
            }
            RivalRoutingPolicy::Random => each(&|_| 0.0),
            RivalRoutingPolicy::Hashing => each(&|at| uniform((request.conversation, at.engine))),
        }
    }

    fn route(&mut self, arrival: &Arrival<'_>) -> usize {
        let request = arrival.request;
        let window = match self.rival {
            RivalRoutingPolicy::Preble { window } => window,
            _ => 0.0,
        };
        for sent in &mut self.sent {
            while let Some((at, seconds)) = sent.history.front()
                && *at < arrival.now - window
            {
                sent.history_seconds -= seconds;
                sent.history.pop_front();
            }
        }
        let views = arrival.engines.iter().enumerate();
        let present = views.filter(|(_, view)| !view.is_absent);
        let choices = present.map(|(engine, view)| {
            let speed = &self.speeds[engine];
            let sent = &self.sent[engine];
            let own_seconds = prefill_seconds(speed, view.cached_tokens, request.prompt_tokens);
            RivalCandidate {
                engine,
                speed,
                view,
                sent,
                cached: f64::from(view.cached_tokens),
                uncached: f64::from(request.prompt_tokens - view.cached_tokens),
                own_seconds,
                ttft: sent.backlog_seconds + own_seconds,
            }
        });
        let choices: Vec<_> = choices.collect();
        let costs = self.costs(request, &choices);
        let least = range(&costs).0;
        let best: Vec<_> = (0..costs.len()).filter(|at| costs[*at] == least).collect();
        let at = best[self.random.random_range(0..best.len())];
        let RivalCandidate {
            engine,
            speed,
            view,
            uncached,
            own_seconds,
            ..
        } = choices[at];
        let prompt = f64::from(request.prompt_tokens);
        let metrics = &view.metrics;
        let reply_tokens = Load::mean_reply(
            metrics.tokens as f64,
            metrics.replies as f64,
            metrics.running,
        );
        let reply = reply_tokens * (speed.decode + speed.decode_context * prompt);
        self.cached_tokens[arrival.number] = view.cached_tokens;
        self.routed += 1;
        let sent = &mut self.sent[engine];
        sent.requests += 1.0;
        sent.context_tokens += prompt;
        sent.backlog_tokens += uncached;
        sent.backlog_seconds += own_seconds;
        sent.history.push_back((arrival.now, own_seconds + reply));
        sent.history_seconds += own_seconds + reply;
        engine
    }
}

impl Router<'_> for RivalRouter<'_> {
    fn submit(&mut self, arrival: &Arrival<'_>, _: &[Engine<'_>]) {
        let destination = Destination::engine(self.route(arrival));
        self.decision = Some((arrival.number, Decision::Send(destination)));
    }

    fn next_decision(&mut self) -> Option<(usize, Decision)> {
        self.decision.take()
    }

    fn observe(&mut self, engine: usize, output: ResponseEvent) {
        let prompt = self.trace.requests[output.request].prompt_tokens;
        let (sent, cached) = (&mut self.sent[engine], self.cached_tokens[output.request]);
        if matches!(
            output.kind,
            ResponseEventKind::LastToken | ResponseEventKind::Aborted
        ) {
            sent.requests -= 1.0;
            sent.context_tokens -= f64::from(prompt);
        }
        if output.kind == ResponseEventKind::LastToken {
            return;
        }
        sent.backlog_tokens -= f64::from(prompt - cached);
        sent.backlog_seconds -= prefill_seconds(&self.speeds[engine], cached, prompt);
        if sent.backlog_tokens == 0.0 {
            // Rounding errors would decide ties.
            sent.backlog_seconds = 0.0;
        }
    }
}

/// 0 for the choices that llm-d's affinity filter keeps.
fn affinity(all: &[RivalCandidate<'_>], tokens: f64, behind: f64) -> Vec<f64> {
    let earliest = |is_warm: bool| {
        let choices = all.iter().filter(|at| (at.cached >= tokens) == is_warm);
        let backlogs = choices.map(|at| at.sent.backlog_tokens * at.speed.prefill);
        backlogs.fold(f64::INFINITY, f64::min)
    };
    let keeps_all = earliest(true).is_infinite() || earliest(true) - earliest(false) > behind;
    let kept = |at: &RivalCandidate<'_>| only(keeps_all || at.cached >= tokens, 0.0);
    all.iter().map(kept).collect()
}

fn only(is_allowed: bool, cost: f64) -> f64 {
    if is_allowed { cost } else { f64::INFINITY }
}

fn range(values: &[f64]) -> (f64, f64) {
    let widen = |(least, most): (f64, f64), value: &f64| (least.min(*value), most.max(*value));
    values
        .iter()
        .fold((f64::INFINITY, f64::NEG_INFINITY), widen)
}

/// Scales values to the range from 0 to 1; 0 for all if they are equal.
fn scaled(mut values: Vec<f64>) -> Vec<f64> {
    let (least, most) = range(&values);
    for value in &mut values {
        *value = (*value - least) / (most - least).max(f64::MIN_POSITIVE);
    }
    values
}

/// `weight x first + second`.
fn weighted(first: &[f64], weight: f64, second: &[f64]) -> Vec<f64> {
    let sum = |(first, second): (&f64, &f64)| weight * first + second;
    first.iter().zip(second).map(sum).collect()
}
