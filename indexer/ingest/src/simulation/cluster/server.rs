//! An engine behind a PUB socket and perhaps a replay, as libzmq shows them on the wire.

use std::collections::VecDeque;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
use parking_lot::Mutex;
use proto_model::Publisher;
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::simulation::design::EngineDesign;
use crate::simulation::engine::Engine;
use crate::simulation::network::{AcceptedEngineConnection, Network};
use crate::simulation::replica::Content;
use crate::simulation::request::Request;
use crate::simulation::{Random, publisher};
use crate::zmtp::{Decoder, Item, MessageLimits, encode_command, encode_message, opening};

/// The most blocks in the cache. Each is a prompt of its own.
const BLOCKS_MAX: usize = 12;

pub(super) struct EngineServer {
    pub(super) number: usize,
    pub(super) publisher: Publisher,
    engine: Engine,
    /// Each content with the time at which it began.
    pub(super) contents: Vec<(Instant, Content)>,
    held: Vec<Rc<Request>>,
    stored: usize,
    process: Option<Process>,
}

struct Process {
    sockets: Arc<Mutex<Sockets>>,
    /// Dropping it closes all sockets.
    _tasks: JoinSet<()>,
}

#[derive(Default)]
struct Sockets {
    buffer: VecDeque<(u64, Vec<u8>)>,
    subscribers: Vec<Subscriber>,
    connections: u64,
    is_replay_blocked: bool,
}

struct Subscriber {
    id: Subscription,
    outgoing: mpsc::UnboundedSender<BytesMut>,
}

/// One connection that receives an engine's events.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Subscription {
    pub(super) ingestor: usize,
    run: usize,
    number: u64,
}

impl EngineServer {
    pub(super) fn new(number: usize, kept: usize) -> Self {
        Self {
            number,
            publisher: publisher(number),
            engine: Engine::new(EngineDesign::Vllm, kept),
            contents: vec![(Instant::now(), Content::new())],
            held: Vec::new(),
            stored: 0,
            process: None,
        }
    }

    /// Messages kept for replays; 0 without a replay socket.
    pub(super) fn kept(&self) -> usize {
        self.engine.kept
    }

    pub(super) fn run(&self) -> u64 {
        self.engine.incarnation as u64
    }

    pub(super) fn is_running(&self) -> bool {
        self.process.is_some()
    }

    pub(super) fn start(&mut self, network: &Network) {
        self.engine.restart();
        let sockets = Arc::<Mutex<Sockets>>::default();
        let listener = network.listen(self.number);

        let mut tasks = JoinSet::new();
        tasks.spawn(accept(
            listener,
            Arc::clone(&sockets),
            self.engine.incarnation,
        ));
        self.process = Some(Process {
            sockets,
            _tasks: tasks,
        });
    }

    pub(super) fn stop(&mut self) {
        self.process = None;
        self.held.clear();
        self.contents.push((Instant::now(), Content::new()));
    }

    /// Until the engine restarts, its replay socket is out of reach, as behind a network policy.
    pub(super) fn block_replay(&self) {
        if let Some(process) = &self.process {
            process.sockets.lock().is_replay_blocked = true;
        }
    }

    /// Closes the connections of one ingestor.
    pub(super) fn hang_up(&self, ingestor: usize) {
        if let Some(process) = &self.process {
            let subscribers = &mut process.sockets.lock().subscribers;
            subscribers.retain(|subscriber| subscriber.id.ingestor != ingestor);
        }
    }

    pub(super) fn subscriptions(&self) -> Vec<Subscription> {
        let Some(process) = &self.process else {
            return Vec::new();
        };
        let sockets = process.sockets.lock();
        let subscribers = sockets.subscribers.iter();
        let open = subscribers.filter(|subscriber| !subscriber.outgoing.is_closed());
        open.map(|subscriber| subscriber.id).collect()
    }

    /// Stores or evicts a block.
    pub(super) fn work(&mut self, random: &mut Random, clock: Duration) {
        let Some(process) = &self.process else {
            return;
        };

        self.engine.clock = clock;
        let sequence = if random.below(BLOCKS_MAX) < self.held.len() {
            let request = self.held.swap_remove(random.below(self.held.len()));
            self.engine.evict_last(&request)
        } else {
            self.stored += 1;
            let request = Request::numbered(self.stored, 1);
            self.held.push(Rc::clone(&request));
            self.engine.store_missing(&request)
        };

        self.contents
            .push((Instant::now(), self.engine.gpu_keys().collect()));
        process.sockets.lock().publish(&self.engine, sequence);
    }
}

