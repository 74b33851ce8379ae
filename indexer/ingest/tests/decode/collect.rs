//! Decoded batches as lists of events.

use indexer_ingest::decode::{
    self, BatchError, BlockRemoved, BlockStored, DecodeLimits, DecodedBatchMetadata, DecodedItem,
    EventError, ScratchBuffers,
};
use proto_model::{Medium, Timestamp};

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum EngineEvent {
    BlockStored(Box<BlockStored>),
    BlockRemoved(BlockRemoved),
    AllBlocksCleared { medium: Option<Medium> },
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct EventBatch {
    pub(crate) timestamp: Timestamp,
    pub(crate) data_parallel_rank: Option<u32>,
    pub(crate) events: Vec<EngineEvent>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Decoded {
    pub(crate) batch: EventBatch,
    pub(crate) errors: Vec<EventError>,
    pub(crate) unknown_fields: u32,
}

pub(crate) fn decode_batch(payload: &[u8], limits: &DecodeLimits) -> Result<Decoded, BatchError> {
    decode_with(payload, limits, &mut ScratchBuffers::default())
}

/// Decodes through vectors that other payloads have used.
pub(crate) fn decode_with(
    payload: &[u8],
    limits: &DecodeLimits,
    spare: &mut ScratchBuffers,
) -> Result<Decoded, BatchError> {
    let mut events = Vec::new();
    let summary = decode::decode_batch(payload, limits, spare, |visit| match visit {
        DecodedItem::Begin(_) => events.clear(),
        DecodedItem::Stored(event) => {
            events.push(EngineEvent::BlockStored(Box::new(event.clone())))
        }
        DecodedItem::Removed(event) => events.push(EngineEvent::BlockRemoved(event.clone())),
        DecodedItem::RemovedEach(event) => events.extend(event.block_hashes.iter().map(|hash| {
            EngineEvent::BlockRemoved(BlockRemoved {
                block_hashes: vec![*hash],
                medium: event.medium,
                group_idx: event.group_idx,
                spec_kind: event.spec_kind.clone(),
            })
        })),
        DecodedItem::Cleared { medium } => events.push(EngineEvent::AllBlocksCleared { medium }),
    })?;
    let DecodedBatchMetadata {
        timestamp,
        data_parallel_rank,
        stream: _,
        errors,
        unknown_fields,
    } = summary;
    Ok(Decoded {
        batch: EventBatch {
            timestamp,
            data_parallel_rank,
            events,
        },
        errors,
        unknown_fields: unknown_fields.count,
    })
}
