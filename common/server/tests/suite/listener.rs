//! Listening sockets.

#![cfg(target_os = "linux")]

use std::time::Duration;

use common_server::config::ListenAddress;
use tokio::net::TcpStream;
use tokio::time::timeout;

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
