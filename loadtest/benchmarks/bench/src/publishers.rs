//! Simulated engines with full caches, which send vLLM's messages for prefill and decode steps.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use bytes::Bytes;
use loadtest_engines::{Engine, Feed, FeedConnection, Prompt, payload, stamp};
use simulator::engine::CacheEvent;
use simulator::unix_time;

use crate::prompt_templates::PromptEventTemplates;

pub(crate) const MODEL: &str = "bench";

/// Blocks of a prompt with its reply. A message stores its blocks as one event. Once the cache is
/// full, it also removes as many blocks of the oldest prompt, with an event per block.
pub(crate) const PROMPT_BLOCKS: usize = 64;

/// Blocks that a decode message stores.
const DECODE_BLOCKS: usize = 2;

/// Groups of engines that run the same prompts.
const GROUPS: usize = 8;

/// How often a paced sender sends what has become due.
const TICK: Duration = Duration::from_millis(1);

/// The mix of large and small messages.
#[derive(Debug, Clone, Copy, clap::Args)]
pub(crate) struct MessageMix {
    /// Decode messages after each prefill message. Each stores two of the prompt's 64 blocks, and
    /// removes two.
    #[arg(long, default_value_t = MessageMix::DEFAULT.decode_messages,
          value_parser = clap::value_parser!(u8).range(..32))]
    pub(crate) decode_messages: u8,
}

impl MessageMix {
    pub(crate) const DEFAULT: Self = Self { decode_messages: 6 };
    pub(crate) const PREFILL_ONLY: Self = Self { decode_messages: 0 };

    /// The blocks of a prompt that each of its messages stores.
    fn parts(self) -> impl Iterator<Item = Range<usize>> {
        let prefilled = PROMPT_BLOCKS - usize::from(self.decode_messages) * DECODE_BLOCKS;
        let starts = (prefilled..PROMPT_BLOCKS).step_by(DECODE_BLOCKS);
        std::iter::once(0..prefilled).chain(starts.map(|start| start..start + DECODE_BLOCKS))
    }
}

/// Engines that are connected to one subscriber.
pub(crate) struct PublisherFleet {
    /// Prompts that one engine's cache holds.
    prompts_held: usize,
    /// Applies once a cache is full. Whole prompts fill it sooner.
    mix: MessageMix,
    prompts: PromptEventSource,
    engines: Vec<ConnectedPublisher>,
    /// Consecutive engines share one.
    connections: Vec<FeedConnection>,
    /// The engine that sends next.
    next: usize,
}

enum PromptEventSource {
    /// By group, then by prompt.
    Repeated(Arc<[Vec<PromptMessages>]>),
    New(PromptEventTemplates),
}

struct ConnectedPublisher {
    address: String,
    topic: String,
    /// The sequence of the next message.
    sequence: u64,
    connection: usize,
    /// The timestamp of the last message, in microseconds.
    timestamp_us: u64,
    prompts_begun: usize,
    /// The remaining messages of the last prompt.
    unsent: VecDeque<UnsentMessage>,
}

/// A message without a time.
#[derive(Clone)]
pub(crate) struct UnsentMessage {
    pub(crate) payload: Vec<u8>,
    block_events: u64,
}

/// The messages that store one prompt.
struct PromptMessages {
    /// While the cache has room.
    filling: Vec<UnsentMessage>,
    /// With the removal of the oldest prompt.
    full: Vec<UnsentMessage>,
}

/// The messages of [`PublisherFleet::connect`], built once for any number of subscribers.
pub(crate) struct PreparedFleetMessages {
    engines: Range<usize>,
    prompts_held: usize,
    mix: MessageMix,
    messages: Arc<[Vec<PromptMessages>]>,
}

impl PreparedFleetMessages {
    pub(crate) fn new(engines: Range<usize>, prompts_held: usize, mix: MessageMix) -> Result<Self> {
        let groups = 0..GROUPS.min(engines.len());
        let messages = groups.map(|group| messages_of_group(group, prompts_held, mix));

        Ok(Self {
            engines,
            prompts_held,
            mix,
            messages: messages.collect::<Result<_>>().context("make messages")?,
        })
    }

    pub(crate) async fn connect(&self, subscriber: &str) -> Result<PublisherFleet> {
        let engines = self.engines.clone();
        let prompts = PromptEventSource::Repeated(Arc::clone(&self.messages));
        PublisherFleet::new(subscriber, engines, 1, self.prompts_held, self.mix, prompts).await
    }
}

