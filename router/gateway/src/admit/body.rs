//! A request's body, read once and whole, in bounded memory.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use common_openai::{Refused, RefusedKind};
use http_body_util::BodyExt;
use hyper::body::{Body, Incoming};
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::timeout;

use super::semaphore::ResizableSemaphore;

/// How long the next piece of a body may take.
const PIECE_TIMEOUT: Duration = Duration::from_secs(60);

/// How long a refusal waits for the rest of its request's body.
const DISCARD_TIMEOUT: Duration = Duration::from_secs(2);

/// One semaphore permit stands for this many bytes.
const UNIT_BYTES: usize = 4 << 10;

/// The most that is preallocated for bytes that have not arrived.
const RESERVED_BYTES_MAX: usize = 1 << 20;

/// The memory for all bodies.
pub(crate) struct BodyMemoryBudget {
    units: ResizableSemaphore,
    body_bytes_max: AtomicUsize,
}

/// A body, and its share of the memory.
pub(crate) struct BufferedBody {
    pub(crate) bytes: Bytes,
    _memory: Option<OwnedSemaphorePermit>,
}

impl BodyMemoryBudget {
    pub(crate) fn new(body_bytes_max: usize, buffered_bytes_max: usize) -> Self {
        Self {
            units: ResizableSemaphore::new(buffered_bytes_max.div_ceil(UNIT_BYTES)),
            body_bytes_max: AtomicUsize::new(body_bytes_max),
        }
    }

    pub(crate) fn set_limits(&self, body_bytes_max: usize, buffered_bytes_max: usize) {
        self.units.set(buffered_bytes_max.div_ceil(UNIT_BYTES));
        self.body_bytes_max.store(body_bytes_max, Ordering::Relaxed);
    }

    pub(crate) async fn read(&self, mut body: Incoming) -> Result<BufferedBody, Refused> {
        let result = self.buffer(&mut body).await;
        if result
            .as_ref()
            .is_err_and(|refused| refused.kind == RefusedKind::Crowded)
        {
            discard(body).await;
        }
        result
    }

    async fn buffer(&self, body: &mut Incoming) -> Result<BufferedBody, Refused> {
        let announced = body
            .size_hint()
            .exact()
            .map(|bytes| usize::try_from(bytes).unwrap_or(usize::MAX));
        self.check_length(announced.unwrap_or(0))?;

        let Some(first) = next_piece(body).await? else {
            return Ok(BufferedBody {
                bytes: Bytes::new(),
                _memory: None,
            });
        };
        self.check_length(first.len())?;

        // Only received bytes count. Otherwise a few stalled uploads would block all clients.
        let mut memory = self.take(first.len())?;
        if body.is_end_stream() {
            return Ok(BufferedBody {
                bytes: first,
                _memory: memory,
            });
        }

        let expected = announced.unwrap_or(2 * first.len());
        let mut bytes = BytesMut::with_capacity(expected.min(RESERVED_BYTES_MAX));
        bytes.extend_from_slice(&first);
        while let Some(piece) = next_piece(body).await? {
            let length = bytes.len() + piece.len();
            self.check_length(length)?;
            self.grow(&mut memory, length)?;
            bytes.extend_from_slice(&piece);
        }

        Ok(BufferedBody {
            bytes: bytes.freeze(),
            _memory: memory,
        })
    }

    /// Makes `memory` cover `bytes` in all.
    fn grow(&self, memory: &mut Option<OwnedSemaphorePermit>, bytes: usize) -> Result<(), Refused> {
        let Some(held) = memory else {
            *memory = self.take(bytes)?;
            return Ok(());
        };

        let missing_bytes = bytes.saturating_sub(held.num_permits() * UNIT_BYTES);
        if let Some(more) = self.take(missing_bytes)? {
            held.merge(more);
        }
        Ok(())
    }

    fn check_length(&self, bytes: usize) -> Result<(), Refused> {
        let most = self.body_bytes_max.load(Ordering::Relaxed);
        if bytes <= most {
            return Ok(());
        }
        let message = format!("the body is longer than {most} bytes (`gateway.body_bytes`)");
        Err(Refused::new(RefusedKind::TooLarge, message))
    }

    /// A share of the memory, which is given back on drop. `None` for no bytes.
    pub(crate) fn take(&self, bytes: usize) -> Result<Option<OwnedSemaphorePermit>, Refused> {
        if bytes == 0 {
            return Ok(None);
        }

        let units = u32::try_from(bytes.div_ceil(UNIT_BYTES)).unwrap_or(u32::MAX);
        self.units.try_acquire(units).map(Some).ok_or_else(|| {
            let message = "the memory for bodies is full (`gateway.buffered_bytes`): try again";
            Refused::new(RefusedKind::Crowded, message)
        })
    }
}

/// Reads the body of a refused request, and keeps nothing. A client that is still sending would otherwise get a
/// reset instead of the refusal.
pub(crate) async fn discard(mut body: Incoming) {
    let to_end = async { while let Some(Ok(_)) = body.frame().await {} };
    timeout(DISCARD_TIMEOUT, to_end).await.ok();
}

async fn next_piece(body: &mut Incoming) -> Result<Option<Bytes>, Refused> {
    let refused = |message: &str| Refused::new(RefusedKind::BadRequest, message);
    loop {
        match timeout(PIECE_TIMEOUT, body.frame()).await {
            Err(_) => return Err(refused("the rest of the body did not come in time")),
            Ok(None) => return Ok(None),
            Ok(Some(Err(_))) => return Err(refused("the body broke off")),
            // Trailers are not sent on.
            Ok(Some(Ok(frame))) => {
                if let Ok(data) = frame.into_data() {
                    return Ok(Some(data));
                }
            }
        }
    }
}
