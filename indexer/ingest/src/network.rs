//! The connections to engines' sockets.
//!
//! The crate's unit tests replace this module by `simulation::network`, so every connection must be
//! made through it.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use socket2::{SockRef, TcpKeepalive};
use tokio::net::TcpStream;

/// How often the system probes a silent engine, and after how many lost probes it ends the
/// connection. A host that vanishes closes none. There are no probes while a heartbeat is on its way,
/// so an engine that has heartbeats keeps its connection through a silence.
const KEEPALIVE: Duration = Duration::from_secs(1);
const KEEPALIVE_PROBES: u32 = 3;

pub(crate) type Socket = TcpStream;

/// Connects to the first of the addresses that accepts, and returns that one too.
pub(crate) async fn connect(addresses: &[SocketAddr]) -> io::Result<(Socket, SocketAddr)> {
    let stream = TcpStream::connect(addresses).await?;
    let remote = stream.peer_addr()?;
    Ok((prepared(stream)?, remote))
}

/// A connection that was made or accepted, with its options set.
pub(crate) fn prepared(stream: TcpStream) -> io::Result<Socket> {
    let keepalive = TcpKeepalive::new()
        .with_time(KEEPALIVE)
        .with_interval(KEEPALIVE)
        .with_retries(KEEPALIVE_PROBES);
    SockRef::from(&stream).set_tcp_keepalive(&keepalive)?;
    stream.set_nodelay(true)?;
    Ok(stream)
}
