//! Reads the active checkpoint.

use std::fmt::Display;

use indexer_state::{Restorer, State};
use proto_model::Revision;

use crate::epoch::HistoryMetadataAtOpen;
use crate::error::LinkError;
use crate::link::MasterLink;
use crate::settings::RedisSettings;
use crate::stored::{RedisKeyNames, decode_piece};

/// Pieces per `MGET`.
const PIECES_AT_ONCE: u64 = 16;

/// A state and its position.
pub(super) struct LoadedIndexAtRevision {
    pub(super) state: State,
    pub(super) revision: Revision,
    /// Bytes of all batches up to `revision`.
    pub(super) total: u64,
}

/// Loads the checkpoint that was active when the history was opened, or an empty state.
pub(super) async fn load(
    link: &MasterLink,
    keys: &RedisKeyNames,
    opened: &HistoryMetadataAtOpen,
    settings: &RedisSettings,
) -> Result<LoadedIndexAtRevision, LinkError> {
    let checkpoint = &opened.checkpoint;
    let limits = settings.state.limits.clone();
    if checkpoint.number == 0 {
        return Ok(LoadedIndexAtRevision {
            state: State::new(limits),
            revision: opened.origin,
            total: 0,
        });
    }

    let damaged = |error: &dyn Display| LinkError::Damaged(error.to_string());
    let mut restorer = Restorer::new(limits);
    let mut next = 0;
    while next < checkpoint.pieces {
        let end = checkpoint.pieces.min(next + PIECES_AT_ONCE);
        let mut command = redis::cmd("MGET");
        for index in next..end {
            command.arg(keys.piece(checkpoint.number, index));
        }
        let values: Vec<Option<Vec<u8>>> = link.command(&command).await?;

        for (index, value) in (next..end).zip(values) {
            let value = value.ok_or_else(|| missing_piece(checkpoint.number, index))?;
            for piece in decode_piece(&value, checkpoint.number, index)? {
                restorer.push(piece).map_err(|error| damaged(&error))?;
            }
            tokio::task::yield_now().await;
        }
        next = end;
    }

    Ok(LoadedIndexAtRevision {
        state: restorer.finish().map_err(|error| damaged(&error))?,
        revision: checkpoint.revision,
        total: checkpoint.total,
    })
}

fn missing_piece(number: u64, index: u64) -> LinkError {
    LinkError::Redis(format!(
        "piece {index} of checkpoint {number} is gone; if it is not replaced by another, it was deleted"
    ))
}
