//! The sockets of an engine's KV events: a PUB socket that binds or connects, and a replay socket.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::sync::{Arc, Weak};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use bytes::Bytes;
use tokio::sync::{Mutex, mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};
use zeromq::{
    Endpoint, MultiPeerBackend, PubSocket, RouterSocket, Socket, SocketRecv, SocketSend, ZmqMessage,
};

use crate::link::{self, Frames};

/// vLLM's high water mark: messages beyond it are dropped.
const HIGH_WATER_MARK: usize = 100_000;

/// The sequence number that ends a replay.
const END: u64 = u64::MAX;

/// How long a slow reader may block a replay.
const REPLAY_SEND_LIMIT: Duration = Duration::from_secs(2);

/// How long the previous incarnation may still occupy a port.
const BIND_LIMIT: Duration = Duration::from_secs(10);

/// Where the events go.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum EventsEndpoint {
    /// `tcp://host:port` of a subscriber that binds.
    Connect(String),
    /// Subscribers connect to this address.
    Bind(SocketAddr),
}

#[derive(Debug, Clone)]
pub struct PublisherConfig {
    pub events: EventsEndpoint,
    pub replay: Option<SocketAddr>,
    /// Messages kept for replays.
    pub replay_steps: usize,
    /// The first frame of every message.
    pub topic: Bytes,
    /// Whether replays carry the topic, as from vLLM 0.26 on.
    pub topic_in_replays: bool,
}

/// Sequence numbers and payloads, oldest first.
type ReplayBuffer = Arc<Mutex<VecDeque<(u64, Bytes)>>>;

pub struct Publisher {
    /// Port 0 is replaced by the bound port, so that a restart binds the same one.
    pub config: PublisherConfig,
    /// The sequence number of the next message.
    pub sequence: u64,
    /// Whether the subscriber has subscribed. Always false for a socket that binds.
    pub subscribed: watch::Sender<bool>,
    /// `None` while closed.
    socket: Option<EventsSocket>,
    buffer: ReplayBuffer,
    tasks: JoinSet<()>,
}

enum EventsSocket {
    Bound(PubSocket),
    Connected(mpsc::Sender<Frames>),
}

impl Publisher {
    /// A subscriber to connect to need not be listening yet.
    pub async fn open(config: PublisherConfig) -> Result<Self> {
        let mut publisher = Self {
            config,
            sequence: 0,
            subscribed: watch::Sender::new(false),
            socket: None,
            buffer: Arc::default(),
            tasks: JoinSet::new(),
        };
        publisher.open_sockets().await?;
        Ok(publisher)
    }

    /// Starts a new incarnation after [`close`](Self::close).
    pub async fn open_sockets(&mut self) -> Result<()> {
        let config = &mut self.config;
        let socket = match &mut config.events {
            EventsEndpoint::Bind(address) => EventsSocket::Bound(bind(address).await?),
            EventsEndpoint::Connect(subscriber) => {
                let (messages, queue) = mpsc::channel(HIGH_WATER_MARK);
                let link = link::run(subscriber.clone(), queue, self.subscribed.clone());
                self.tasks.spawn(link);
                EventsSocket::Connected(messages)
            }
        };
        if let Some(address) = &mut config.replay {
            let topic = config.topic_in_replays.then(|| config.topic.clone());
            let replays = serve_replays(bind(address).await?, Arc::clone(&self.buffer), topic);
            self.tasks.spawn(replays);
        }
        self.socket = Some(socket);
        Ok(())
    }

    /// Without `send` the message is only kept for replays, so subscribers see a gap.
    pub async fn publish(&mut self, payload: Bytes, send: bool) -> Result<()> {
        let socket = self.socket.as_mut().context("the engine is down")?;
        let (topic, sequence) = (&self.config.topic, self.sequence);
        self.sequence += 1;
        // Buffer first: a subscriber that sees a gap may request a replay at once.
        if self.config.replay.is_some() {
            let mut buffer = self.buffer.lock().await;
            // A replay has no holes, so it begins after the last lost message.
            if buffer.back().is_some_and(|(last, _)| last + 1 != sequence) {
                buffer.clear();
            }
            if buffer.len() >= self.config.replay_steps {
                buffer.pop_front();
            }
            buffer.push_back((sequence, payload.clone()));
        }
        match socket {
            _ if !send => {}
            EventsSocket::Bound(socket) => {
                let message = frames(topic, sequence, payload);
                socket.send(message).await.context("publish")?;
            }
            EventsSocket::Connected(messages) => {
                let number = Bytes::copy_from_slice(&sequence.to_be_bytes());
                // A full queue loses the message, as any PUB socket does.
                let _ = messages.try_send([topic.clone(), number, payload]);
            }
        }
        Ok(())
    }

    /// Numbers a message that reaches neither a subscriber nor a replay.
    pub fn lose(&mut self) {
        self.sequence += 1;
    }

