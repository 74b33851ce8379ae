//! Seeded traffic of a given shape, and the load at which it keeps a fleet busy.

use std::collections::HashSet;
use std::f64::consts::TAU;

use rand::RngExt as _;
use rand::rngs::SmallRng;
use simulator::engine::EngineConfig;

use super::trace::{ArrivalTiming, Request, Trace, TraceBuilder, hash_of};
use crate::fleet::engines::engine::prefill_seconds;

/// The share of a KV cache that running requests can use without being preempted.
const USABLE_KV: f64 = 0.9;

/// The share of a reasoning model's reply that is reasoning.
const REASONING_SHARE: f64 = 0.7;

/// Conversations that begin with one of some shared prefixes, and grow with each turn. Lengths are medians,
/// in tokens.
#[derive(Debug, Clone, Copy)]
pub(crate) struct TrafficShape {
    /// The prefix of rank `r` is chosen about `1 / r` times as often as the first.
    pub(crate) prefixes: f64,
    pub(crate) prefix_tokens: f64,
    /// What a conversation's first prompt has after the prefix.
    pub(crate) opening_tokens: f64,
    /// The spread of openings, additions and passing tokens, as the deviation of their logarithm.
    pub(crate) spread: f64,
    /// The mean number of a conversation's requests.
    pub(crate) turns: f64,
    /// What each later prompt has after the last reply.
    pub(crate) added_tokens: f64,
    pub(crate) reply_tokens: f64,
    pub(crate) pause_seconds: f64,
    pub(crate) details: TrafficShapeOptions,
}

/// What only some kinds of traffic change.
#[derive(Debug, Clone, Copy)]
pub(crate) struct TrafficShapeOptions {
    /// These two are deviations of the logarithm.
    pub(crate) reply_spread: f64,
    pub(crate) pause_spread: f64,
    /// Seconds that are added to each pause.
    pub(crate) pause_min: f64,
    /// The median length of what ends each prompt and is left out of the next, such as retrieved passages.
    pub(crate) passing_tokens: Option<f64>,
    /// Without it, each prompt has only the prefix, the opening and its own passing tokens.
    pub(crate) has_history: bool,
    /// The share of the conversations that take one further prefix instead of their own.
    pub(crate) common_share: f64,
    /// Each prefix belongs to one of so many LoRA adapters, at most 64; 0: there are none.
    pub(crate) adapters: u8,
    /// The mean number of an agent's requests for one message of its user. With each such message, the
    /// chat template drops the reasoning of the earlier replies, which the client still sends.
    pub(crate) task_turns: Option<f64>,
    /// By default 64, and 256 for long prompts, which then take less time to simulate.
    pub(crate) block_tokens: Option<u32>,
}

impl TrafficShapeOptions {
    pub(crate) const USUAL: Self = Self {
        reply_spread: 0.8,
        pause_spread: 0.8,
        pause_min: 0.0,
        passing_tokens: None,
        has_history: true,
        common_share: 0.0,
        adapters: 0,
        task_turns: None,
        block_tokens: None,
    };
}

/// One conversation as it grows. Lengths are in tokens.
struct Conversation {
    number: u64,
    prefix: u64,
    prefix_blocks: u64,
    block_tokens: u32,
    /// Without the passing tokens.
    prompt: f64,
    /// The prompt up to the user's last message, and the reasoning after it.
    task_start: f64,
    task_reasoning: f64,
    /// The reasoning that the template has dropped, and the blocks at which it did.
    dropped: f64,
    rewritten_from: Vec<u64>,
}

