//! The queue from a stream's driver to its gRPC response.

use bytes::Bytes;
use tokio::sync::mpsc;
use tonic::Status;

use super::limits::BufferReservation;

pub(super) type Answers = mpsc::Sender<QueuedResponse>;

/// An answer that the gateway has not taken yet.
pub(super) struct QueuedResponse {
    /// A gRPC message, or how the stream ends.
    pub(super) message: Result<Bytes, Status>,
    /// Released when the gateway reads the answer.
    pub(super) held: Option<BufferReservation>,
}

impl From<Status> for QueuedResponse {
    fn from(status: Status) -> Self {
        Self {
            message: Err(status),
            held: None,
        }
    }
}
