//! A source of KV events that loses none, for benchmarks of throughput.

use std::io::ErrorKind;

use anyhow::{Context, Result};
use bytes::{Bytes, BytesMut};
use simulator::link::{accept_subscribed, put_message, subscribed};
use tokio::io::AsyncWriteExt;
use tokio::net::{TcpListener, TcpStream};

use crate::engine::Engine;

/// A publisher that connects to one subscriber and blocks under back-pressure. It has no replay
/// socket.
pub struct Feed {
    /// `ip:port`, as requests would be routed to it.
    pub address: String,
    /// The sequence of the next message.
    pub sequence: u64,
    topic: String,
    connection: FeedConnection,
}

impl Feed {
    /// See [`FeedConnection::open`].
    pub async fn connect(subscriber: &str, number: usize, model: &str) -> Result<Self> {
        let address = Engine::address_of(number);
        Ok(Self {
            connection: FeedConnection::open(subscriber).await?,
            topic: Self::topic(&address, model),
            address,
            sequence: 0,
        })
    }

    pub fn topic(address: &str, model: &str) -> String {
        format!("kv@{address}@{model}")
    }

    pub async fn publish(&mut self, payload: Bytes) -> Result<()> {
        self.connection.queue(&self.topic, self.sequence, &payload);
        self.sequence += 1;
        self.connection.flush().await
    }
}

/// A connection that can carry the messages of several publishers, and several in one write.
pub struct FeedConnection {
    stream: TcpStream,
    queued: BytesMut,
}

impl FeedConnection {
    /// Connects to a subscriber that binds, and waits for its subscription.
    pub async fn open(subscriber: &str) -> Result<Self> {
        let stream = subscribed(subscriber).await;
        Ok(Self {
            stream: stream.with_context(|| format!("connect to {subscriber}"))?,
            queued: BytesMut::new(),
        })
    }

    /// Waits for a subscriber that connects, and for its subscription.
    pub async fn accept(listener: &TcpListener) -> Result<Self> {
        let stream = accept_subscribed(listener).await;
        Ok(Self {
            stream: stream.context("wait for a subscriber")?,
            queued: BytesMut::new(),
        })
    }

    pub fn queue(&mut self, topic: &str, sequence: u64, payload: &[u8]) {
        put_message(
            &mut self.queued,
            topic.as_bytes(),
            &sequence.to_be_bytes(),
            payload,
        );
    }

    /// As with any PUB socket, the messages are dropped if the subscriber has gone.
    pub async fn flush(&mut self) -> Result<()> {
        let written = self.stream.write_all_buf(&mut self.queued).await;
        self.queued.clear();

        match written {
            Err(error) if error.kind() == ErrorKind::BrokenPipe => Ok(()),
            other => other.context("publish"),
        }
    }
}
