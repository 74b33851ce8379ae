//! Simulated engines with full caches, which send vLLM's messages for a prefill step.

use std::ops::Range;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use bytes::Bytes;
use loadtest_engines::sim::engine::CacheEvent;
use loadtest_engines::{Feed, Prompt, payload, stamp, unix_time};

pub(crate) const MODEL: &str = "bench";

/// Blocks of a prompt. A message stores one prompt as one event; once the cache is full,
/// it also removes the oldest prompt, with an event per block.
pub(crate) const PROMPT_BLOCKS: usize = 64;

/// Groups of engines that run the same prompts.
const GROUPS: usize = 8;

/// How often a paced sender sends what has become due.
const TICK: Duration = Duration::from_millis(1);

/// Engines that are connected to one subscriber.
pub(crate) struct Fleet {
    /// Prompts that one engine's cache holds.
    prompts_held: usize,
    /// By group, then by prompt. Empty if no prompt ever repeats.
    messages: Vec<Vec<PromptMessages>>,
    engines: Vec<Connected>,
    /// The engine that sends next.
    next: usize,
}

struct Connected {
    feed: Feed,
    /// The timestamp of the last message, in microseconds.
    timestamp_us: u64,
}

/// The two messages that store one prompt.
struct PromptMessages {
    /// While the cache has room.
    filling: Vec<u8>,
    /// With the removal of the oldest prompt.
    full: Vec<u8>,
}

impl Fleet {
    /// Engines that repeat their prompts. The messages are built beforehand, so that sending is
    /// cheap.
    pub(crate) async fn connect(
        subscriber: &str,
        engines: usize,
        prompts_held: usize,
    ) -> Result<Self> {
        Self::numbered(subscriber, 0..engines, prompts_held).await
    }

    /// The same beside another fleet, which has the other numbers.
    pub(crate) async fn numbered(
        subscriber: &str,
        engines: Range<usize>,
        prompts_held: usize,
    ) -> Result<Self> {
        let messages = (0..GROUPS.min(engines.len())).map(|group| messages(group, prompts_held));
        let messages = messages.collect::<Result<_>>().context("make messages")?;
        let fleet = Self::with_new_prompts(subscriber, engines, prompts_held).await?;
        Ok(Self { messages, ..fleet })
    }

    /// Engines whose every prompt is new, so that whatever is kept of a removed block adds up.
    pub(crate) async fn with_new_prompts(
        subscriber: &str,
        engines: Range<usize>,
        prompts_held: usize,
    ) -> Result<Self> {
        let mut connected = Vec::new();
        for number in engines {
            connected.push(Connected {
                feed: Feed::connect(subscriber, number, MODEL).await?,
                timestamp_us: 0,
            });
        }
        Ok(Self {
            prompts_held,
            messages: Vec::new(),
            engines: connected,
            next: 0,
        })
    }

    /// The memberships of the index once all caches are full.
    pub(crate) fn memberships(&self) -> u64 {
        (self.engines.len() * self.prompts_held * PROMPT_BLOCKS) as u64
    }

    /// Sends as fast as the subscriber accepts, while `more` holds of the number of block events
    /// sent. Returns that number.
    pub(crate) async fn send_while(&mut self, more: impl Fn(u64) -> bool) -> Result<u64> {
        let mut sent = 0;
        while more(sent) {
            sent += self.send_next(|_, _| {}).await?;
        }
        Ok(sent)
    }

    /// Sends `rate` block events per second for `time`. `on_send` gets the engine's number and the
    /// timestamp in microseconds before each message.
    pub(crate) async fn send_paced(
        &mut self,
        rate: f64,
        time: Duration,
        mut on_send: impl FnMut(usize, u64),
    ) -> Result<u64> {
        let (started, mut sent) = (Instant::now(), 0_u64);
        let mut ticks = tokio::time::interval(TICK);
        ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Skip);
        while started.elapsed() < time {
            ticks.tick().await;
            let due = rate * started.elapsed().as_secs_f64();
            // Back-pressure may keep `sent` below `due` for ever.
            while (sent as f64) < due && started.elapsed() < time {
                sent += self.send_next(&mut on_send).await?;
            }
        }
        Ok(sent)
    }

    /// Sends a payload of the caller's as the engine's next message.
    pub(crate) async fn publish(&mut self, engine: usize, payload: Bytes) -> Result<()> {
        self.engines[engine].feed.publish(payload).await
    }

    /// Each engine's address, next sequence and last timestamp.
    pub(crate) fn positions(&self) -> impl Iterator<Item = (&str, u64, u64)> {
        let engines = self.engines.iter();
        engines.map(|engine| {
            let feed = &engine.feed;
            (feed.address.as_str(), feed.sequence, engine.timestamp_us)
        })
    }

    async fn send_next(&mut self, on_send: impl FnOnce(usize, u64)) -> Result<u64> {
        let number = self.next;
        self.next = (number + 1) % self.engines.len();
        let step = usize::try_from(self.engines[number].feed.sequence)?;
        let mut payload = self.payload(number, step)?;
        let events = PROMPT_BLOCKS * if step < self.prompts_held { 1 } else { 2 };
        let engine = &mut self.engines[number];
        // An engine's timestamps are unique.
        engine.timestamp_us = now_micros().max(engine.timestamp_us + 1);
        stamp(&mut payload, engine.timestamp_us as f64 / 1e6);
        on_send(number, engine.timestamp_us);
        engine.feed.publish(payload.into()).await?;
        Ok(events as u64)
    }

    /// The engine's message of this step, without a time.
    fn payload(&self, engine: usize, step: usize) -> Result<Vec<u8>> {
        let oldest = step.checked_sub(self.prompts_held);
        if self.messages.is_empty() {
            let number = |step| step * self.engines.len() + engine;
            return prefill(number(step), oldest.map(number));
        }
        let group = &self.messages[engine % self.messages.len()];
        // Engines of a group run the same prompts at different times.
        let offset = engine / GROUPS * group.len() / self.engines.len().div_ceil(GROUPS);
        let made = &group[(step + offset) % group.len()];
        Ok(oldest.map_or(&made.filling, |_| &made.full).clone())
    }
}

/// Messages for twice as many prompts as a cache holds. A prompt has then been removed before it
/// repeats, so the messages can be cycled for ever.
fn messages(group: usize, prompts_held: usize) -> Result<Vec<PromptMessages>> {
    let count = 2 * prompts_held;
    let prompt = |number: usize| group * count + number % count;
    let messages = (0..count).map(|number| {
        let (new, oldest) = (prompt(number), prompt(number + count - prompts_held));
        Ok(PromptMessages {
            filling: prefill(new, None)?,
            full: prefill(new, Some(oldest))?,
        })
    });
    messages.collect()
}

/// The message that removes the prompt numbered `oldest` and stores the one numbered `new`.
fn prefill(new: usize, oldest: Option<usize>) -> Result<Vec<u8>> {
    let prompt = |number| Prompt::unique(number as u32, PROMPT_BLOCKS as u32);
    let new = prompt(new);
    let stored = new.stored(&new.hashes(), 0..PROMPT_BLOCKS);
    // Engines free a prompt's last block first.
    let removed = oldest.map(|oldest| prompt(oldest).hashes());
    let removed = removed.into_iter().flatten().rev();
    let removed = removed.map(|hash| CacheEvent::Removed(hash.into()));
    payload(0.0, &removed.chain([stored]).collect::<Vec<_>>())
}

/// This machine's clock, in microseconds since the Unix epoch.
pub(crate) fn now_micros() -> u64 {
    unix_time().as_micros() as u64
}
