//! Listening sockets.

#![cfg(target_os = "linux")]

use std::net::{IpAddr, SocketAddr};
use std::pin::pin;
use std::time::Duration;

use common_server::config::ListenAddress;
use common_server::listener::{Listener, ListenerSettings};
use futures::StreamExt;
use tokio::net::{TcpSocket, TcpStream};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

#[tokio::test]
async fn listener_holds_a_burst_of_connections_until_they_are_accepted() {
    let system_limit = std::fs::read_to_string("/proc/sys/net/core/somaxconn").unwrap();
    let clients = system_limit.trim().parse::<usize>().unwrap().min(500);
    let listener = ListenAddress::loopback(0).bind().await.unwrap();
    let address = listener.local_addr().unwrap();

    // Nobody accepts, so a client beyond the backlog would never connect.
    for _ in 0..clients {
        let connected = timeout(Duration::from_secs(20), TcpStream::connect(address)).await;
        connected.expect("room in the backlog").unwrap();
    }
}

#[tokio::test]
async fn strangers_connections_leave_a_known_host_its_own() {
    let known: IpAddr = [127, 0, 0, 1].into();
    let stranger: IpAddr = [127, 0, 0, 9].into();
    let tcp = ListenAddress::loopback(0).bind().await.unwrap();
    let address = tcp.local_addr().unwrap();
    let settings = ListenerSettings {
        connections_max: 1,
        ..ListenerSettings::default()
    };
    let listener = Listener::new(tcp, settings, CancellationToken::new());
    let listener = listener.with_known_hosts(move |host| host == known);
    let mut incoming = pin!(listener.grpc(Duration::MAX));

    // With one limit for both, the second connection would wait for the first to be closed.
    let mut open = Vec::new();
    for host in [stranger, known] {
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind(SocketAddr::new(host, 0)).unwrap();
        let client = socket.connect(address).await.unwrap();

        let accepted = timeout(Duration::from_secs(20), incoming.next()).await;
        open.push((client, accepted.expect("a free permit").unwrap().unwrap()));
    }

    for (client, accepted) in open {
        assert_eq!(accepted.client().address(), client.local_addr().ok());
    }
}