    /// Closes the sockets and drops all state, as the death of the process would.
    pub async fn close(&mut self) {
        self.tasks.shutdown().await;
        if let Some(EventsSocket::Bound(socket)) = self.socket.take() {
            let backend = Arc::downgrade(&socket.backend());
            socket.close().await;
            tokio::spawn(close_late_connections(backend));
        }
        self.sequence = 0;
        self.buffer = Arc::default();
        self.subscribed.send_replace(false);
    }
}

/// The crate `zeromq` lets a handshake that was under way join a closed socket. That subscriber would
/// wait for ever at an engine that has died, so its connection is closed here. The backend lives for
/// as long as any handshake or connection does.
async fn close_late_connections(backend: Weak<dyn MultiPeerBackend>) {
    while let Some(alive) = backend.upgrade() {
        alive.shutdown();
        drop(alive);
        sleep(Duration::from_millis(10)).await;
    }
}

/// Writes the bound port back into `address`.
async fn bind<S: Socket>(address: &mut SocketAddr) -> Result<S> {
    let mut socket = S::new();
    let url = format!("tcp://{address}");
    let deadline = Instant::now() + BIND_LIMIT;
    loop {
        match socket.bind(&url).await {
            Ok(Endpoint::Tcp(_, port)) => {
                address.set_port(port);
                return Ok(socket);
            }
            Ok(other) => bail!("{url} was bound as {other}"),
            Err(_) if Instant::now() <= deadline => sleep(Duration::from_millis(10)).await,
            Err(error) => return Err(error).with_context(|| format!("bind {url}")),
        }
    }
}

async fn serve_replays(mut router: RouterSocket, buffer: ReplayBuffer, topic: Option<Bytes>) {
    while let Ok(request) = router.recv().await {
        let frames = request.into_vec();
        let [identity, .., start] = frames.as_slice() else {
            continue;
        };
        let Ok(start) = <[u8; 8]>::try_from(start.as_ref()).map(u64::from_be_bytes) else {
            continue;
        };
        let wanted: Vec<_> = {
            let buffer = buffer.lock().await;
            let wanted = buffer.iter().filter(|(sequence, _)| *sequence >= start);
            wanted.cloned().collect()
        };
        for (sequence, payload) in wanted {
            if !reply(&mut router, identity, topic.clone(), sequence, payload).await {
                break;
            }
        }
        let no_topic = topic.as_ref().map(|_| Bytes::new());
        reply(&mut router, identity, no_topic, END, Bytes::new()).await;
    }
}

/// Returns whether the message was sent in time.
async fn reply(
    router: &mut RouterSocket,
    identity: &Bytes,
    topic: Option<Bytes>,
    sequence: u64,
    payload: Bytes,
) -> bool {
    let mut message = ZmqMessage::from(identity.clone());
    message.push_back(Bytes::new());
    if let Some(topic) = topic {
        message.push_back(topic);
    }
    message.push_back(Bytes::copy_from_slice(&sequence.to_be_bytes()));
    message.push_back(payload);
    let sent = tokio::time::timeout(REPLAY_SEND_LIMIT, router.send(message)).await;
    matches!(sent, Ok(Ok(())))
}

/// One message of KV events, as vLLM frames it.
fn frames(topic: &Bytes, sequence: u64, payload: Bytes) -> ZmqMessage {
    let mut message = ZmqMessage::from(topic.clone());
    message.push_back(Bytes::copy_from_slice(&sequence.to_be_bytes()));
    message.push_back(payload);
    message
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpStream;

    use super::*;

    #[tokio::test]
    async fn publisher_shutdown_closes_a_connection_in_mid_handshake() {
        let config = PublisherConfig {
            events: EventsEndpoint::Bind(([127, 0, 0, 1], 0).into()),
            replay: None,
            replay_steps: 0,
            topic: Bytes::new(),
            topic_in_replays: false,
        };
        let mut publisher = Publisher::open(config).await.unwrap();
        let EventsEndpoint::Bind(address) = publisher.config.events else {
            unreachable!("it binds");
        };

        // The greeting shows that the socket has accepted the connection.
        let mut subscriber = TcpStream::connect(address).await.unwrap();
        let mut greeting = [0; 64];
        subscriber.read_exact(&mut greeting).await.unwrap();
        publisher.close().await;

        let ready = b"\x04\x19\x05READY\x0bSocket-Type\x00\x00\x00\x03SUB";
        let handshake = [&greeting[..], ready].concat();
        subscriber.write_all(&handshake).await.unwrap();

        let mut rest = Vec::new();
        let closed =
            tokio::time::timeout(Duration::from_secs(60), subscriber.read_to_end(&mut rest));
        assert!(closed.await.is_ok(), "the connection has stayed open");
    }
}
