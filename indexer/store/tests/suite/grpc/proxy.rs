//! The network between a client and a node, to be broken at will.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt, copy, copy_bidirectional};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinHandle;

/// What happens to connections.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Mode {
    /// They pass.
    Pass,
    /// They pass at most 500 kB a second to the node, whatever mode follows.
    Slow,
    /// They are closed at once; open ones too.
    Cut,
    /// They are taken, and nothing more is heard; open ones freeze.
    Silent,
}

pub(crate) struct Proxy {
    pub(crate) address: String,
    mode: watch::Sender<Mode>,
    target: watch::Sender<SocketAddr>,
    connections: Arc<AtomicUsize>,
    running: JoinHandle<()>,
}

impl Drop for Proxy {
    fn drop(&mut self) {
        self.running.abort();
        self.mode.send_replace(Mode::Cut);
    }
}

impl Proxy {
    pub(crate) async fn to(target: SocketAddr, mode: Mode) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let address = listener.local_addr().expect("bound").to_string();
        let (mode, modes) = watch::channel(mode);
        let (target, targets) = watch::channel(target);
        let connections = Arc::new(AtomicUsize::new(0));
        let counted = Arc::clone(&connections);
        let running = tokio::spawn(async move {
            loop {
                let (client, _) = listener.accept().await.expect("accepts");
                counted.fetch_add(1, Ordering::Relaxed);
                tokio::spawn(carry(client, *targets.borrow(), modes.clone()));
            }
        });
        Self {
            address,
            mode,
            target,
            connections,
            running,
        }
    }

    pub(crate) fn set(&self, mode: Mode) {
        self.mode.send_replace(mode);
    }

    /// Open connections stay where they are, as after a change in DNS.
    pub(crate) fn lead_to(&self, target: SocketAddr) {
        self.target.send_replace(target);
    }

    /// Connections taken so far.
    pub(crate) fn connections(&self) -> usize {
        self.connections.load(Ordering::Relaxed)
    }
}

async fn carry(mut client: TcpStream, target: SocketAddr, mut modes: watch::Receiver<Mode>) {
    if *modes.borrow() == Mode::Slow {
        return carry_slowly(client, target).await;
    }
    if *modes.borrow_and_update() == Mode::Pass {
        let mut server = TcpStream::connect(target).await.expect("the node listens");
        tokio::select! {
            _ = copy_bidirectional(&mut client, &mut server) => return,
            _ = modes.wait_for(|mode| *mode != Mode::Pass) => {}
        }
        // Frozen: both ends stay open, and nothing is carried.
        let _ = modes.wait_for(|mode| *mode == Mode::Cut).await;
        drop(server);
        return;
    }
    let _ = modes.wait_for(|mode| *mode != Mode::Silent).await;
}

async fn carry_slowly(mut client: TcpStream, target: SocketAddr) {
    let mut server = TcpStream::connect(target).await.expect("the node listens");
    let (mut from_client, mut to_client) = client.split();
    let (mut from_server, mut to_server) = server.split();

    let sending = async {
        let mut piece = vec![0; 10_000];
        while let Ok(read @ 1..) = from_client.read(&mut piece).await
            && to_server.write_all(&piece[..read]).await.is_ok()
        {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::select! {
        () = sending => {}
        _ = copy(&mut from_server, &mut to_client) => {}
    }
}
