//! The reads and writes that hyper makes at a client's or an engine's connection.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll};

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, ReadBuf};

use crate::wakes::WakeFilter;

/// hyper doubles its buffer whenever a read fills it, and keeps it for as long as the connection lasts. With
/// this limit the buffer stays at 16 KiB, however long a prompt is.
const CLIENT_READ_BYTES_MAX: u64 = (16 << 10) - 1;

/// Long events are rare, so the buffer for an engine keeps its first size of 8 KiB.
const ENGINE_READ_BYTES_MAX: u64 = (8 << 10) - 1;

/// Up to this length, copying a chunk and its framing together costs less than a vectored write.
const JOINED_BYTES_MAX: usize = 512;

pub(crate) struct Socket<S> {
    stream: S,
    read_bytes_max: u64,
    /// `None` where nearly every poll finds data.
    reads: Option<WakeFilter>,
    /// Before the first read, a flush may drive the TLS handshake, and take the socket's wakes away from the filter.
    has_read: bool,
}

impl<S> Socket<S> {
    /// With each chunk of a response, hyper looks whether the client has left.
    pub(crate) fn of_client(stream: S) -> Self {
        let reads = Some(WakeFilter::default());
        Self {
            stream,
            read_bytes_max: CLIENT_READ_BYTES_MAX,
            reads,
            has_read: false,
        }
    }

    pub(crate) fn of_engine(stream: S) -> Self {
        Self {
            stream,
            read_bytes_max: ENGINE_READ_BYTES_MAX,
            reads: None,
            has_read: false,
        }
    }

    pub(crate) fn into_inner(self) -> S {
        self.stream
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Socket<S> {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let Self {
            stream,
            read_bytes_max,
            reads,
            has_read,
        } = self.get_mut();
        let mut limited = stream.take(*read_bytes_max);
        let mut read = |cx: &mut Context<'_>| Pin::new(&mut limited).poll_read(cx, buffer);

        let polled = match reads {
            Some(filter) if *has_read => filter.poll(cx, read),
            _ => read(cx),
        };
        *has_read |= polled.is_ready();
        polled
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Socket<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let mut joined = [0; JOINED_BYTES_MAX];
        let mut length = 0;
        for part in parts {
            let Some(room) = joined.get_mut(length..length + part.len()) else {
                return Pin::new(&mut self.stream).poll_write_vectored(cx, parts);
            };
            room.copy_from_slice(part);
            length += part.len();
        }
        self.poll_write(cx, &joined[..length])
    }

    /// Otherwise hyper copies every body into a buffer that it keeps.
    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn socket_reads_never_fill_16_kib_from_a_client_or_8_kib_from_an_engine() {
        let body = vec![b'x'; 100_000];

        for (mut socket, mut buffer) in [
            (Socket::of_client(&body[..]), vec![0; 16 << 10]),
            (Socket::of_engine(&body[..]), vec![0; 8 << 10]),
        ] {
            let length = socket.read(&mut buffer).await.unwrap();
            assert!((1..buffer.len()).contains(&length), "{length}");
        }
    }
}