impl TrafficShape {
    /// No request is longer than `context_max`. Requests without later turns arrive at random times.
    pub(crate) fn generate(
        &self,
        requests: usize,
        context_max: u32,
        random: &mut SmallRng,
    ) -> Trace {
        let details = &self.details;
        let mut builder = TraceBuilder::new(self.block_tokens());
        let half = f64::from(context_max) / 2.0;

        let mut count = 0;
        for number in 1.. {
            if count >= requests {
                break;
            }

            let mut conversation = self.begin(number, half, random);
            loop {
                let reply = log_normal(self.reply_tokens, details.reply_spread, random);
                let reply = reply.min(half / 2.0);
                let passing = details
                    .passing_tokens
                    .map_or(0.0, |median| log_normal(median, self.spread, random));
                if conversation.prompt + passing + reply > f64::from(context_max) {
                    break;
                }

                let pause = log_normal(self.pause_seconds, details.pause_spread, random);
                let request = Request {
                    seconds: details.pause_min + pause,
                    prompt_tokens: (conversation.prompt + passing) as u32,
                    reply_tokens: reply as u32,
                    conversation: number,
                    adapter: (conversation.prefix as u8).checked_rem(details.adapters),
                    ..Request::default()
                };
                let lasting_blocks =
                    0..conversation.prompt as u64 / u64::from(conversation.block_tokens);
                builder.add(
                    request,
                    lasting_blocks.map(|block| conversation.tokens_at(block)),
                );
                if conversation.dropped > 0.0 {
                    let tokens = (conversation.prompt + conversation.dropped) as u32;
                    builder.set_text(tokens, (0..).map(|block| conversation.text_at(block)));
                }
                count += 1;

                if random.random_bool(1.0 / self.turns) {
                    break;
                }
                if !details.has_history {
                    continue;
                }
                conversation.prompt += reply + log_normal(self.added_tokens, self.spread, random);

                if let Some(turns) = details.task_turns {
                    conversation.task_reasoning += REASONING_SHARE * reply;
                    if random.random_bool(1.0 / turns) {
                        conversation.drop_reasoning();
                    }
                }
            }
        }

        builder.finish(match self.turns > 1.0 {
            true => ArrivalTiming::Sessions,
            false => ArrivalTiming::Poisson,
        })
    }

    fn block_tokens(&self) -> u32 {
        let usual_prompt =
            self.prefix_tokens + self.opening_tokens + self.turns * self.added_tokens;
        let by_length = if usual_prompt < 8_000.0 { 64 } else { 256 };
        self.details.block_tokens.unwrap_or(by_length)
    }

    fn begin(&self, number: u64, prompt_max: f64, random: &mut SmallRng) -> Conversation {
        let common_share = self.details.common_share;
        let is_common = common_share > 0.0 && random.random_bool(common_share);
        let prefix = (self.prefixes + 1.0).powf(random.random()) as u64;

        let prefix_tokens = self.prefix_tokens.min(prompt_max / 2.0);
        let opening = log_normal(self.opening_tokens, self.spread, random);
        let prompt = (prefix_tokens + opening).min(prompt_max);

        Conversation {
            number,
            prefix: if is_common { 0 } else { prefix },
            prefix_blocks: prefix_tokens as u64 / u64::from(self.block_tokens()),
            block_tokens: self.block_tokens(),
            prompt,
            task_start: prompt,
            task_reasoning: 0.0,
            dropped: 0.0,
            rewritten_from: Vec::new(),
        }
    }
}

impl Conversation {
    /// The content of a block of what the client sends, which only grows.
    fn text_at(&self, block: u64) -> u64 {
        if block < self.prefix_blocks {
            hash_of(("prefix", self.prefix))
        } else {
            self.number
        }
    }

    /// The content of a block of the prompt.
    fn tokens_at(&self, block: u64) -> u64 {
        match self.rewritten_from.partition_point(|from| *from <= block) {
            0 => self.text_at(block),
            rewrites => hash_of((self.number, rewrites)),
        }
    }

    /// The user has written again.
    fn drop_reasoning(&mut self) {
        let first_reply = self.task_start as u64 / u64::from(self.block_tokens);
        self.rewritten_from.push(first_reply);

        self.prompt -= self.task_reasoning;
        self.dropped += std::mem::take(&mut self.task_reasoning);
        self.task_start = self.prompt;
    }
}

pub(crate) fn log_normal(median: f64, spread: f64, random: &mut SmallRng) -> f64 {
    let radius = (-2.0 * (1.0 - random.random::<f64>()).ln()).sqrt();
    let normal = radius * (TAU * random.random::<f64>()).cos();
    median * (spread * normal).exp()
}

/// The load for one engine: the share `busy` of what it could serve if every repeated token were cached.
/// Users of sessions are fewer if their contexts would fill more than the share `filled` of its cache.
pub(crate) fn load_of_engine(trace: &Trace, engine: &EngineConfig, busy: f64, filled: f64) -> f64 {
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
    if trace.timing != ArrivalTiming::Sessions {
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
