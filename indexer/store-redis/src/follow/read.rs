//! Reads the stream and the active checkpoint.

use std::time::Duration;

use indexer_state::{Restorer, State};
use proto_model::{Batch, Revision};
use redis::Value;
use tokio::time::Instant;

use crate::epoch::Opened;
use crate::error::LinkError;
use crate::link::Link;
use crate::settings::RedisSettings;
use crate::stored::{Keys, decode_batch, decode_piece};

#[derive(Debug)]
pub(crate) struct StreamEntry {
    pub(super) revision: Revision,
    pub(crate) what: EntryPayload,
}

#[derive(Debug)]
pub(crate) enum EntryPayload {
    /// A batch, and the bytes of all batches up to it.
    Batch {
        batch: Batch,
        total: u64,
        bytes: usize,
    },
    /// An epoch begins; the previous one ended at `after`.
    Epoch { after: Revision },
}

/// The entries in an answer to XREAD of one stream, oldest first.
pub(crate) fn entries(answer: Value) -> Result<Vec<StreamEntry>, LinkError> {
    let malformed = || LinkError::Malformed {
        what: "the answer to XREAD",
    };
    let streams = match answer {
        Value::Nil => return Ok(Vec::new()),
        Value::Array(streams) => streams,
        _ => return Err(malformed()),
    };
    let first = streams.into_iter().next().ok_or_else(malformed)?;
    let Value::Array(named) = first else {
        return Err(malformed());
    };
    match named.into_iter().nth(1) {
        Some(Value::Array(entries)) => entries.into_iter().map(entry).collect(),
        _ => Err(malformed()),
    }
}

fn entry(value: Value) -> Result<StreamEntry, LinkError> {
    let malformed = || LinkError::Malformed {
        what: "an entry of the stream",
    };
    let Value::Array(parts) = value else {
        return Err(malformed());
    };
    let mut parts = parts.into_iter();
    let (Some(Value::BulkString(id)), Some(Value::Array(fields))) = (parts.next(), parts.next())
    else {
        return Err(malformed());
    };
    let id = std::str::from_utf8(&id).ok();
    let revision = id.and_then(|id| id.split_once('-')?.0.parse().ok());
    let revision = Revision(revision.ok_or_else(malformed)?);
    let (mut batch, mut total, mut after) = (None, None, None);
    let mut fields = fields.into_iter();
    while let (Some(Value::BulkString(name)), Some(Value::BulkString(value))) =
        (fields.next(), fields.next())
    {
        match &name[..] {
            b"b" => batch = Some((decode_batch(&value)?, value.len())),
            b"t" => total = number(&value),
            b"a" => after = number(&value),
            _ => return Err(malformed()),
        }
    }
    let what = match (batch, total, after) {
        (Some((batch, bytes)), Some(total), None) => EntryPayload::Batch {
            batch,
            total,
            bytes,
        },
        (None, None, Some(after)) => EntryPayload::Epoch {
            after: Revision(after),
        },
        _ => return Err(malformed()),
    };
    Ok(StreamEntry { revision, what })
}

fn number(text: &[u8]) -> Option<u64> {
    std::str::from_utf8(text).ok()?.parse().ok()
}

/// Pieces per `MGET`.
const PIECES_AT_ONCE: u64 = 16;

/// The TTL of the key that says that a process is catching up, in seconds.
const LOADING_SECONDS: u64 = 30;

/// Makes checkpoints spare the stream after the previous checkpoint while this process catches up.
/// Otherwise it would have to be twice as fast as the changes, or start again for ever.
#[derive(Default)]
pub(super) struct CatchingUp {
    renewed: Option<Instant>,
}

impl CatchingUp {
    pub(super) async fn renew(&mut self, link: &Link, keys: &Keys) -> Result<(), LinkError> {
        let every = Duration::from_secs(LOADING_SECONDS / 6);
        if self.renewed.is_some_and(|at| at.elapsed() < every) {
            return Ok(());
        }
        self.renewed = Some(Instant::now());
        let mut set = redis::cmd("SET");
        set.arg(keys.loading())
            .arg(1)
            .arg("EX")
            .arg(LOADING_SECONDS);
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
    let limits = settings.history.limits.clone();
    if checkpoint.number == 0 {
        return Ok(LoadedState {
            state: State::new(limits),
            revision: opened.origin,
            total: 0,
        });
    }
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
            let value = value.ok_or_else(|| {
                let number = checkpoint.number;
                LinkError::Redis(format!(
                    "piece {index} of checkpoint {number} is gone; if it is not replaced by another, it was deleted"
                ))
            })?;
            for piece in decode_piece(&value, checkpoint.number, index)? {
                let pushed = restorer.push(piece);
                pushed.map_err(|error| LinkError::Damaged(error.to_string()))?;
            }
            tokio::task::yield_now().await;
        }
        next = end;
    }
    let state = restorer.finish();
    let state = state.map_err(|error| LinkError::Damaged(error.to_string()))?;
    Ok(LoadedState {
        state,
        revision: checkpoint.revision,
        total: checkpoint.total,
    })
}
