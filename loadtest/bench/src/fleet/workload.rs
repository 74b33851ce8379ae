//! The simulated users, their prompts and their arrival times.
//!
//! As the published load generator does it: every stage sends `rate x seconds`
//! requests and ends when the last of them has ended; each stage goes through the
//! users from the first one on, in one shuffled order. Arrivals are Poisson by the
//! second: a count is drawn for each second, then the moments within it.

use std::str::FromStr;
use std::time::Duration;

use rand::rngs::SmallRng;
use rand::seq::SliceRandom as _;
use rand::{Rng as _, SeedableRng as _};

/// Token ids are below this: Qwen3's text tokens.
const VOCABULARY: u64 = 151_643;

/// A period with a constant request rate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Stage {
    /// Requests per second.
    pub rate: u32,
    pub seconds: u32,
}

impl FromStr for Stage {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let number = |part: &str| {
            let number = part.parse().ok();
            number.filter(|number| (1..=1_000_000).contains(number))
        };
        let parts = text.split_once('x');
        let stage =
            parts.and_then(|(rate, seconds)| Some(Self::new(number(rate)?, number(seconds)?)));
        stage.ok_or_else(|| "give RATExSECONDS, both from 1 to 1000000: 20x38, say".to_owned())
    }
}

impl Stage {
    pub fn new(rate: u32, seconds: u32) -> Self {
        Self { rate, seconds }
    }

    pub fn requests(self) -> usize {
        self.rate as usize * self.seconds as usize
    }
}

/// The longest reply, as a multiple of the mean.
const LONGEST_REPLY: u32 = 6;

/// The load: conversations, each of one or more requests.
#[derive(Debug, Clone, PartialEq)]
pub struct Workload {
    /// Each customer has a context of its own.
    pub customers: u32,
    /// Users per customer, each with a question of their own.
    pub users: u32,
    /// Tokens of a customer's context.
    pub context_tokens: u32,
    /// Tokens of a question.
    pub question_tokens: u32,
    /// Every question is new; else it is the same whenever its user asks.
    pub new_questions: bool,
    /// Share of the conversations, 0 to 1, whose context is one that all customers have.
    pub shared: f64,
    /// Requests of a conversation. Each repeats the ones before it and their replies.
    pub turns: u32,
    /// From the end of a reply to the next request of its conversation.
    pub think: Duration,
    /// Each customer's requests name one of this many adapters; 0: none.
    pub adapters: u32,
    /// The mean length of a reply.
    pub reply_tokens: u32,
    /// Replies are of all lengths, most of them short; else all are equally long.
    pub mixed_replies: bool,
    /// Not measured: brings every prompt into the caches.
    pub warm_up: Stage,
    /// Measured.
    pub stages: Vec<Stage>,
    pub pause: Duration,
    /// Each request waits for the end of the previous one and for `think`, and rates are ignored.
    /// This makes predictions comparable with caches.
    pub one_by_one: bool,
}

impl Workload {
    /// The published benchmark.
    pub fn published() -> Self {
        const STAGES: [(u32, u32); 16] = [
            (3, 20),
            (10, 20),
            (15, 20),
            (20, 38),
            (22, 34),
            (25, 30),
            (30, 25),
            (35, 21),
            (40, 38),
            (43, 36),
            (46, 33),
            (49, 30),
            (52, 29),
            (55, 27),
            (57, 26),
            (60, 25),
        ];
        Self {
            customers: 150,
            users: 5,
            context_tokens: 6_000,
            question_tokens: 1_200,
            new_questions: false,
            shared: 0.0,
            turns: 1,
            think: Duration::from_secs(1),
            adapters: 0,
            reply_tokens: 1_000,
            mixed_replies: false,
            warm_up: Stage::new(15, 50),
            stages: STAGES
                .map(|(rate, seconds)| Stage { rate, seconds })
                .to_vec(),
            pause: Duration::from_secs(2),
            one_by_one: false,
        }
    }

    /// Tokens of the longest prompt and its reply.
    pub(crate) fn longest(&self) -> u32 {
        let reply = match self.mixed_replies {
            true => self.reply_tokens * LONGEST_REPLY,
            false => self.reply_tokens,
        };
        self.context_tokens + self.turns * (self.question_tokens + reply)
    }

    /// The order in which users ask.
    pub(crate) fn order(&self, seed: u64) -> Vec<u32> {
        let mut order: Vec<u32> = (0..self.customers * self.users).collect();
        order.shuffle(&mut SmallRng::seed_from_u64(seed));
        order
    }

    /// Equal for requests that open with the same question.
    pub(crate) fn conversation(&self, user: u32, request: u64) -> u64 {
        match self.new_questions {
            true => request / u64::from(self.turns),
            false => u64::from(user),
        }
    }

    /// What a user asks in the request of this number. The requests of a conversation have
    /// consecutive numbers.
    pub(crate) fn prompt(&self, user: u32, request: u64) -> Vec<u32> {
        /// Texts that no customer and no user has.
        const SHARED: u64 = 1 << 27;
        const NEW: u64 = 1 << 28;
        let first = request - request % u64::from(self.turns);
        let context = if uniform(first | 1 << 63) < self.shared {
            SHARED
        } else {
            u64::from(user / self.users)
        };
        let question = |request| match self.new_questions {
            true => NEW + request,
            false => u64::from(self.customers) + u64::from(user),
        };
        let mut prompt: Vec<u32> = text(context, self.context_tokens).collect();
        for before in first..request {
            prompt.extend(text(question(before), self.question_tokens));
            prompt.extend(self.reply(before));
        }
        prompt.extend(text(question(request), self.question_tokens));
        prompt
    }

