//! A TCP proxy whose link can be made slow, silent or cut.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use anyhow::{Context, Result};
use bytes::Bytes;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::Instant;

/// Bytes read at once.
const CHUNK: usize = 64 << 10;

/// Chunks buffered per direction.
const IN_FLIGHT: usize = 64;

/// How well a connection works.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LinkQuality {
    Open,
    /// Every byte is delayed by this time.
    Delayed(Duration),
    /// As `Delayed`, and the proxy's connections share this many Mbit/s in each direction.
    Narrow {
        delay: Duration,
        megabits: u32,
    },
    /// Packets are dropped silently. The bytes arrive once the link works again, as with TCP's
    /// retransmission.
    Held,
    /// Connections are closed, and new ones too.
    Cut,
}

/// A listening proxy; ends when dropped.
#[derive(Debug)]
pub struct Proxy {
    address: SocketAddr,
    lanes: Arc<[DirectionTraffic; 2]>,
    _accepting: JoinSet<()>,
}

/// One direction of all connections.
#[derive(Debug, Default)]
struct DirectionTraffic {
    bytes: AtomicU64,
    busy_until: Mutex<Option<Instant>>,
}

impl DirectionTraffic {
    /// When a chunk is at the other end; `None`: at once.
    fn pass(&self, arrived: Instant, bytes: usize, quality: LinkQuality) -> Option<Instant> {
        self.bytes.fetch_add(bytes as u64, Ordering::Relaxed);
        match quality {
            LinkQuality::Delayed(delay) => Some(arrived + delay),
            LinkQuality::Narrow { delay, megabits } => {
                let mut busy = self
                    .busy_until
                    .lock()
                    .unwrap_or_else(PoisonError::into_inner);
                let sending = Duration::from_micros(8 * bytes as u64) / megabits.max(1);
                let sent = busy.map_or(arrived, |until| until.max(arrived)) + sending;
                Some(*busy.insert(sent) + delay)
            }
            _ => None,
        }
    }
}

impl Proxy {
    /// Forwards connections from `port` of 127.0.0.1 (0: any) to `target`. `link` maps a client's
    /// source port to the quality of its connection.
    pub async fn start(
        port: u16,
        target: SocketAddr,
        link: impl Fn(u16) -> watch::Receiver<LinkQuality> + Send + Sync + 'static,
    ) -> Result<Self> {
        Self::start_routing(port, move |client_port| (target, link(client_port))).await
    }

    /// As [`Self::start`], but `route` also chooses the target of each connection.
    pub async fn start_routing(
        port: u16,
        route: impl Fn(u16) -> (SocketAddr, watch::Receiver<LinkQuality>) + Send + Sync + 'static,
    ) -> Result<Self> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port)).await;
        let listener = listener.with_context(|| format!("proxy port {port}"))?;
        let address = listener.local_addr()?;
        let lanes = Arc::<[DirectionTraffic; 2]>::default();
        let shared = Arc::clone(&lanes);
        let accepting = async move {
            while let Ok((client, peer)) = listener.accept().await {
                let (target, quality) = route(peer.port());
                tokio::spawn(serve(client, target, quality, Arc::clone(&shared)));
            }
        };
        Ok(Self {
            address,
            lanes,
            _accepting: JoinSet::from_iter([accepting]),
        })
    }

    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// The bytes that have passed, in both directions.
    pub fn bytes(&self) -> u64 {
        let lanes = self.lanes.iter();
        lanes.map(|lane| lane.bytes.load(Ordering::Relaxed)).sum()
    }
}

/// Forwards both directions until either side closes or the link is cut.
async fn serve(
    client: TcpStream,
    target: SocketAddr,
    mut quality: watch::Receiver<LinkQuality>,
    lanes: Arc<[DirectionTraffic; 2]>,
) {
    if passing(&mut quality)
        .await
        .is_none_or(|it| it == LinkQuality::Cut)
    {
        return;
    }
    let Ok(server) = TcpStream::connect(target).await else {
        return;
    };
    let _ = (client.set_nodelay(true), server.set_nodelay(true));
    let (client_read, client_write) = client.into_split();
    let (server_read, server_write) = server.into_split();
    let mut cut = quality.clone();
    let cut = async {
        if cut
            .wait_for(|quality| *quality == LinkQuality::Cut)
            .await
            .is_err()
        {
            // Without a sender the link can never be cut.
            std::future::pending::<()>().await;
        }
    };
    tokio::select! {
        () = forward(client_read, server_write, quality.clone(), &lanes[0]) => {}
        () = forward(server_read, client_write, quality, &lanes[1]) => {}
        () = cut => {}
    }
}