impl Sockets {
    fn publish(&mut self, engine: &Engine, sequence: usize) {
        let payload = engine.payload(sequence);
        let message = framed(sequence as u64, &payload);
        self.subscribers
            .retain(|subscriber| subscriber.outgoing.send(message.clone()).is_ok());

        self.buffer.push_back((sequence as u64, payload));
        if self.buffer.len() > engine.kept {
            self.buffer.pop_front();
        }
    }

    fn replay_from(&self, first: u64) -> BytesMut {
        let mut reply = BytesMut::new();
        for (sequence, payload) in &self.buffer {
            if *sequence >= first {
                reply.extend(framed(*sequence, payload));
            }
        }
        reply.extend(framed(u64::MAX, &[]));
        reply
    }
}

/// A live message without a topic looks like a replayed one.
fn framed(sequence: u64, payload: &[u8]) -> BytesMut {
    let mut bytes = BytesMut::new();
    encode_message(&[b"", &sequence.to_be_bytes(), payload], &mut bytes);
    bytes
}

async fn accept(
    mut listener: mpsc::UnboundedReceiver<AcceptedEngineConnection>,
    sockets: Arc<Mutex<Sockets>>,
    run: usize,
) {
    let mut connections = JoinSet::new();
    while let Some(accepted) = listener.recv().await {
        let is_blocked = accepted.is_replay && sockets.lock().is_replay_blocked;
        if !is_blocked {
            connections.spawn(serve(accepted, Arc::clone(&sockets), run));
        }
    }
}

/// Ends with its connection.
#[expect(
    clippy::disallowed_methods,
    reason = "the simulated socket has no high-water mark"
)]
async fn serve(
    accepted: AcceptedEngineConnection,
    sockets: Arc<Mutex<Sockets>>,
    run: usize,
) -> Option<()> {
    let mut stream = accepted.stream;
    let kind = if accepted.is_replay { "ROUTER" } else { "PUB" };
    shake_hands(&mut stream, kind).await?;

    let (outgoing, mut queue) = mpsc::unbounded_channel::<BytesMut>();
    let replies = outgoing.downgrade();
    let mut outgoing = Some(outgoing);
    let mut decoder = Decoder::new(MessageLimits::new(1024));
    decoder.greeted();
    let mut incoming = BytesMut::new();

    loop {
        tokio::select! {
            biased;
            bytes = queue.recv() => stream.write_all(&bytes?).await.ok()?,
            read = stream.read_buf(&mut incoming) => read.ok().filter(|length| *length > 0).map(drop)?,
        }

        while let Some(item) = decoder.next(&mut incoming).ok()? {
            let mut sockets = sockets.lock();
            match item {
                Item::Command(body) if body.starts_with(b"\x04PING") => {
                    let mut pong = BytesMut::new();
                    encode_command(b"\x04PONG", &mut pong);
                    replies.upgrade()?.send(pong).ok()?;
                }
                Item::Command(_) => {}
                Item::Message(frames) if accepted.is_replay => {
                    let first = u64::from_be_bytes(frames[1][..].try_into().ok()?);
                    replies.upgrade()?.send(sockets.replay_from(first)).ok()?;
                }
                Item::Message(_) => {
                    sockets.connections += 1;
                    let id = Subscription {
                        ingestor: accepted.ingestor,
                        run,
                        number: sockets.connections,
                    };
                    let outgoing = outgoing.take()?;
                    sockets.subscribers.push(Subscriber { id, outgoing });
                }
            }
        }
    }
}

/// Greets as ZMTP 3.1, which has heartbeats.
async fn shake_hands(stream: &mut DuplexStream, kind: &str) -> Option<()> {
    let mut greeting = opening(kind);
    greeting[11] = 1;
    stream.write_all(&greeting).await.ok()?;
    stream.read_exact(&mut [0; 64]).await.ok().map(drop)
}
