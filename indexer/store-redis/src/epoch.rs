//! Opens the log in Redis, and detects that Redis may have lost writes. An *epoch* is the part of
//! the log that was written to one run of one Redis server.
//!
//! Redis can lose data: it may restart empty or from an older file, or fail over to a lagging
//! replica. Stream and headers roll back together. Writers append their latest batches again, and
//! see a gap if these do not suffice. Readers must reload.
//!
//! Every script therefore compares the server's identity (`run_id` in `INFO`) with the one that the
//! epoch began on. The process that finds a difference begins a new epoch. Its revision is above
//! the last one, above what the caller has seen, and at least the clock's, so it is also above the
//! lost data. A stream entry records where the previous epoch ended: a follower at exactly that
//! revision keeps its state, and any other reloads. A stream without `meta` is refused as damaged.

use std::sync::LazyLock;

use indexer_store::WatchedState;
use proto_model::Revision;
use redis::Script;

use crate::error::LinkError;
use crate::link::{MasterLink, ScriptReply};
use crate::stored::RedisKeyNames;
use crate::stream::{EntryPayload, entries};

static OPEN: LazyLock<Script> = LazyLock::new(|| Script::new(include_str!("scripts/open.lua")));

/// The history that Redis held when it was opened.
#[derive(Debug, Clone)]
pub(crate) struct HistoryMetadataAtOpen {
    pub(crate) began: EpochStart,
    /// The epoch's first revision, which also identifies it.
    pub(crate) epoch: String,
    /// The identity of the epoch's server.
    pub(crate) server: String,
    pub(crate) revision: Revision,
    pub(crate) publishers: u64,
    /// The revision of the initial, empty state.
    pub(crate) origin: Revision,
    /// Bytes of all batches so far, trimmed ones included.
    pub(crate) total: u64,
    pub(crate) checkpoint: ActiveCheckpoint,
}

/// What opening the history started.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum EpochStart {
    /// The existing epoch continues.
    Nothing,
    /// Redis was empty: a new history.
    Fresh,
    /// The server changed or lost data: a new epoch.
    Epoch,
}

/// The active checkpoint; number 0 means none.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ActiveCheckpoint {
    pub(crate) number: u64,
    pub(crate) revision: Revision,
    pub(crate) pieces: u64,
    pub(crate) bytes: u64,
    /// Bytes of all batches that the checkpoint covers.
    pub(crate) total: u64,
}

/// Opens the history. Begins a new epoch if the server is not the one that the epoch
/// began on, or if it is behind `seen`.
pub(crate) async fn open(
    link: &MasterLink,
    keys: &RedisKeyNames,
    seen: Revision,
) -> Result<HistoryMetadataAtOpen, LinkError> {
    // Reconnect, because the master may have changed.
    link.disconnect();
    let server = link.server().await?.identity.clone();

    let mut invocation = OPEN.prepare_invoke();
    invocation.key(keys.meta()).key(keys.stream());
    invocation.arg(WatchedState::fresh_revision().0).arg(seen.0);
    let opened = read_opened(link.script(&mut invocation).await?, server)?;

    match opened.began {
        EpochStart::Nothing => {}
        EpochStart::Fresh => tracing::warn!(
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

/// Reads the reply of `open.lua`. The fields are written in the order of the reply's items.
fn read_opened(mut reply: ScriptReply, server: String) -> Result<HistoryMetadataAtOpen, LinkError> {
    let began = match reply.text()?.as_str() {
        "same" => EpochStart::Nothing,
        "fresh" => EpochStart::Fresh,
        "epoch" => EpochStart::Epoch,
        _ => {
            let what = "there is a stream but no meta key".to_owned();
            return Err(LinkError::Damaged(what));
        }
    };

    Ok(HistoryMetadataAtOpen {
        began,
        epoch: reply.text()?,
        server,
        revision: Revision(reply.number()?),
        publishers: reply.number()?,
        origin: Revision(reply.number()?),
        total: reply.number()?,
        checkpoint: ActiveCheckpoint {
            number: reply.number()?,
            revision: Revision(reply.number()?),
            pieces: reply.number()?,
            bytes: reply.number()?,
            total: reply.number()?,
        },
    })
}

/// Where the epoch before `epoch` ended. `None` for a new history, and after a checkpoint has
/// trimmed the entry that says so.
pub(crate) async fn previous_end(
    link: &MasterLink,
    keys: &RedisKeyNames,
    epoch: &str,
) -> Result<Option<Revision>, LinkError> {
    let start: u64 = epoch
        .parse()
        .map_err(|_| LinkError::Malformed { what: "the epoch" })?;

    let mut command = redis::cmd("XREAD");
    command.arg("COUNT").arg(1);
    command.arg("STREAMS").arg(keys.stream());
    command.arg(format!("{}-0", start.saturating_sub(1)));
    let first = entries(link.command(&command).await?)?.pop();

    match first.map(|entry| entry.payload) {
        Some(EntryPayload::Epoch { after }) => Ok(Some(after)),
        Some(EntryPayload::Batch { .. }) | None => Ok(None),
    }
}
