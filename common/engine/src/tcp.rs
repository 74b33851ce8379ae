//! Opens TCP connections to engines and peers, which the system ends when they are silent for too long.
//!
//! A connection can die while its endpoint answers on others, as when a NAT forgets it. Keepalive
//! alone does not notice that, because it sends no probes while sent bytes are unacknowledged.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use socket2::{SockRef, TcpKeepalive};
use tokio::net::TcpStream;

/// The default of `epp.response_patience`.
pub const DEFAULT_RESPONSE_PATIENCE: Duration = Duration::from_secs(60);

/// Leaves time to serve a request elsewhere within 30 s.
const USER_TIMEOUT_MIN: Duration = Duration::from_secs(25);

/// Linux refuses more.
const USER_TIMEOUT_MAX: Duration = Duration::from_millis(i32::MAX as u64);

/// The user timeout replaces the count of keepalive probes. Five probes fit into the shortest one, so
/// that a few lost packets do not end a long prefill.
const FIRST_PROBE_AFTER: Duration = Duration::from_secs(10);
const PROBE_INTERVAL: Duration = Duration::from_secs(3);

/// `TCP_USER_TIMEOUT`: how long the other host may acknowledge nothing. It also limits how long a live
/// server may read nothing of a body that exceeds its socket's buffer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct UserTimeout(Duration);

impl UserTimeout {
    /// Grows in proportion to an `epp.response_patience` above the default.
    #[must_use]
    pub fn for_patience(response_patience: Duration) -> Self {
        let factor = response_patience.div_duration_f64(DEFAULT_RESPONSE_PATIENCE);
        let timeout = USER_TIMEOUT_MIN.mul_f64(factor);
        Self(timeout.clamp(USER_TIMEOUT_MIN, USER_TIMEOUT_MAX))
    }
}

impl Default for UserTimeout {
    fn default() -> Self {
        Self(USER_TIMEOUT_MIN)
    }
}

pub(crate) async fn connect_tcp(
    address: SocketAddr,
    user_timeout: UserTimeout,
) -> io::Result<TcpStream> {
    let stream = TcpStream::connect(address).await?;
    stream.set_nodelay(true)?;

    let socket = SockRef::from(&stream);
    let keepalive = TcpKeepalive::new()
        .with_time(FIRST_PROBE_AFTER)
        .with_interval(PROBE_INTERVAL);
    socket.set_tcp_keepalive(&keepalive)?;

    // Other systems have only keepalive.
    #[cfg(target_os = "linux")]
    socket.set_tcp_user_timeout(Some(user_timeout.0))?;
    #[cfg(not(target_os = "linux"))]
    let _ = user_timeout;

    Ok(stream)
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use tokio::net::TcpListener;

    use super::*;

    async fn connect_with(response_patience: Duration) -> TcpStream {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let user_timeout = UserTimeout::for_patience(response_patience);
        let connected = connect_tcp(listener.local_addr().unwrap(), user_timeout).await;
        connected.unwrap()
    }

    #[tokio::test]
    async fn user_timeout_grows_with_response_patience_from_25_seconds() {
        for (patience_seconds, expected_seconds) in
            [(1, 25), (60, 25), (600, 250), (u64::MAX, 2_147_483)]
        {
            let stream = connect_with(Duration::from_secs(patience_seconds)).await;

            let timeout = SockRef::from(&stream).tcp_user_timeout().unwrap();
            assert_eq!(timeout.unwrap().as_secs(), expected_seconds);
        }
    }

    #[tokio::test]
    async fn five_keepalive_probes_fit_into_the_user_timeout() {
        let stream = connect_with(DEFAULT_RESPONSE_PATIENCE).await;
        let socket = SockRef::from(&stream);

        let first_probe = socket.tcp_keepalive_time().unwrap();
        let interval = socket.tcp_keepalive_interval().unwrap();
        assert!(socket.keepalive().unwrap());
        assert!(first_probe + 5 * interval <= socket.tcp_user_timeout().unwrap().unwrap());
    }
}
