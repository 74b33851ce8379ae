//! Seeded traffic of a given shape, and the load at which it keeps a fleet busy.

use std::collections::HashSet;
use std::f64::consts::TAU;

use rand::Rng as _;
use rand::rngs::SmallRng;
use simulator::engine::EngineConfig;

use super::engine::prefill_seconds;
use super::trace::{Request, Timing, Trace, TraceBuilder, hash_of};

/// The share of a KV cache that running requests can use without being preempted.
const USABLE_KV: f64 = 0.9;

/// The spread of replies and pauses, as the deviation of their logarithm.
const SPREAD: f64 = 0.8;

/// Conversations that begin with one of some shared prefixes, and grow with each turn. Lengths are medians,
/// in tokens.
#[derive(Debug, Clone, Copy)]
pub(super) struct Shape {
    /// The prefix of rank `r` is chosen about `1 / r` times as often as the first.
    pub(super) prefixes: f64,
    pub(super) prefix_tokens: f64,
    /// What a conversation's first prompt has after the prefix.
    pub(super) opening_tokens: f64,
    /// The spread of openings and additions, as the deviation of their logarithm.
    pub(super) spread: f64,
    /// The mean number of a conversation's requests.
    pub(super) turns: f64,
    /// What each later prompt has after the last reply.
    pub(super) added_tokens: f64,
    pub(super) reply_tokens: f64,
    pub(super) pause_seconds: f64,
}

impl Shape {
    /// No request is longer than `context_max`. Requests without later turns arrive at random times.
    pub(super) fn generate(
        &self,
        requests: usize,
        context_max: u32,
        random: &mut SmallRng,
    ) -> Trace {
        let usual_prompt =
            self.prefix_tokens + self.opening_tokens + self.turns * self.added_tokens;
        let block_tokens = if usual_prompt < 8_000.0 { 64 } else { 256 };
        let half = f64::from(context_max) / 2.0;

        let mut builder = TraceBuilder::new(block_tokens);
        let (mut conversation, mut count) = (0, 0);
        while count < requests {
            conversation += 1;
            let prefix = (self.prefixes + 1.0).powf(random.random()) as u64;
            let prefix_tokens = self.prefix_tokens.min(half / 2.0);
            let prefix_blocks = prefix_tokens as u64 / u64::from(block_tokens);
            let content = |block: u64| match block < prefix_blocks {
                true => hash_of(("prefix", prefix)),
                false => conversation,
            };

            let opening = log_normal(self.opening_tokens, self.spread, random);
            let mut prompt = (prefix_tokens + opening).min(half);
            loop {
                let reply = log_normal(self.reply_tokens, SPREAD, random).min(half / 2.0);
                if prompt + reply > f64::from(context_max) {
                    break;
                }

                let request = Request {
                    seconds: log_normal(self.pause_seconds, SPREAD, random),
                    prompt_tokens: prompt as u32,
                    reply_tokens: reply as u32,
                    conversation,
                    ..Request::default()
                };
                builder.add(request, (0..).map(content));
                count += 1;

                if random.random_bool(1.0 / self.turns) {
                    break;
                }
                prompt += reply + log_normal(self.added_tokens, self.spread, random);
            }
        }

        builder.finish(match self.turns > 1.0 {
            true => Timing::Sessions,
            false => Timing::Poisson,
        })
    }
}

fn log_normal(median: f64, spread: f64, random: &mut SmallRng) -> f64 {
    let radius = (-2.0 * (1.0 - random.random::<f64>()).ln()).sqrt();
    let normal = radius * (TAU * random.random::<f64>()).cos();
    median * (spread * normal).exp()
}

/// The load for one engine: the share `busy` of what it could serve if every repeated token were cached.
/// Users of sessions are fewer if their contexts would fill more than the share `filled` of its cache.
pub(super) fn load_of_engine(trace: &Trace, engine: &EngineConfig, busy: f64, filled: f64) -> f64 {
    let speed = &engine.calibration;
    let kv_tokens = engine.kv_tokens as f64;
    let mean = |of: &dyn Fn(&Request) -> f64| {
        trace.requests.iter().map(of).sum::<f64>() / trace.requests.len() as f64
    };
    let context = |it: &Request| f64::from(it.prompt_tokens) + f64::from(it.reply_tokens) / 2.0;

    // An engine's time for a request: its own work, and its share of the steps of a full batch.
    let prefill = mean(&|it| prefill_seconds(speed, it.repeated_tokens, it.prompt_tokens));
    let decode = mean(&|it| {
        f64::from(it.reply_tokens) * (speed.decode + speed.decode_context * context(it))
    });
    let reply_tokens = mean(&|it| f64::from(it.reply_tokens));
    let running_tokens = mean(&|it| f64::from(it.reply_tokens) * context(it)) / reply_tokens;
    let batch = (USABLE_KV * kv_tokens / running_tokens).min(engine.max_num_seqs as f64);
    let steps = reply_tokens * speed.step;
    let rate = busy / (prefill + decode + steps / batch);
    if trace.timing != Timing::Sessions {
        return rate;
    }

    // By Little's law.
    let answer = (prefill + steps) / (1.0 - rate * (prefill + decode));
    let users = rate * (answer + mean(&|it| it.seconds));
    users.min(filled * kv_tokens / (mean(&context) - shared_tokens(trace)))
}

/// The mean length of the prefix that a conversation shares with those that begin shortly before it.
fn shared_tokens(trace: &Trace) -> f64 {
    const NEIGHBOURS: usize = 32;

    let firsts: Vec<_> = trace
        .requests
        .iter()
        .filter(|it| !it.is_later_turn)
        .collect();
    let mut shared_blocks = 0;
    for neighbours in firsts.chunks(NEIGHBOURS) {
        let mut seen = HashSet::new();
        let blocks = neighbours.iter().flat_map(|request| &request.blocks);
        shared_blocks += blocks.filter(|block| !seen.insert(**block)).count();
    }
    shared_blocks as f64 * f64::from(trace.block_tokens) / firsts.len() as f64
}