    /// What is generated for the request of this number: like no other reply.
    pub(crate) fn reply(&self, request: u64) -> Vec<u32> {
        let tokens = match self.mixed_replies {
            true => self.reply_length(uniform(request | 1 << 61)),
            false => self.reply_tokens,
        };
        let number = (1 << 62) | request << 20;
        (0..u64::from(tokens))
            .map(|at| token(number + at))
            .collect()
    }

    /// Exponentially distributed, for `drawn` from 0 to 1.
    fn reply_length(&self, drawn: f64) -> u32 {
        let length = -(1.0 - drawn).ln() * f64::from(self.reply_tokens);
        (length.ceil() as u32).clamp(1, self.reply_tokens * LONGEST_REPLY)
    }
}

/// Adapters count from 1.
pub(crate) fn adapter_name(id: u32) -> String {
    format!("adapter-{id}")
}

fn text(number: u64, tokens: u32) -> impl Iterator<Item = u32> {
    (0..u64::from(tokens)).map(move |at| token(number << 32 | at))
}

/// A pseudo-random value from 0 to below 1 that depends only on `number`.
fn uniform(number: u64) -> f64 {
    f64::from(token(number)) / VOCABULARY as f64
}

/// The arrival times of a stage's requests, since its start.
pub(crate) fn arrivals(stage: Stage, random: &mut SmallRng) -> Vec<Duration> {
    let wanted = stage.requests();
    let mut times = Vec::with_capacity(wanted);
    let mut second = 0.0;
    while times.len() < wanted {
        let count = poisson(f64::from(stage.rate), random);
        let gaps: Vec<f64> = (0..count).map(|_| exponential(random)).collect();
        let all: f64 = gaps.iter().sum();
        let mut at = 0.0;
        for gap in gaps.into_iter().take(wanted - times.len()) {
            at += gap / all;
            times.push(Duration::from_secs_f64(second + at));
        }
        second += 1.0;
    }
    times
}

/// Counts events of rate 1 within `mean`.
fn poisson(mean: f64, random: &mut SmallRng) -> usize {
    let mut count = 0;
    let mut passed = exponential(random);
    while passed < mean {
        count += 1;
        passed += exponential(random);
    }
    count
}

fn exponential(random: &mut SmallRng) -> f64 {
    -(1.0 - random.random::<f64>()).ln()
}

/// The finaliser of splitmix64, brought into the vocabulary.
fn token(number: u64) -> u32 {
    let mut z = number.wrapping_add(0x9e37_79b9_7f4a_7c15);
    z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    let token = (z ^ (z >> 31)) % VOCABULARY;
    u32::try_from(token).expect("below the vocabulary's size")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stage_sends_its_requests_at_about_its_rate() {
        let stage = Stage {
            rate: 40,
            seconds: 100,
        };
        let times = arrivals(stage, &mut SmallRng::seed_from_u64(1));
        assert_eq!(times.len(), 4_000);
        assert!(times.is_sorted());
        let last = times[3_999].as_secs_f64();
        assert!((95.0..105.0).contains(&last), "{last}");
    }

    #[test]
    fn prompts_share_what_their_customer_has() {
        let workload = Workload::published();
        let [a, b, c] = [0, 4, 5].map(|user| workload.prompt(user, 0));
        assert_eq!(a.len(), 7_200);
        assert_eq!(a[..6_000], b[..6_000]);
        assert_ne!(a[6_000..6_064], b[6_000..6_064]);
        assert_ne!(a[..64], c[..64]);
        assert_ne!(workload.reply(1)[..64], workload.reply(2)[..64]);
    }

    #[test]
    fn contexts_can_be_shared_and_questions_new() {
        let workload = Workload {
            new_questions: true,
            shared: 1.0,
            ..Workload::published()
        };
        let [a, b] = [(0, 1), (5, 2)].map(|(user, request)| workload.prompt(user, request));
        assert_eq!(a[..6_000], b[..6_000]);
        assert_ne!(a[6_000..6_064], b[6_000..6_064]);
        assert_ne!(workload.prompt(0, 3)[6_000..6_064], a[6_000..6_064]);
    }

    #[test]
    fn a_conversation_repeats_what_was_said() {
        let workload = Workload {
            new_questions: true,
            turns: 3,
            mixed_replies: true,
            ..Workload::published()
        };
        let [first, second, other] = [3, 4, 6].map(|request| workload.prompt(0, request));
        assert_eq!(first.len(), 7_200);
        let said = [first, workload.reply(3)].concat();
        assert_eq!(second[..said.len()], said);
        assert_eq!(second.len(), said.len() + 1_200);
        assert_ne!(other[6_000..6_064], second[6_000..6_064]);
    }

    #[test]
    fn mixed_replies_have_the_mean_that_was_asked_for() {
        let workload = Workload {
            mixed_replies: true,
            ..Workload::published()
        };
        let lengths = (0..4_000).map(|request| workload.reply(request).len());
        let (least, most) = (lengths.clone().min(), lengths.clone().max());
        assert!(least < Some(10) && most > Some(4_000), "{least:?} {most:?}");
        let mean = lengths.sum::<usize>() / 4_000;
        assert!((950..1_050).contains(&mean), "{mean}");
    }

    #[test]
    fn stages_are_read_and_refused() {
        let stage = Stage {
            rate: 20,
            seconds: 38,
        };
        assert_eq!("20x38".parse(), Ok(stage));
        for text in ["", "20", "0x3", "3x0", "x", "1x2x3", "-1x2"] {
            assert!(text.parse::<Stage>().is_err(), "{text}");
        }
    }
}
