//! A source of KV events that loses none, for benchmarks of throughput.

use anyhow::{Context, Result};
use bytes::Bytes;
use simulator::publisher::frames;
use zeromq::{Socket, SocketRecv, SocketSend, XPubSocket};

use crate::engine::Engine;

/// A publisher that connects to one subscriber and blocks under back-pressure. It has no replay
/// socket.
pub struct Feed {
    /// `ip:port`, as requests would be routed to it.
    pub address: String,
    /// The sequence of the next message.
    pub sequence: u64,
    socket: XPubSocket,
    topic: Bytes,
}

impl Feed {
    /// Connects to a subscriber that binds, and waits for its subscription.
    pub async fn connect(subscriber: &str, number: usize, model: &str) -> Result<Self> {
        let mut socket = XPubSocket::new();
        let connected = socket.connect(subscriber).await;
        connected.with_context(|| format!("connect to {subscriber}"))?;
        socket.recv().await.context("wait for the subscription")?;
        let address = Engine::address_of(number);
        Ok(Self {
            socket,
            topic: Bytes::from(format!("kv@{address}@{model}")),
            address,
            sequence: 0,
        })
    }

    pub async fn publish(&mut self, payload: Bytes) -> Result<()> {
        let message = frames(&self.topic, self.sequence, payload);
        self.socket.send(message).await.context("publish")?;
        self.sequence += 1;
        Ok(())
    }
}
