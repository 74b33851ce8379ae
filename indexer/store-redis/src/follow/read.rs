//! Reads the stream and the active checkpoint.

use std::fmt::Display;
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
    pub(crate) payload: EntryPayload,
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
        what: "the response to XREAD",
    };

    let streams = match answer {
        Value::Nil => return Ok(Vec::new()),
        Value::Array(streams) => streams,
        _ => return Err(malformed()),
    };

    // A stream in the answer is its name, and then its entries.
    let Some(Value::Array(stream)) = streams.into_iter().next() else {
        return Err(malformed());
    };
    match stream.into_iter().nth(1) {
        Some(Value::Array(entries)) => entries.into_iter().map(entry).collect(),
        _ => Err(malformed()),
    }
}

const MALFORMED_ENTRY: LinkError = LinkError::Malformed {
    what: "an entry of the stream",
};

/// An entry is its id, and then a list of fields and their values.
fn entry(value: Value) -> Result<StreamEntry, LinkError> {
    let Value::Array(parts) = value else {
        return Err(MALFORMED_ENTRY);
    };

    let mut parts = parts.into_iter();
    let Some(Value::BulkString(id)) = parts.next() else {
        return Err(MALFORMED_ENTRY);
    };
    let Some(Value::Array(fields)) = parts.next() else {
        return Err(MALFORMED_ENTRY);
    };

    Ok(StreamEntry {
        revision: revision_of(&id).ok_or(MALFORMED_ENTRY)?,
        payload: payload(fields)?,
    })
}

/// Reads an entry's id, `<revision>-0`.
fn revision_of(id: &[u8]) -> Option<Revision> {
    let (revision, _) = std::str::from_utf8(id).ok()?.split_once('-')?;
    revision.parse().ok().map(Revision)
}

fn payload(fields: Vec<Value>) -> Result<EntryPayload, LinkError> {
    let mut batch = None;
    let mut total = None;
    let mut after = None;

    let mut fields = fields.into_iter();
    while let Some(Value::BulkString(name)) = fields.next()
        && let Some(Value::BulkString(value)) = fields.next()
    {
        match &name[..] {
            b"b" => batch = Some((decode_batch(&value)?, value.len())),
            b"t" => total = number(&value),
            b"a" => after = number(&value),
            _ => return Err(MALFORMED_ENTRY),
        }
    }

    match (batch, total, after) {
        (Some((batch, bytes)), Some(total), None) => Ok(EntryPayload::Batch {
            batch,
            total,
            bytes,
        }),
        (None, None, Some(after)) => Ok(EntryPayload::Epoch {
            after: Revision(after),
        }),
        _ => Err(MALFORMED_ENTRY),
    }
}

fn number(text: &[u8]) -> Option<u64> {
    std::str::from_utf8(text).ok()?.parse().ok()
}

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
    let limits = settings.history.limits.clone();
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
