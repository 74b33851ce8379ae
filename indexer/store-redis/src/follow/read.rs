//! Reads the stream and the active checkpoint.

use std::fmt::Display;
use std::time::Duration;

use indexer_state::{Restorer, State};
use proto_model::Revision;
use tokio::time::Instant;

use crate::epoch::Opened;
use crate::error::LinkError;
use crate::link::Link;
use crate::settings::RedisSettings;
use crate::stored::{Keys, decode_piece};

/// Pieces per `MGET`.
const PIECES_AT_ONCE: u64 = 16;

/// The TTL of the key that says that a process is catching up, in seconds.
const LOADING_SECONDS: u64 = 30;

/// While this process catches up, a key tells the writers of checkpoints not to trim the entries
/// after the previous checkpoint. Otherwise this process would have to be twice as fast as the
/// changes, or it would start again for ever.
#[derive(Default)]
pub(super) struct CatchingUp {
    renewed_at: Option<Instant>,
}

impl CatchingUp {
    pub(super) async fn renew(&mut self, link: &Link, keys: &Keys) -> Result<(), LinkError> {
        let interval = Duration::from_secs(LOADING_SECONDS / 6);
        if self
            .renewed_at
            .is_some_and(|renewed_at| renewed_at.elapsed() < interval)
        {
            return Ok(());
        }
        self.renewed_at = Some(Instant::now());

        let mut set = redis::cmd("SET");
        set.arg(keys.loading()).arg(1);
        set.arg("EX").arg(LOADING_SECONDS);
        // A server that refuses writes takes no checkpoint either.
        link.command_or_refusal(&set).await
    }
}

/// A state and its position.
pub(super) struct LoadedState {
    pub(super) state: State,
    pub(super) revision: Revision,
    /// Bytes of all batches up to `revision`.
    pub(super) total: u64,
}

/// Loads the checkpoint that was active when the history was opened, or an empty state.
pub(super) async fn load(
    link: &Link,
    keys: &Keys,
    opened: &Opened,
    settings: &RedisSettings,
    catching_up: &mut Option<CatchingUp>,
) -> Result<LoadedState, LinkError> {
    let checkpoint = &opened.checkpoint;
    let limits = settings.state.limits.clone();
    if checkpoint.number == 0 {
        return Ok(LoadedState {
            state: State::new(limits),
            revision: opened.origin,
            total: 0,
        });
    }

    let damaged = |error: &dyn Display| LinkError::Damaged(error.to_string());
    let mut restorer = Restorer::new(limits);
    let catching_up = catching_up.get_or_insert_default();
    let mut next = 0;
    while next < checkpoint.pieces {
        catching_up.renew(link, keys).await?;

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

    Ok(LoadedState {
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
