//! An engine with a cache, a PUB socket and perhaps a replay, as libzmq shows them on the wire.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

use bytes::BytesMut;
use parking_lot::Mutex;
use proto_model::{ContentChain, LocalHash};
use rmpv::Value;
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::Instant;

use crate::simulation::Random;
use crate::simulation::network::{Accepted, Network};
use crate::zmtp::{Decoder, Item, MessageLimits, encode_command, encode_message, opening};

const BLOCK_TOKENS: u32 = 4;

/// The most blocks in the cache. Each is a prompt of its own.
const BLOCKS_MAX: usize = 12;

/// The chain values of the blocks that an engine holds.
pub(super) type Content = BTreeSet<u64>;

pub(super) struct Engine {
    pub(super) number: usize,
    /// Messages kept for replays; 0 without a replay socket.
    pub(super) kept: usize,
    pub(super) run: u64,
    /// Each content with the time at which it began.
    pub(super) history: Vec<(Instant, Content)>,
    held: Vec<u32>,
    stored: u32,
    process: Option<Process>,
}

struct Process {
    sockets: Arc<Mutex<Sockets>>,
    /// Dropping it closes all sockets.
    _tasks: JoinSet<()>,
}

#[derive(Default)]
struct Sockets {
    next: u64,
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
    run: u64,
    number: u64,
}

impl Engine {
    pub(super) fn new(number: usize, kept: usize) -> Self {
        Self {
            number,
            kept,
            run: 0,
            history: vec![(Instant::now(), Content::new())],
            held: Vec::new(),
            stored: 0,
            process: None,
        }
    }

    pub(super) fn is_running(&self) -> bool {
        self.process.is_some()
    }

    pub(super) fn start(&mut self, network: &Network) {
        self.run += 1;
        let sockets = Arc::<Mutex<Sockets>>::default();
        let listener = network.listen(self.number);

        let mut tasks = JoinSet::new();
        tasks.spawn(accept(listener, Arc::clone(&sockets), self.run));
        self.process = Some(Process {
            sockets,
            _tasks: tasks,
        });
    }

    pub(super) fn stop(&mut self) {
        self.process = None;
        self.held.clear();
        self.history.push((Instant::now(), Content::new()));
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

    /// Stores or evicts a block. `seconds` is the engine's clock.
    pub(super) fn work(&mut self, random: &mut Random, seconds: f64) {
        let Some(process) = &self.process else {
            return;
        };

        let event = if random.below(BLOCKS_MAX) < self.held.len() {
            let block = self.held.swap_remove(random.below(self.held.len()));
            vec!["BlockRemoved".into(), list([block])]
        } else {
            self.stored += 1;
            self.held.push(self.stored);
            let (hashes, tokens) = (list([self.stored]), list(tokens_of(self.stored)));
            let size = BLOCK_TOKENS.into();
            vec![
                "BlockStored".into(),
                hashes,
                Value::Nil,
                tokens,
                size,
                Value::Nil,
            ]
        };

        let chain_of =
            |block: &u32| ContentChain::root().push(LocalHash::of(&tokens_of(*block), &[]));
        let content = self.held.iter().map(chain_of).collect();
        self.history.push((Instant::now(), content));

        let batch = Value::Array(vec![seconds.into(), Value::Array(vec![event.into()])]);
        let mut payload = Vec::new();
        rmpv::encode::write_value(&mut payload, &batch).expect("written to memory");
        process.sockets.lock().publish(payload, self.kept);
    }
}

fn tokens_of(block: u32) -> [u32; BLOCK_TOKENS as usize] {
    [block, 1, 2, 3]
}

fn list(numbers: impl IntoIterator<Item = u32>) -> Value {
    numbers.into_iter().collect()
}

impl Sockets {
    fn publish(&mut self, payload: Vec<u8>, kept: usize) {
        let message = framed(self.next, &payload);
        self.subscribers
            .retain(|subscriber| subscriber.outgoing.send(message.clone()).is_ok());

        self.buffer.push_back((self.next, payload));
        if self.buffer.len() > kept {
            self.buffer.pop_front();
        }
        self.next += 1;
    }

    fn replay_from(&self, first: u64) -> BytesMut {
        let mut answer = BytesMut::new();
        for (sequence, payload) in &self.buffer {
            if *sequence >= first {
                answer.extend(framed(*sequence, payload));
            }
        }
        answer.extend(framed(u64::MAX, &[]));
        answer
    }
}

/// A live message without a topic looks like a replayed one.
fn framed(sequence: u64, payload: &[u8]) -> BytesMut {
    let mut bytes = BytesMut::new();
    encode_message(&[b"", &sequence.to_be_bytes(), payload], &mut bytes);
    bytes
}

async fn accept(
    mut listener: mpsc::UnboundedReceiver<Accepted>,
    sockets: Arc<Mutex<Sockets>>,
    run: u64,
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
async fn serve(accepted: Accepted, sockets: Arc<Mutex<Sockets>>, run: u64) -> Option<()> {
    let mut stream = accepted.stream;
    let kind = if accepted.is_replay { "ROUTER" } else { "PUB" };
    shake_hands(&mut stream, kind).await?;

    let (outgoing, mut queue) = mpsc::unbounded_channel::<BytesMut>();
    let answers = outgoing.downgrade();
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
                    answers.upgrade()?.send(pong).ok()?;
                }
                Item::Command(_) => {}
                Item::Message(frames) if accepted.is_replay => {
                    let first = u64::from_be_bytes(frames[1][..].try_into().ok()?);
                    answers.upgrade()?.send(sockets.replay_from(first)).ok()?;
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
