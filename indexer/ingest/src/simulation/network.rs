//! A simulated network between ingestors and engines, in place of `crate::network`.
//!
//! A link is cut in one direction at a time. Bytes then wait, as TCP's do, and go on when it is
//! mended. The port that an ingestor connects to tells which ingestor it is.

#[path = "../network.rs"]
mod real;

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, DuplexStream, duplex, split};
use tokio::net::TcpStream;
use tokio::sync::{Notify, mpsc};
use tokio::time::sleep;

/// How long bytes take over a link that works.
pub(super) const LATENCY: Duration = Duration::from_millis(2);

const BUFFER_BYTES: usize = 64 << 10;

/// The first port of ingestor 0. Each ingestor has one for events, and the next for replays.
const FIRST_PORT: u16 = 10_000;

thread_local! {
    static NETWORK: RefCell<Option<Arc<Network>>> = const { RefCell::new(None) };
}

pub(crate) trait Duplex:
    AsyncRead + AsyncWrite + Unpin + Send + Sync + std::fmt::Debug
{
}
impl<T: AsyncRead + AsyncWrite + Unpin + Send + Sync + std::fmt::Debug> Duplex for T {}

pub(crate) type Socket = Box<dyn Duplex>;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Machine {
    Engine(usize),
    Ingestor(usize),
    Store,
    Scorer,
}

/// A connection that an engine has accepted.
pub(super) struct AcceptedEngineConnection {
    pub(super) ingestor: usize,
    pub(super) is_replay: bool,
    pub(super) stream: DuplexStream,
}

#[derive(Default)]
pub(super) struct Network {
    /// From and to.
    cuts: Mutex<BTreeSet<(Machine, Machine)>>,
    /// A watch channel would wake its receivers in a random order.
    mended: Notify,
    /// Ingestors and the engines whose firewalls refuse their new connections.
    pub(super) refusals: Mutex<BTreeSet<(usize, usize)>>,
    listeners: Mutex<BTreeMap<usize, mpsc::UnboundedSender<AcceptedEngineConnection>>>,
}

pub(crate) async fn connect(addresses: &[SocketAddr]) -> io::Result<(Socket, SocketAddr)> {
    // Other unit tests run outside a simulation.
    let Some(network) = NETWORK.with_borrow(Clone::clone) else {
        let (stream, remote) = real::connect(addresses).await?;
        return Ok((Box::new(stream), remote));
    };
    Ok((Box::new(network.connect(addresses[0]).await?), addresses[0]))
}

pub(crate) fn prepared(stream: TcpStream) -> io::Result<Socket> {
    Ok(Box::new(real::prepared(stream)?))
}

pub(super) fn address_of(engine: usize) -> SocketAddr {
    SocketAddr::from(([10, 0, 0, engine as u8], 8000))
}

pub(super) fn events_port(ingestor: usize) -> u16 {
    FIRST_PORT + 2 * ingestor as u16
}

impl Network {
    /// A new network, which this thread's ingestors use from now on.
    pub(super) fn install() -> Arc<Self> {
        let network = Arc::new(Self::default());
        NETWORK.set(Some(Arc::clone(&network)));
        network
    }

    /// The engine accepts connections until the receiver is dropped.
    #[expect(
        clippy::disallowed_methods,
        reason = "the engine accepts each connection at once"
    )]
    pub(super) fn listen(
        &self,
        engine: usize,
    ) -> mpsc::UnboundedReceiver<AcceptedEngineConnection> {
        let (sender, receiver) = mpsc::unbounded_channel();
        self.listeners.lock().insert(engine, sender);
        receiver
    }

    pub(super) fn cut(&self, from: Machine, to: Machine) {
        self.cuts.lock().insert((from, to));
    }

    pub(super) fn separate(&self, one: Machine, other: Machine) {
        self.cut(one, other);
        self.cut(other, one);
    }

    /// Mends both directions.
    pub(super) fn mend(&self, one: Machine, other: Machine) {
        let mut cuts = self.cuts.lock();
        cuts.remove(&(one, other));
        cuts.remove(&(other, one));
        self.mended.notify_waiters();
    }

    pub(super) fn mend_all(&self) {
        self.cuts.lock().clear();
        self.mended.notify_waiters();
        self.refusals.lock().clear();
    }

    /// Whether both directions work.
    pub(super) fn joins(&self, one: Machine, other: Machine) -> bool {
        let cuts = self.cuts.lock();
        !cuts.contains(&(one, other)) && !cuts.contains(&(other, one))
    }

    /// Returns when something that is sent now has arrived.
    pub(super) async fn carry(&self, from: Machine, to: Machine) {
        while self.cuts.lock().contains(&(from, to)) {
            self.mended.notified().await;
        }
        sleep(LATENCY).await;
    }

    async fn connect(self: Arc<Self>, address: SocketAddr) -> io::Result<DuplexStream> {
        let is_at = |engine: &usize| address_of(*engine).ip() == address.ip();
        let engine = (0..=255).find(is_at).ok_or(ErrorKind::HostUnreachable)?;
        let offset = usize::from(address.port() - FIRST_PORT);
        let ingestor = offset / 2;

        let (caller, callee) = (Machine::Ingestor(ingestor), Machine::Engine(engine));
        self.carry(caller, callee).await;
        self.carry(callee, caller).await;

        let (near, near_wire) = duplex(BUFFER_BYTES);
        let (far, far_wire) = duplex(BUFFER_BYTES);
        let accepted = AcceptedEngineConnection {
            ingestor,
            is_replay: offset % 2 == 1,
            stream: far,
        };
        let listener = self.listeners.lock().get(&engine).cloned();
        let is_refused = self.refusals.lock().contains(&(ingestor, engine));
        if is_refused || listener.is_none_or(|listener| listener.send(accepted).is_err()) {
            return Err(ErrorKind::ConnectionRefused.into());
        }

        let (from_caller, to_caller) = split(near_wire);
        let (from_callee, to_callee) = split(far_wire);
        tokio::spawn(Arc::clone(&self).pump(from_caller, to_callee, caller, callee));
        tokio::spawn(self.pump(from_callee, to_caller, callee, caller));
        Ok(near)
    }

    /// The end of a stream travels like its bytes.
    async fn pump(
        self: Arc<Self>,
        mut source: impl AsyncRead + Unpin,
        mut sink: impl AsyncWrite + Unpin,
        from: Machine,
        to: Machine,
    ) {
        let mut bytes = Vec::new();
        loop {
            bytes.clear();
            bytes.reserve(4096);
            let length = source.read_buf(&mut bytes).await.unwrap_or(0);
            self.carry(from, to).await;
            if length == 0 || sink.write_all(&bytes).await.is_err() {
                sink.shutdown().await.ok();
                return;
            }
        }
    }
}
