//! The traffic that makes healthy engines look broken.

use std::net::SocketAddr;
use std::ops::Range;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use rand::RngExt;
use rand::rngs::SmallRng;
use serde_json::json;
use simulator::MULTIMODAL_DELAY_HEADER;
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::gateway::command::world::{CHAT, HOST, MODEL, text};
use crate::gateway::{Client, post, with_header};

/// An engine computes about a thousand tokens a second. Only long prompts go to the prefill engine.
const SHORT_TOKENS: Range<usize> = 50..500;
const MEASURED_TOKENS: Range<usize> = 500..700;
const MEDIUM_TOKENS: Range<usize> = 1_500..3_000;
const LONG_TOKENS: Range<usize> = 10_000..18_000;
pub(super) const PREFILL_THRESHOLD: usize = 4_000;

const REPLY_TOKENS: Range<usize> = 4..24;
const BURST_REQUESTS: usize = 36;
const MULTIMODAL_DELAY_MAX: Duration = Duration::from_secs(30);

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum TrafficPattern {
    /// Prompts at once, which queue for tens of seconds.
    Burst,
    /// A few prompts show how fast the engines are without a queue. Then come only multimodal requests,
    /// so that the engines' metrics show no work.
    Multimodal,
    Long,
    /// Short prompts, among them one long prompt and some multimodal ones.
    Mixed,
}

#[derive(Default)]
pub(super) struct TrafficTotals {
    pub(super) rounds: usize,
    pub(super) requests: usize,
    pub(super) failures: Vec<String>,
    pub(super) slowest: Duration,
}

#[derive(Debug)]
struct PlannedChat {
    /// From the beginning of the phase.
    sent_after: Duration,
    prompt_tokens: usize,
    reply_tokens: usize,
    is_streamed: bool,
    /// How long the engine prepares its picture, if it has one.
    multimodal_delay: Option<Duration>,
    seed: u64,
}

impl TrafficPattern {
    pub(super) const ALL: [Self; 4] = [Self::Burst, Self::Multimodal, Self::Long, Self::Mixed];

    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Burst => "burst",
            Self::Multimodal => "media",
            Self::Long => "long prompts",
            Self::Mixed => "mixed",
        }
    }

    /// Sends each request to one of the gateways, and returns when all have ended.
    pub(super) async fn send(
        self,
        gateways: [SocketAddr; 2],
        random: &mut SmallRng,
        tally: &mut TrafficTotals,
    ) {
        let mut sending = JoinSet::new();
        for chat in self.chats(random) {
            let gateway = gateways[random.random_range(0..gateways.len())];
            sending.spawn(async move {
                sleep(chat.sent_after).await;
                let began = Instant::now();
                let result = chat.send(gateway).await;
                let failure = result.err().map(|error| format!("{chat:?}: {error:#}"));
                (began.elapsed(), failure)
            });
        }

        tally.rounds += 1;
        for (took, failure) in sending.join_all().await {
            tally.requests += 1;
            tally.slowest = tally.slowest.max(took);
            tally.failures.extend(failure);
        }
    }

    fn chats(self, random: &mut SmallRng) -> Vec<PlannedChat> {
        let mut chats = Vec::new();
        match self {
            Self::Burst => {
                chats.extend(
                    (0..BURST_REQUESTS).map(|_| PlannedChat::new(MEDIUM_TOKENS, 1, random)),
                );
            }
            Self::Multimodal => {
                let count = random.random_range(6..=16);
                chats.extend((0..count).map(|_| PlannedChat::multimodal(2, random)));
                for chat in &mut chats {
                    chat.sent_after += Duration::from_secs(6);
                }
                chats[0].multimodal_delay = Some(MULTIMODAL_DELAY_MAX);

                chats.extend((0..6).map(|number| PlannedChat {
                    sent_after: Duration::from_millis(600) * number,
                    is_streamed: true,
                    ..PlannedChat::new(MEASURED_TOKENS, 1, random)
                }));
            }
            Self::Long => chats.extend((0..2).map(|_| PlannedChat::new(LONG_TOKENS, 2, random))),
            Self::Mixed => {
                chats.push(PlannedChat::new(LONG_TOKENS, 5, random));
                chats.extend((0..3).map(|_| PlannedChat::multimodal(5, random)));
                chats.extend((0..12).map(|_| PlannedChat::new(SHORT_TOKENS, 25, random)));
            }
        }
        chats
    }
}

impl PlannedChat {
    fn new(prompt_tokens: Range<usize>, within_seconds: u64, random: &mut SmallRng) -> Self {
        Self {
            sent_after: Duration::from_millis(random.random_range(0..within_seconds * 1_000)),
            prompt_tokens: random.random_range(prompt_tokens),
            reply_tokens: random.random_range(REPLY_TOKENS),
            is_streamed: random.random(),
            multimodal_delay: None,
            seed: random.random(),
        }
    }

    fn multimodal(within_seconds: u64, random: &mut SmallRng) -> Self {
        Self {
            multimodal_delay: Some(MULTIMODAL_DELAY_MAX.mul_f64(random.random_range(0.5..1.0))),
            ..Self::new(SHORT_TOKENS, within_seconds, random)
        }
    }

    async fn send(&self, gateway: SocketAddr) -> Result<()> {
        let words = text(self.prompt_tokens, self.seed);
        let content = if self.multimodal_delay.is_some() {
            let url = format!("data:image/png;base64,{:016x}", self.seed);
            json!([{"type": "image_url", "image_url": {"url": url}}, {"type": "text", "text": words}])
        } else {
            json!(words)
        };
        let body = json!({
            "model": MODEL, "messages": [{"role": "user", "content": content}],
            "max_tokens": self.reply_tokens, "ignore_eos": true, "stream": self.is_streamed,
        });

        let mut request = post(HOST, CHAT, &body);
        if let Some(delay) = self.multimodal_delay {
            request = with_header(
                request,
                MULTIMODAL_DELAY_HEADER,
                &delay.as_millis().to_string(),
            );
        }
        let answer = Client::once(gateway, request).await?;
        ensure!(answer.status == 200, "{}: {}", answer.status, answer.text());

        // Each token of a simulated engine is a word.
        let words = answer.words().split_whitespace().count();
        ensure!(words == self.reply_tokens, "the reply has {words} tokens");
        Ok(())
    }
}
