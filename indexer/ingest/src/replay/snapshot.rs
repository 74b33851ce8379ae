//! Fetches the snapshot of an SGLang's cache. Only a whole snapshot reaches the driver.

use std::sync::Arc;
use std::time::Duration;

use proto_model::Publisher;
use tokio::task::AbortHandle;

use super::fairness::ReplayWaitBudget;
use super::{ReplayError, ReplayUpdate, Replayer};
use crate::address::TcpAddress;
use crate::decode::{
    BatchError, SNAPSHOT_REQUEST, SnapshotFrameError, SnapshotHeader, parse_snapshot,
};
use crate::translate::{PayloadDecodeSettings, PayloadReader, ReceivedMessage};
use crate::zmtp::{MemoryReservation, ZmtpError};

/// Added to the timeout, because the engine sends nothing while it exports its cache, and by default
/// exports once a second at most.
const EXPORT_TIME: Duration = Duration::from_secs(10);

#[derive(Debug)]
pub(crate) struct FetchedSnapshot {
    pub(crate) header: SnapshotHeader,
    pub(crate) chunks: Vec<ReceivedMessage>,
    /// To be kept for as long as the chunks' blocks are.
    pub(crate) memory: Vec<MemoryReservation>,
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum SnapshotError {
    #[error(transparent)]
    Socket(#[from] ReplayError),
    #[error(transparent)]
    Frame(#[from] SnapshotFrameError),
    #[error("chunk {0} is missing, or belongs to another snapshot")]
    Hole(usize),
    #[error("a chunk cannot be read: {0}")]
    Payload(BatchError),
    #[error("the memory for snapshots is used up after {read} of {chunks} chunks")]
    TooLarge { read: usize, chunks: u64 },
    #[error("the snapshot is of another engine, or of another run of it")]
    OtherRun,
}

impl SnapshotError {
    pub(crate) fn fix(&self) -> &'static str {
        match self {
            Self::Frame(SnapshotFrameError::GivenUp) => {
                "restart the engine with a snapshot_max_blocks above the blocks of its cache"
            }
            Self::Frame(SnapshotFrameError::Format(_)) | Self::Payload(_) => "upgrade KVAtlas",
            Self::TooLarge { .. } => "raise ingest.queue_bytes",
            Self::Socket(ReplayError::Connection(ZmtpError::TooLarge { .. })) => {
                "raise ingest.message_bytes"
            }
            _ => {
                "check that the port of the engine's snapshot_endpoint is its own, and that no \
                 firewall or network policy blocks it"
            }
        }
    }
}

impl Replayer {
    /// Starts one attempt. `None` if the ingestor is stopping.
    pub(crate) fn start_snapshot(
        &self,
        publisher: &Arc<Publisher>,
        address: &TcpAddress,
        run: u64,
    ) -> Option<AbortHandle> {
        if self.stop.is_cancelled() {
            return None;
        }
        let replayer = self.clone();
        let publisher = Arc::clone(publisher);
        let address = address.clone();

        let fetch = async move {
            let fetched = replayer.fetch_snapshot(&address).await;
            let update = ReplayUpdate::Snapshot(Box::new(fetched));
            replayer.send(&publisher, run, update, None).await.ok();
        };
        let fetch = self.stop.clone().run_until_cancelled_owned(fetch);
        Some(self.tasks.spawn(fetch).abort_handle())
    }

    async fn fetch_snapshot(&self, address: &TcpAddress) -> Result<FetchedSnapshot, SnapshotError> {
        let (mut connection, _permits) = self.open(address, &self.snapshot_limits).await?;
        let sent = connection.send(&SNAPSHOT_REQUEST).await;
        sent.map_err(ReplayError::from)?;

        let mut pace = ReplayWaitBudget::new(self.timeout + EXPORT_TIME);
        let mut payloads = PayloadReader::new(PayloadDecodeSettings {
            limits: self.payloads.limits.clone(),
            keep_originals: Arc::default(),
        });
        let mut first_header = None;
        let mut chunks = Vec::new();
        let mut memory = Vec::new();

        loop {
            let received = pace.receive(&mut connection).await?;
            let chunk = parse_snapshot(&received.frames)?;
            let header = first_header.get_or_insert_with(|| chunk.header.clone());
            let read = chunks.len();
            if chunk.header != *header || chunk.index != read as u64 {
                return Err(SnapshotError::Hole(read));
            }

            let sequence = header.sequence.unwrap_or(0);
            let message = payloads.read(sequence, None, chunk.payload);
            let bytes = match &message.content {
                Ok(content) => content.bytes(),
                Err(error) => return Err(SnapshotError::Payload(error.clone())),
            };

            // Snapshots that waited for each other's memory would never end.
            let too_large = SnapshotError::TooLarge {
                read,
                chunks: header.chunks,
            };
            memory.push(self.snapshot_memory.try_take(bytes).ok_or(too_large)?);
            chunks.push(message);

            if chunk.index + 1 == header.chunks {
                return Ok(FetchedSnapshot {
                    header: chunk.header,
                    chunks,
                    memory,
                });
            }
        }
    }
}
