//! Opens the sockets that servers listen on.

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr};

use socket2::SockRef;
use tokio::net::TcpListener;

/// The connections that may wait to be accepted. A further client repeats its SYN after a second.
/// The system lowers the number to its own limit, which is `net.core.somaxconn` on Linux.
const SYSTEM_QUEUE_LENGTH: i32 = 65_535;

/// Opens a listening socket. Without a host it listens on every interface, with IPv6 too if the
/// machine has it.
pub async fn bind(host: Option<&str>, port: u16) -> io::Result<TcpListener> {
    let listener = match host {
        Some(host) => TcpListener::bind((host, port)).await?,
        None => bind_every_interface(port).await?,
    };

    // Tokio asks for a backlog of 128. Listening again changes only that number.
    SockRef::from(&listener).listen(SYSTEM_QUEUE_LENGTH)?;
    Ok(listener)
}

async fn bind_every_interface(port: u16) -> io::Result<TcpListener> {
    match TcpListener::bind((Ipv6Addr::UNSPECIFIED, port)).await {
        Err(error) if error.kind() != io::ErrorKind::AddrInUse => {
            TcpListener::bind((Ipv4Addr::UNSPECIFIED, port)).await
        }
        bound => bound,
    }
}
