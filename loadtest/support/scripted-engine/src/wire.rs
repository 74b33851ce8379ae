//! Just enough HTTP/1.1. It costs less than a real server, and can break off anywhere.

use tokio::io::{AsyncReadExt, DuplexStream};

pub const STREAM_HEAD: &str =
    "HTTP/1.1 200 OK\r\ncontent-type: text/event-stream\r\ntransfer-encoding: chunked\r\n\r\n";
pub const STREAM_END: &str = "0\r\n\r\n";

const PIPE_BYTES: usize = 16 << 10;

pub fn pipe() -> (DuplexStream, DuplexStream) {
    tokio::io::duplex(PIPE_BYTES)
}

/// Whatever has arrived. `None` once the connection is closed.
///
/// That is a whole message if one thread runs everything, and the message fits into a pipe.
pub async fn read(stream: &mut (impl AsyncReadExt + Unpin)) -> Option<String> {
    let mut bytes = Vec::with_capacity(PIPE_BYTES);
    let length = stream.read_buf(&mut bytes).await.ok()?;
    (length > 0).then(|| String::from_utf8(bytes).unwrap())
}

pub fn response(status: u16, body: &str) -> String {
    let length = body.len();
    format!(
        "HTTP/1.1 {status} x\r\ncontent-type: application/json\r\ncontent-length: {length}\r\n\r\n{body}"
    )
}

pub fn chunk(text: &str) -> String {
    format!("{:x}\r\n{text}\r\n", text.len())
}

pub fn status_of(response: &str) -> Option<u16> {
    response.strip_prefix("HTTP/1.1 ")?.get(..3)?.parse().ok()
}

pub fn body_of(message: &str) -> &str {
    message.split_once("\r\n\r\n").unwrap_or_default().1
}
