//! A stream's messages, read straight from its HTTP/2 body.
//!
//! tonic's reader copies every byte into a buffer that keeps the size of the largest message for
//! the stream's lifetime: 32 KiB for each open response to a prompt of 8,000 tokens. This reader
//! does not copy a message that arrives in one frame, and keeps no buffer between messages. Partial
//! messages count against the server's byte budget.

use std::pin::Pin;
use std::sync::Arc;

use bytes::Bytes;
use prost::Message;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::Body as _;

use super::limits::{BufferReservation, SharedStreamResources};
use crate::envoy::ProcessingRequest;
use crate::stream::{Event, ProtocolViolation};
use common_openai::{Refused, RefusedKind};

/// Compression flag and length, before every message (gRPC over HTTP/2).
const PREFIX_BYTES: usize = 5;

/// The initial size of a buffer, unless the message is shorter. Buffers grow by doubling.
const BUFFER_BYTES: usize = 16 << 10;

/// The limit for all headers of one message, by their size in memory (64 bytes extra for each).
pub(super) const HEADERS_BYTES_MAX: usize = 1 << 20;

/// All metadata and attributes of one message, in bytes.
const METADATA_BYTES_MAX: usize = 256 << 10;

/// Allowance for the first message's fields other than headers and metadata.
const FIRST_REST_BYTES: usize = 4 << 10;

/// Why no further message can be read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum MessageReadError {
    /// The gateway has left, or what it sends is not gRPC.
    Disconnected,
    /// A message is longer than this many bytes.
    Message(usize),
    /// Headers, or trailers, are longer than [`HEADERS_BYTES_MAX`].
    Headers,
    /// Metadata and attributes are longer than [`METADATA_BYTES_MAX`].
    Metadata,
    /// The server's byte budget is exhausted.
    Crowded,
}

impl MessageReadError {
    /// The event while the request is pending, when it can still be refused.
    pub(super) fn during_request(self) -> Event {
        let refused = match self {
            Self::Disconnected => return Event::Reset,
            Self::Crowded => Refused::new(
                RefusedKind::Crowded,
                "this endpoint picker has reached its memory limit for requests",
            ),
            Self::Message(most) => Refused::new(
                RefusedKind::TooLarge,
                format!(
                    "one message of the request is longer than {most} bytes: send smaller parts"
                ),
            ),
            Self::Headers => Refused::new(
                RefusedKind::HeadersTooLarge,
                format!(
                    "the request's headers are longer than {HEADERS_BYTES_MAX} bytes: \
                     send fewer or shorter"
                ),
            ),
            Self::Metadata => Refused::new(
                RefusedKind::HeadersTooLarge,
                format!(
                    "the gateway's metadata and attributes are longer than {METADATA_BYTES_MAX} \
                     bytes: a subset hint must be shorter"
                ),
            ),
        };
        Event::Refused(refused)
    }

    /// The event after the request has been sent on, when its response can only be aborted.
    pub(super) fn during_response(self) -> Event {
        match self {
            Self::Disconnected => Event::Reset,
            Self::Crowded => Event::Overrun(ProtocolViolation::Crowded),
            Self::Message(_) | Self::Headers | Self::Metadata => {
                Event::Overrun(ProtocolViolation::TooLong)
            }
        }
    }
}

pub(super) struct GrpcMessageReader {
    body: Body,
    context: Arc<SharedStreamResources>,
    /// Received bytes that are not parsed yet.
    part: Bytes,
    /// The beginning of a message, with its prefix.
    partial: Vec<u8>,
    held: BufferReservation,
    /// No message has come yet.
    is_first: bool,
}

impl GrpcMessageReader {
    pub(super) fn new(body: Body, context: &Arc<SharedStreamResources>) -> Self {
        Self {
            body,
            context: Arc::clone(context),
            part: Bytes::new(),
            partial: Vec::new(),
            held: BufferReservation::new(context),
            is_first: true,
        }
    }

    /// The next message; `None` when the gateway has finished sending. Cancel-safe.
    pub(super) async fn next(&mut self) -> Result<Option<ProcessingRequest>, MessageReadError> {
        loop {
            if let Some(bytes) = self.message()? {
                self.is_first = false;
                return decode(bytes).map(Some);
            }

            match next_part(&mut self.body).await {
                Some(Ok(part)) => self.part = part,
                Some(Err(_)) => return Err(MessageReadError::Disconnected),
                None if self.partial.is_empty() => return Ok(None),
                None => return Err(MessageReadError::Disconnected),
            }
        }
    }

