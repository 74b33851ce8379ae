//! An engine without scheduler or HTTP: a cache whose changes are published.

use std::time::Duration;

use anyhow::Result;
use simulator::engine::CacheEvent;
use simulator::process::loopback;
use simulator::publisher::{Publisher, PublisherConfig};
use simulator::{EventsEndpoint, unix_time};

use crate::cache::Cache;
use crate::feed::Feed;
use crate::payload::payload;
use crate::prompts::Prompt;

/// The ports that an engine binds on 127.0.0.1.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Ports {
    pub events: u16,
    /// Replay (ROUTER).
    pub replay: u16,
}

enum EventOutput {
    Connected(Feed),
    Bound(Box<Publisher>),
}

pub struct Engine {
    /// `ip:port`, as requests would be routed to it.
    pub address: String,
    pub cache: Cache,
    /// Counts from 1.
    pub incarnation: u32,
    /// Offset from the machine's clock, in seconds.
    pub clock_offset: f64,
    /// While it is set, the messages of an engine that binds are lost for good.
    pub loses_messages: bool,
    outlet: EventOutput,
}

impl Engine {
    /// Connects to a subscriber and waits for its subscription. There is no replay socket.
    pub async fn connect(
        subscriber: &str,
        number: usize,
        model: &str,
        capacity: usize,
    ) -> Result<Self> {
        let feed = Feed::connect(subscriber, number, model).await?;
        Ok(Self::new(EventOutput::Connected(feed), number, capacity))
    }

    /// Binds the sockets. The last `replay_steps` messages are kept for replays.
    pub async fn bind(
        ports: Ports,
        number: usize,
        model: &str,
        capacity: usize,
        replay_steps: usize,
    ) -> Result<Self> {
        let config = PublisherConfig {
            events: EventsEndpoint::Bind(loopback(ports.events)),
            replay: Some(loopback(ports.replay)),
            replay_steps,
            topic: format!("kv@{}@{model}", Self::address_of(number)).into(),
            topic_in_replays: false,
        };
        let outlet = EventOutput::Bound(Box::new(Publisher::open(config).await?));
        Ok(Self::new(outlet, number, capacity))
    }

    pub fn address_of(number: usize) -> String {
        let [.., high, middle, low] = number.to_be_bytes();
        format!("10.{high}.{middle}.{low}:8000")
    }

    fn new(outlet: EventOutput, number: usize, capacity: usize) -> Self {
        Self {
            address: Self::address_of(number),
            cache: Cache::new(capacity),
            incarnation: 1,
            clock_offset: 0.0,
            loses_messages: false,
            outlet,
        }
    }

    /// The sequence number of the next message.
    pub fn sequence(&self) -> u64 {
        match &self.outlet {
            EventOutput::Connected(feed) => feed.sequence,
            EventOutput::Bound(publisher) => publisher.sequence,
        }
    }

    /// Runs a prompt and publishes the changes. Returns the number of block events.
    pub async fn run(&mut self, prompt: &Prompt) -> Result<u64> {
        let events = self.cache.run(prompt);
        if events.is_empty() {
            return Ok(0);
        }
        self.publish(&events).await?;
        let blocks = events.iter().map(|event| match event {
            CacheEvent::Stored(stored) => stored.links.len() as u64,
            _ => 1,
        });
        Ok(blocks.sum())
    }

    /// Length in blocks of the cached prefix of the prompt.
    pub fn holds(&self, prompt: &Prompt) -> usize {
        self.cache.matched(prompt)
    }

    /// Clears the cache and publishes that, as an engine does when its weights change.
    pub async fn clear(&mut self) -> Result<()> {
        self.cache.clear();
        self.publish(&[CacheEvent::Cleared]).await
    }

    /// Starts a new incarnation, with an empty cache and sequence 0. An engine that binds closes
    /// its sockets for `downtime` and loses its replay buffer. One that connects stays connected.
    pub async fn restart(&mut self, downtime: Duration) -> Result<()> {
        self.cache.clear();
        self.incarnation += 1;
        match &mut self.outlet {
            EventOutput::Connected(feed) => feed.sequence = 0,
            EventOutput::Bound(publisher) => {
                publisher.close().await;
                tokio::time::sleep(downtime).await;
                publisher.open_sockets().await?;
            }
        }
        Ok(())
    }

    async fn publish(&mut self, events: &[CacheEvent]) -> Result<()> {
        let payload = payload(unix_time().as_secs_f64() + self.clock_offset, events)?.into();
        match &mut self.outlet {
            EventOutput::Connected(feed) => feed.publish(payload).await,
            EventOutput::Bound(publisher) if self.loses_messages => {
                publisher.lose();
                Ok(())
            }
            EventOutput::Bound(publisher) => publisher.publish(payload, true).await,
        }
    }
}
