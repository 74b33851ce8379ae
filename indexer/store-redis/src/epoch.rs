//! Opens the history that Redis holds.
//!
//! Redis can come back with less than it had: empty, from an older file, or as a replica without
//! the latest data. Stream and headers went back together, so writers see a gap and repair it.
//! Readers must load again. Every script therefore compares the server's identity (`run_id` in
//! `INFO`) with the one that the epoch began on. Whoever finds another begins an epoch, at a
//! revision above the last one, above what the caller has seen, and taken from the clock, so above
//! the lost data too. An entry in the stream says where the epoch before it ended: a follower that
//! stands exactly there keeps its state, any other loads again. A stream without `meta` is damage
//! and refused.

use std::sync::LazyLock;

use indexer_store::History;
use proto_model::Revision;
use redis::Script;

use crate::error::LinkError;
use crate::link::Link;
use crate::stored::Keys;

static OPEN: LazyLock<Script> = LazyLock::new(|| Script::new(include_str!("scripts/open.lua")));

/// The history that Redis held when it was opened.
#[derive(Debug, Clone)]
pub(crate) struct Opened {
    /// Whether Redis was empty, or was not what it had been.
    pub(crate) began: EpochStart,
    /// The revision that this epoch began with; its name.
    pub(crate) epoch: String,
    pub(crate) revision: Revision,
    pub(crate) publishers: u64,
    /// Where the history began, empty.
    pub(crate) origin: Revision,
    /// Bytes of all batches so far, trimmed ones included.
    pub(crate) total: u64,
    pub(crate) checkpoint: Checkpoint,
}

/// What opening the history began.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum EpochStart {
    /// Nothing: all is as it was.
    Nothing,
    /// An empty history.
    History,
    /// An epoch.
    Epoch,
}

/// The checkpoint in force; number 0 is none.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Checkpoint {
    pub(crate) number: u64,
    pub(crate) revision: Revision,
    pub(crate) pieces: u64,
    pub(crate) bytes: u64,
    /// Bytes of all batches up to it.
    pub(crate) total: u64,
}

/// Opens the history. Begins a new epoch if the server is not the one that the epoch
/// began on, or if it is behind `seen`.
pub(crate) async fn open(link: &Link, keys: &Keys, seen: Revision) -> Result<Opened, LinkError> {
    // The server behind the connection may be another by now.
    link.disconnect();
    let mut invocation = OPEN.prepare_invoke();
    invocation.key(keys.meta()).key(keys.stream());
    invocation.arg(History::fresh_revision().0).arg(seen.0);
    let mut answer = link.script(&mut invocation).await?;
    let began = match answer.text()?.as_str() {
        "same" => EpochStart::Nothing,
        "fresh" => EpochStart::History,
        "epoch" => EpochStart::Epoch,
        _ => {
            let what = "there is a stream but no meta key".to_owned();
            return Err(LinkError::Damaged(what));
        }
    };
    let opened = Opened {
        began,
        epoch: answer.text()?,
        revision: Revision(answer.number()?),
        publishers: answer.number()?,
        origin: Revision(answer.number()?),
        total: answer.number()?,
        checkpoint: Checkpoint {
            number: answer.number()?,
            revision: Revision(answer.number()?),
            pieces: answer.number()?,
            bytes: answer.number()?,
            total: answer.number()?,
        },
    };
    match began {
        EpochStart::Nothing => {}
        EpochStart::History => tracing::warn!(
            revision = opened.revision.0,
            "Redis held no index; a new history begins, and engines fill it anew"
        ),
        EpochStart::Epoch => tracing::warn!(
            revision = opened.revision.0,
            "Redis restarted, failed over or lost its latest data; a new epoch begins, readers load again"
        ),
    }
    Ok(opened)
}