    /// Reads to the end of the stream and keeps nothing.
    pub(super) async fn drain(mut self) {
        while let Some(Ok(_)) = next_part(&mut self.body).await {}
    }

    /// Frees the partial message.
    pub(super) fn discard_partial(&mut self) {
        self.partial = Vec::new();
        self.held.release();
    }

    /// The next message, if the received bytes complete one.
    fn message(&mut self) -> Result<Option<Bytes>, MessageReadError> {
        // A message that lies whole in one frame is not copied.
        if self.partial.is_empty()
            && let Some(end) = self.end_of(&self.part)?
            && end <= self.part.len()
        {
            return Ok(Some(self.part.split_to(end).slice(PREFIX_BYTES..)));
        }

        while !self.part.is_empty() {
            let end = self.end_of(&self.partial)?.unwrap_or(PREFIX_BYTES);
            let more = self.part.len().min(end - self.partial.len());
            self.reserve(more, end)?;
            self.partial.extend_from_slice(&self.part.split_to(more));

            if self.end_of(&self.partial)? == Some(self.partial.len()) {
                let message = Bytes::from(std::mem::take(&mut self.partial));
                self.held.release();
                return Ok(Some(message.slice(PREFIX_BYTES..)));
            }
        }
        Ok(None)
    }

    /// The end of the message that starts with `bytes`; `None` until its prefix is complete. The
    /// first message has no body, so an oversized one is rejected unread.
    fn end_of(&self, bytes: &[u8]) -> Result<Option<usize>, MessageReadError> {
        let Some(&[compression, length @ ..]) = bytes.first_chunk::<PREFIX_BYTES>() else {
            return Ok(None);
        };
        if compression != 0 {
            return Err(MessageReadError::Disconnected);
        }

        let length = u32::from_be_bytes(length) as usize;
        if self.is_first && length > HEADERS_BYTES_MAX + METADATA_BYTES_MAX + FIRST_REST_BYTES {
            return Err(MessageReadError::Headers);
        }
        let most = self.context.settings.message_bytes_max;
        if length > most {
            return Err(MessageReadError::Message(most));
        }
        Ok(Some(PREFIX_BYTES + length))
    }

    /// Grows the buffer for `more` bytes of a message that ends at `end`. Charges the budget before
    /// it allocates.
    fn reserve(&mut self, more: usize, end: usize) -> Result<(), MessageReadError> {
        let capacity = self.partial.capacity();
        let needed = self.partial.len() + more;
        if needed <= capacity {
            return Ok(());
        }

        let grown = needed.max(2 * capacity).max(BUFFER_BYTES).min(end);
        if !self.held.hold_small(grown - capacity) {
            return Err(MessageReadError::Crowded);
        }
        self.partial.reserve_exact(grown - self.partial.len());
        Ok(())
    }
}

/// Checks the sizes of headers and metadata while they are still encoded.
fn decode(bytes: Bytes) -> Result<ProcessingRequest, MessageReadError> {
    let message = ProcessingRequest::decode(bytes).map_err(|_| MessageReadError::Disconnected)?;

    if message.headers_bytes() > HEADERS_BYTES_MAX {
        return Err(MessageReadError::Headers);
    }
    if message.metadata_bytes() > METADATA_BYTES_MAX {
        return Err(MessageReadError::Metadata);
    }
    Ok(message)
}