impl PublisherFleet {
    /// Engines that repeat their prompts. The messages are built beforehand, so that sending is
    /// cheap.
    pub(crate) async fn connect(
        subscriber: &str,
        engines: Range<usize>,
        prompts_held: usize,
        mix: MessageMix,
    ) -> Result<Self> {
        let prepared = PreparedFleetMessages::new(engines, prompts_held, mix)?;
        prepared.connect(subscriber).await
    }

    /// Engines whose every prompt is new, so that whatever is kept of a removed block adds up.
    pub(crate) async fn with_new_prompts(
        subscriber: &str,
        engines: Range<usize>,
        engines_per_connection: usize,
        prompts_held: usize,
        mix: MessageMix,
    ) -> Result<Self> {
        let prompts = PromptEventSource::New(PromptEventTemplates::new(mix)?);
        Self::new(
            subscriber,
            engines,
            engines_per_connection,
            prompts_held,
            mix,
            prompts,
        )
        .await
    }

    async fn new(
        subscriber: &str,
        engines: Range<usize>,
        engines_per_connection: usize,
        prompts_held: usize,
        mix: MessageMix,
        prompts: PromptEventSource,
    ) -> Result<Self> {
        let mut connections = Vec::new();
        for _ in 0..engines.len().div_ceil(engines_per_connection) {
            connections.push(FeedConnection::open(subscriber).await?);
        }

        let mut connected = Vec::new();
        for (index, address) in engines.map(Engine::address_of).enumerate() {
            connected.push(ConnectedPublisher {
                topic: Feed::topic(&address, MODEL),
                address,
                sequence: 0,
                connection: index / engines_per_connection,
                timestamp_us: 0,
                prompts_begun: 0,
                unsent: VecDeque::new(),
            });
        }
        Ok(Self {
            prompts_held,
            mix,
            prompts,
            engines: connected,
            connections,
            next: 0,
        })
    }

    /// Replaces all connections, as engines do when their subscriber has restarted.
    pub(crate) async fn reconnect(&mut self, subscriber: &str) -> Result<()> {
        for connection in &mut self.connections {
            *connection = FeedConnection::open(subscriber).await?;
        }
        Ok(())
    }

    /// The memberships of the index once all caches are full.
    pub(crate) fn memberships(&self) -> u64 {
        (self.engines.len() * self.prompts_held * PROMPT_BLOCKS) as u64
    }

    /// Fills the caches. Then it brings the engines to different points of a prompt, or their
    /// decode messages would all come at once.
    pub(crate) async fn fill(&mut self) -> Result<()> {
        self.fill_to(self.prompts_held).await?;

        let messages_of_prompt = self.mix.parts().count();
        for engine in 0..self.engines.len() {
            for _ in 0..engine % messages_of_prompt {
                self.queue(engine, |_, _| {})?;
            }
            self.flush(engine).await?;
        }
        Ok(())
    }

    /// Sends until every engine has stored so many prompts, which must fit into its cache.
    pub(crate) async fn fill_to(&mut self, prompts: usize) -> Result<()> {
        while self.engines[self.next].prompts_begun < prompts {
            self.send_next(|_, _| {}).await?;
        }
        Ok(())
    }

