//! The HTTP/2 settings of all servers.

use std::time::Duration;

use hyper_util::rt::{TokioExecutor, TokioTimer};
use hyper_util::server::conn::auto;
use tonic::transport::Server;

/// The calls of one connection that may be cancelled before the server has accepted them. One more
/// ends the connection, with all its calls. h2's default is 20, which a busy client's deadlines
/// exceed when the server pauses for a tenth of a second.
const CANCELLED_STREAMS_MAX: usize = 16_384;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Http2Settings {
    /// Concurrent calls on one connection.
    pub streams_max: Option<u32>,
    /// What a client may send on one stream in a round trip.
    pub stream_window_bytes: u32,
    /// The most unread data of a connection. It exceeds a stream's window, so that a stream that is
    /// not read does not stop the others.
    pub connection_window_bytes: u32,
    /// Each frame costs a poll of the connection, and most prompts would need several frames of
    /// HTTP/2's default 16 KiB. A connection buffers at most one incomplete frame.
    pub frame_bytes: u32,
    /// The idle time after which a connection is pinged.
    pub ping_interval: Duration,
    /// A connection is closed if it has not answered a ping within this time.
    pub ping_timeout: Duration,
}

impl Default for Http2Settings {
    fn default() -> Self {
        Self {
            streams_max: None,
            stream_window_bytes: 8 << 20,
            connection_window_bytes: 16 << 20,
            frame_bytes: 256 << 10,
            ping_interval: Duration::from_secs(30),
            ping_timeout: Duration::from_secs(20),
        }
    }
}

impl Http2Settings {
    #[must_use]
    pub fn grpc_server(self) -> Server {
        Server::builder()
            .max_concurrent_streams(self.streams_max)
            .initial_stream_window_size(self.stream_window_bytes)
            .initial_connection_window_size(self.connection_window_bytes)
            .max_frame_size(self.frame_bytes)
            .http2_keepalive_interval(Some(self.ping_interval))
            .http2_keepalive_timeout(Some(self.ping_timeout))
            .http2_max_pending_accept_reset_streams(Some(CANCELLED_STREAMS_MAX))
            // This limit counts over a connection's whole life, so late frames of calls that have
            // ended would reach it.
            .http2_max_local_error_reset_streams(None)
    }

    /// A server of HTTP/1.1 and HTTP/2.
    #[must_use]
    pub fn http_server(self) -> auto::Builder<TokioExecutor> {
        let mut server = auto::Builder::new(TokioExecutor::new());
        server
            .http2()
            .timer(TokioTimer::new())
            .max_concurrent_streams(self.streams_max)
            .initial_stream_window_size(self.stream_window_bytes)
            .initial_connection_window_size(self.connection_window_bytes)
            .max_frame_size(self.frame_bytes)
            .keep_alive_interval(self.ping_interval)
            .keep_alive_timeout(self.ping_timeout)
            .max_pending_accept_reset_streams(CANCELLED_STREAMS_MAX);
        server
    }
}