async fn next_part(body: &mut Body) -> Option<Result<Bytes, Status>> {
    loop {
        let frame = std::future::poll_fn(|cx| Pin::new(&mut *body).poll_frame(cx)).await?;
        match frame.map(|frame| frame.into_data().ok()) {
            Ok(Some(part)) => return Some(Ok(part)),
            // The stream's trailers are ignored.
            Ok(None) => {}
            Err(status) => return Some(Err(status)),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use async_trait::async_trait;
    use envoy_types::pb::envoy::service::ext_proc::v3::processing_request::Request;
    use envoy_types::pb::envoy::service::ext_proc::v3::{HttpBody, ProcessingRequest};
    use http_body::Frame;
    use http_body_util::StreamBody;
    use tokio_util::sync::CancellationToken;

    use super::*;
    use crate::{Settings, StreamStats};
    use common_openai::Refused;
    use router_decision::{Decide, RouteRequest, Routed};

    struct NeverDecides;

    #[async_trait]
    impl Decide for NeverDecides {
        async fn decide(&self, _: RouteRequest) -> Result<Routed, Refused> {
            std::future::pending().await
        }
    }

    fn context(buffered_bytes_max: usize) -> Arc<SharedStreamResources> {
        let settings = Settings {
            buffered_bytes_max,
            ..Settings::default()
        };
        let stats = Arc::new(StreamStats::default());
        let stop = CancellationToken::new();
        Arc::new(SharedStreamResources::new(
            Arc::new(NeverDecides),
            settings,
            stats,
            stop,
        ))
    }

    fn framed(announced: usize, bytes: &[u8]) -> Vec<u8> {
        let length = u32::try_from(announced).unwrap().to_be_bytes();
        [&[0][..], &length, bytes].concat()
    }

    fn body_message(bytes: usize) -> Vec<u8> {
        let mut body = HttpBody::default();
        body.body = vec![b'x'; bytes];
        let mut message = ProcessingRequest::default();
        message.request = Some(Request::RequestBody(body));

        let encoded = message.encode_to_vec();
        framed(encoded.len(), &encoded)
    }

    /// Messages that come in parts of so many bytes.
    fn messages(
        bytes: &[u8],
        part: usize,
        context: &Arc<SharedStreamResources>,
    ) -> GrpcMessageReader {
        let parts = bytes.chunks(part).map(Bytes::copy_from_slice);
        let frames: Vec<_> = parts
            .map(|part| Ok::<_, Infallible>(Frame::data(part)))
            .collect();
        let body = StreamBody::new(futures::stream::iter(frames));
        GrpcMessageReader::new(Body::new(body), context)
    }

    async fn body_bytes(
        messages: &mut GrpcMessageReader,
    ) -> Result<Option<usize>, MessageReadError> {
        let message = messages.next().await?;
        Ok(message.map(|message| message.request_body.map_or(0, |body| body.bytes.len())))
    }

    #[tokio::test]
    async fn grpc_messages_are_read_across_any_chunking_and_free_their_buffer() {
        let context = context(1 << 20);
        let sent = [3, 0, 300_000, 7];
        let bytes = sent.map(body_message).concat();

        for part in [1, 4, 20, 16_384, bytes.len()] {
            let mut messages = messages(&bytes, part, &context);
            for one in sent {
                assert_eq!(body_bytes(&mut messages).await, Ok(Some(one)), "{part}");
                assert_eq!(context.stats.bytes_buffered.get(), 0);
                assert_eq!(messages.partial.capacity(), 0);
            }
            assert_eq!(body_bytes(&mut messages).await, Ok(None));
        }
    }

    #[tokio::test]
    async fn truncated_message_counts_as_buffered_until_dropped() {
        let context = context(1 << 20);
        let bytes = framed(400_000, &[b'x'; 100_000]);
        let mut cut = messages(&bytes, 16_384, &context);
        assert_eq!(
            body_bytes(&mut cut).await,
            Err(MessageReadError::Disconnected)
        );
        let counted = context.stats.bytes_buffered.get();
        assert!((100_000..=200_000).contains(&counted), "{counted}");
        drop(cut);
        assert_eq!(context.stats.bytes_buffered.get(), 0);
    }

    #[tokio::test]
    async fn exhausted_buffer_budget_admits_only_short_messages() {
        let context = context(10_000);
        let long = framed(100_000, &[b'x'; 90_000]);
        let mut long = messages(&long, 16_384, &context);
        assert_eq!(body_bytes(&mut long).await, Err(MessageReadError::Crowded));
        let mut short = messages(&body_message(50_000), 16_384, &context);
        assert_eq!(body_bytes(&mut short).await, Ok(Some(50_000)));
    }

    #[tokio::test]
    async fn oversized_length_prefix_is_refused_before_the_payload() {
        let context = context(1 << 30);
        for length in [2 * HEADERS_BYTES_MAX, 60 * HEADERS_BYTES_MAX] {
            let mut head = messages(&framed(length, b""), 5, &context);
            assert_eq!(body_bytes(&mut head).await, Err(MessageReadError::Headers));
        }

        let most = context.settings.message_bytes_max;
        let bytes = [framed(0, b""), framed(most + 1, b"")].concat();
        let mut later = messages(&bytes, 5, &context);
        assert_eq!(body_bytes(&mut later).await, Ok(Some(0)));
        assert_eq!(
            body_bytes(&mut later).await,
            Err(MessageReadError::Message(most))
        );
    }

    #[tokio::test]
    async fn malformed_grpc_frame_ends_the_stream() {
        let context = context(1 << 20);
        for bytes in [
            vec![0],
            vec![1, 0, 0, 0, 0],
            framed(3, b"x"),
            framed(1, b"\xff"),
        ] {
            let mut broken = messages(&bytes, 100, &context);
            assert_eq!(
                body_bytes(&mut broken).await,
                Err(MessageReadError::Disconnected)
            );
        }
    }
}