    /// Sends as fast as the subscriber accepts, while `more` holds of the number of block events
    /// sent. Returns that number.
    pub(crate) async fn send_while(&mut self, more: impl Fn(u64) -> bool) -> Result<u64> {
        let mut sent = 0;
        while more(sent) {
            sent += self.send_next(|_, _| {}).await?;
        }
        self.flush(self.next).await?;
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
            self.flush(self.next).await?;
        }
        Ok(sent)
    }

    /// Sends a payload of the caller's as the engine's next message.
    pub(crate) async fn publish(&mut self, engine: usize, payload: Bytes) -> Result<()> {
        self.queue_payload(engine, &payload);
        self.flush(engine).await
    }

    /// Each engine's address, next sequence and last timestamp.
    pub(crate) fn positions(&self) -> impl Iterator<Item = (&str, u64, u64)> {
        let engines = self.engines.iter();
        engines.map(|engine| {
            (
                engine.address.as_str(),
                engine.sequence,
                engine.timestamp_us,
            )
        })
    }

    pub(crate) fn messages_sent(&self) -> u64 {
        self.engines.iter().map(|engine| engine.sequence).sum()
    }

    /// The message stays queued if the following engine has the same connection.
    async fn send_next(&mut self, on_send: impl FnOnce(usize, u64)) -> Result<u64> {
        let number = self.next;
        self.next = (number + 1) % self.engines.len();
        let block_events = self.queue(number, on_send)?;

        if self.next == 0 || self.engines[self.next].connection != self.engines[number].connection {
            self.flush(number).await?;
        }
        Ok(block_events)
    }

    async fn flush(&mut self, engine: usize) -> Result<()> {
        self.connections[self.engines[engine].connection]
            .flush()
            .await
    }

    fn queue_payload(&mut self, number: usize, payload: &[u8]) {
        let engine = &mut self.engines[number];
        self.connections[engine.connection].queue(&engine.topic, engine.sequence, payload);
        engine.sequence += 1;
    }

    /// Queues the engine's next message, and returns its block events.
    fn queue(&mut self, number: usize, on_send: impl FnOnce(usize, u64)) -> Result<u64> {
        if self.engines[number].unsent.is_empty() {
            let messages = self.next_prompt(number);
            self.engines[number].unsent = messages.into();
            self.engines[number].prompts_begun += 1;
        }
        let engine = &mut self.engines[number];
        let mut message = engine.unsent.pop_front().context("no message")?;

        // An engine's timestamps are unique.
        engine.timestamp_us = now_micros().max(engine.timestamp_us + 1);
        stamp(&mut message.payload, engine.timestamp_us as f64 / 1e6);
        on_send(number, engine.timestamp_us);

        self.queue_payload(number, &message.payload);
        Ok(message.block_events)
    }

    fn next_prompt(&self, engine: usize) -> Vec<UnsentMessage> {
        let step = self.engines[engine].prompts_begun;
        let oldest = step.checked_sub(self.prompts_held);
        let group = match &self.prompts {
            PromptEventSource::Repeated(groups) => &groups[engine % groups.len()],
            PromptEventSource::New(templates) => {
                let number = |step| step * self.engines.len() + engine;
                return templates.messages(number(step), oldest.map(number));
            }
        };

        // Engines of a group run the same prompts at different times.
        let offset = engine / GROUPS * group.len() / self.engines.len().div_ceil(GROUPS);
        let made = &group[(step + offset) % group.len()];
        oldest.map_or(&made.filling, |_| &made.full).clone()
    }
}

/// Messages for twice as many prompts as a cache holds. A prompt has then been removed before it
/// repeats, so the messages can be cycled for ever.
fn messages_of_group(
    group: usize,
    prompts_held: usize,
    mix: MessageMix,
) -> Result<Vec<PromptMessages>> {
    let count = 2 * prompts_held;
    let prompt = |number: usize| group * count + number % count;
    let messages = (0..count).map(|number| {
        let (new, oldest) = (prompt(number), prompt(number + count - prompts_held));
        Ok(PromptMessages {
            filling: messages_of_prompt(new, None, mix)?,
            full: messages_of_prompt(new, Some(oldest), mix)?,
        })
    });
    messages.collect()
}

/// The messages that store the prompt numbered `new`, and remove the one numbered `oldest`.
pub(crate) fn messages_of_prompt(
    new: usize,
    oldest: Option<usize>,
    mix: MessageMix,
) -> Result<Vec<UnsentMessage>> {
    let new = numbered_prompt(new);
    let hashes = new.hashes();

    // Engines free a prompt's last block first.
    let evicted = oldest.map(|oldest| numbered_prompt(oldest).hashes());
    let mut evicted = evicted.into_iter().flatten().rev();

    let mix = oldest.map_or(MessageMix::PREFILL_ONLY, |_| mix);
    let messages = mix.parts().map(|blocks| {
        let removed = evicted.by_ref().take(blocks.len());
        let mut events: Vec<_> = removed
            .map(|hash| CacheEvent::Removed(hash.into()))
            .collect();
        let block_events = (events.len() + blocks.len()) as u64;

        events.push(new.stored(&hashes, blocks));
        Ok(UnsentMessage {
            payload: payload(0.0, &events)?,
            block_events,
        })
    });
    messages.collect()
}

pub(crate) fn numbered_prompt(number: usize) -> Prompt {
    Prompt::unique(number as u32, PROMPT_BLOCKS as u32)
}

/// This machine's clock, in microseconds since the Unix epoch.
pub(crate) fn now_micros() -> u64 {
    unix_time().as_micros() as u64
}