/// Forwards one direction with the link's delay.
async fn forward(
    mut from: OwnedReadHalf,
    mut to: OwnedWriteHalf,
    mut quality: watch::Receiver<LinkQuality>,
    lane: &DirectionTraffic,
) {
    let (sender, mut receiver) = mpsc::channel::<(Instant, Bytes)>(IN_FLIGHT);
    let read = async move {
        let mut buffer = vec![0; CHUNK];
        while let Ok(length @ 1..) = from.read(&mut buffer).await {
            let chunk = Bytes::copy_from_slice(&buffer[..length]);
            if sender.send((Instant::now(), chunk)).await.is_err() {
                break;
            }
        }
    };
    let write = async move {
        while let Some((arrived, chunk)) = receiver.recv().await {
            let Some(quality) = passing(&mut quality).await else {
                break;
            };
            if let Some(there) = lane.pass(arrived, chunk.len(), quality) {
                tokio::time::sleep_until(there).await;
            }
            if to.write_all(&chunk).await.is_err() {
                break;
            }
        }
    };
    // Bytes read before the close are still delivered.
    tokio::join!(read, write);
}

/// Waits while the link is held. `None` if its sender was dropped meanwhile.
async fn passing(quality: &mut watch::Receiver<LinkQuality>) -> Option<LinkQuality> {
    let passing = quality.wait_for(|quality| *quality != LinkQuality::Held);
    Some(*passing.await.ok()?)
}

#[cfg(test)]
mod tests {
    use tokio::time::timeout;

    use super::*;

    const LONG: Duration = Duration::from_secs(60);

    /// A connection through a proxy to an echo, and what changes its link.
    async fn through() -> (Proxy, TcpStream, watch::Sender<LinkQuality>) {
        let echo = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let target = echo.local_addr().unwrap();
        tokio::spawn(async move {
            while let Ok((stream, _)) = echo.accept().await {
                let (mut read, mut write) = stream.into_split();
                tokio::spawn(async move { tokio::io::copy(&mut read, &mut write).await });
            }
        });
        let (link, quality) = watch::channel(LinkQuality::Open);
        let proxy = Proxy::start(0, target, move |_| quality.clone()).await;
        let proxy = proxy.unwrap();
        let mut stream = TcpStream::connect(proxy.address()).await.unwrap();
        say(&mut stream).await;
        hear(&mut stream).await;
        (proxy, stream, link)
    }

    async fn say(stream: &mut TcpStream) {
        stream.write_all(b"hello").await.unwrap();
    }

    async fn hear(stream: &mut TcpStream) {
        let mut heard = [0; 5];
        let read = stream.read_exact(&mut heard);
        timeout(LONG, read).await.unwrap().unwrap();
        assert_eq!(&heard, b"hello");
    }

    #[tokio::test]
    async fn held_link_delivers_its_data_after_healing() {
        let (_proxy, mut stream, link) = through().await;
        link.send_replace(LinkQuality::Held);
        say(&mut stream).await;
        let mut byte = [0];
        let nothing = timeout(Duration::from_millis(200), stream.peek(&mut byte)).await;
        assert!(nothing.is_err(), "{nothing:?}");
        link.send_replace(LinkQuality::Open);
        hear(&mut stream).await;
    }

    #[test]
    fn chunks_queue_on_a_narrow_link() {
        let (lane, now, delay) = (
            DirectionTraffic::default(),
            Instant::now(),
            Duration::from_millis(20),
        );
        let pass = || {
            lane.pass(
                now,
                12_500,
                LinkQuality::Narrow {
                    delay,
                    megabits: 100,
                },
            )
        };

        let expected = [21, 22].map(|ms| Some(now + Duration::from_millis(ms)));
        assert_eq!([pass(), pass()], expected);
    }

    #[tokio::test]
    async fn a_cut_link_ends_its_connections() {
        let (_proxy, mut stream, link) = through().await;
        link.send_replace(LinkQuality::Cut);
        let end = timeout(LONG, stream.read(&mut [0])).await.unwrap();
        assert!(matches!(end, Ok(0) | Err(_)), "{end:?}");
    }

    #[tokio::test]
    async fn slow_link_delays_both_directions() {
        let (_proxy, mut stream, link) = through().await;
        link.send_replace(LinkQuality::Delayed(Duration::from_millis(60)));
        let began = Instant::now();
        say(&mut stream).await;
        hear(&mut stream).await;
        assert!(began.elapsed() >= Duration::from_millis(120));
    }
}
