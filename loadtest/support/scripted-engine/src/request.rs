//! One request, and the ways in which a script answers it.

use std::net::SocketAddr;
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::time::timeout;

use crate::wire;

/// Longer than anything takes that works.
pub const PATIENCE: Duration = Duration::from_secs(20);

/// A socket or a pipe.
pub trait Connection: AsyncRead + AsyncWrite + Send + Sync + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Sync + Unpin> Connection for T {}

/// A request as an engine reads it. Dropping it closes the connection.
pub struct ReceivedRequest {
    pub head: String,
    pub body: String,
    /// The engine's own address.
    pub address: SocketAddr,
    pub stream: Box<dyn Connection>,
}

impl ReceivedRequest {
    pub(crate) async fn read(mut stream: Box<dyn Connection>, address: SocketAddr) -> Option<Self> {
        let mut bytes = Vec::with_capacity(1024);
        loop {
            let text = String::from_utf8_lossy(&bytes);
            if let Some((head, body)) = text.split_once("\r\n\r\n")
                && body.len() >= body_bytes(head)
            {
                return Some(Self {
                    head: head.to_owned(),
                    body: body.to_owned(),
                    address,
                    stream,
                });
            }

            if stream.read_buf(&mut bytes).await.ok()? == 0 {
                return None;
            }
        }
    }

    /// The next request on the same connection.
    pub async fn next_request(self) -> Option<Self> {
        Self::read(self.stream, self.address).await
    }

    pub fn path(&self) -> &str {
        path_in(&self.head)
    }

    pub fn header(&self, name: &str) -> Option<&str> {
        header_in(&self.head, name)
    }

    /// A whole answer. Each of the `headers` ends with CR LF.
    pub async fn answer(&mut self, status: u16, headers: &str, body: &str) {
        let length = body.len();
        let head = format!("HTTP/1.1 {status} x\r\ncontent-length: {length}\r\n{headers}\r\n");
        self.write(&(head + body)).await;
    }

    /// The connection's last answer, with status 200.
    pub async fn answer_json(mut self, body: &str) {
        let headers = "connection: close\r\ncontent-type: application/json\r\n";
        self.answer(200, headers, body).await;
    }

    /// The beginning of an event stream.
    pub async fn stream(&mut self) {
        self.write(wire::STREAM_HEAD).await;
    }

    pub async fn event(&mut self, data: &str) {
        self.chunk(&format!("data: {data}\n\n")).await;
    }

    pub async fn chunk(&mut self, text: &str) {
        self.write(&wire::chunk(text)).await;
    }

    pub async fn end_stream(&mut self) {
        self.write(wire::STREAM_END).await;
    }

    /// Ends when the other side has closed the connection.
    pub async fn closed(&mut self) {
        let read = timeout(PATIENCE, self.stream.read_u8()).await;
        assert!(read.expect("still open").is_err());
    }

    /// As for a real engine, a client that has left is no error.
    pub(crate) async fn write(&mut self, text: &str) {
        self.stream.write_all(text.as_bytes()).await.ok();
    }
}

pub(crate) fn path_in(head: &str) -> &str {
    head.split(' ').nth(1).unwrap_or_default()
}

fn body_bytes(head: &str) -> usize {
    header_in(head, "content-length").map_or(0, |length| length.parse().unwrap())
}

fn header_in<'h>(head: &'h str, name: &str) -> Option<&'h str> {
    let mut headers = head.lines().filter_map(|line| line.split_once(": "));
    let (_, value) = headers.find(|(known, _)| known.eq_ignore_ascii_case(name))?;
    Some(value)
}
