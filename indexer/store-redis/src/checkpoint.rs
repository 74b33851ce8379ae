//! Writes checkpoints: the whole state in pieces, then one script activates it.
//!
//! Only the process with the lease writes. The script fails if the lease was lost or the server
//! has changed. Pieces of a failed checkpoint expire.
//!
//! The activating script persists the pieces, trims the stream and removes the previous checkpoint.
//! Only entries that a checkpoint covers are trimmed. Scorers write checkpoints. An ingestor loads
//! the index and writes them too when the stream is halfway between the size at which a checkpoint
//! is due and the size at which appends are refused.

use std::sync::{Arc, LazyLock};
use std::time::Duration;

use indexer_state::{ImagePiece, State};
use indexer_store::WatchedState;
use parking_lot::Mutex;
use proto_model::{Revision, Rules};
use redis::Script;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio::time::Instant;

use crate::error::LinkError;
use crate::link::{Link, ScriptReply, millis};
use crate::master::Master;
use crate::metrics::{RedisMetrics, set};
use crate::settings::{CheckpointSettings, RedisSettings};
use crate::stored::{Keys, PieceWriter};

/// Whether the stream has grown enough for the next checkpoint.
fn is_due(settings: &CheckpointSettings, total: u64, last_total: u64, last_bytes: u64) -> bool {
    total.saturating_sub(last_total) > settings.stream_bytes_min.max(last_bytes)
}

/// Whether the stream has grown so much that no process seems to write checkpoints.
pub(crate) fn is_overdue(
    settings: &CheckpointSettings,
    total: u64,
    last_total: u64,
    last_bytes: u64,
) -> bool {
    let grown = total.saturating_sub(last_total);
    let due = settings.stream_bytes_min.max(last_bytes);
    let limit = settings.stream_bytes_max.max(last_bytes.saturating_mul(2));

    // The threshold is halfway between `due` and the limit at which appends are refused.
    grown > due + limit.saturating_sub(due) / 2
}

/// Starts checkpoints when they are due, one at a time.
pub(crate) struct Checkpointer {
    settings: Arc<RedisSettings>,
    metrics: RedisMetrics,
    keys: Keys,
    link: Link,
    /// Identifies this process in the lease.
    token: String,
    running: Option<JoinHandle<()>>,
    /// The earliest next attempt, after a failure or while another process has the lease.
    not_before: Arc<Mutex<Option<Instant>>>,
}

impl Checkpointer {
    pub(crate) fn new(settings: Arc<RedisSettings>, master: Master, metrics: RedisMetrics) -> Self {
        Self {
            keys: Keys::new(&settings.prefix),
            link: Link::new(Arc::clone(&settings), master, Duration::ZERO),
            token: format!("{:032x}", rand::random::<u128>()),
            running: None,
            not_before: Arc::default(),
            settings,
            metrics,
        }
    }

    /// Starts a checkpoint if one is due. `total` is the bytes of all batches in `watched`,
    /// `last_total` those in the last checkpoint, and `last_bytes` that checkpoint's size.
    /// `needs_reference`: the watched state is configured, but no checkpoint has a hash yet.
    pub(crate) fn start_if_due(
        &mut self,
        watched: &WatchedState,
        epoch: &str,
        total: u64,
        last_total: u64,
        last_bytes: u64,
        needs_reference: bool,
    ) {
        let is_running = self
            .running
            .as_ref()
            .is_some_and(|task| !task.is_finished());
        let is_too_early = self
            .not_before
            .lock()
            .is_some_and(|not_before| Instant::now() < not_before);
        let is_due = is_due(&self.settings.checkpoint, total, last_total, last_bytes)
            || (needs_reference && watched.configuration().is_some());
        if is_running || is_too_early || !is_due {
            return;
        }

        let (revision, state) = watched.state();
        let writer = CheckpointWriter {
            keys: self.keys.clone(),
            link: self.link.clone(),
            settings: Arc::clone(&self.settings),
            token: self.token.clone(),
            epoch: epoch.to_owned(),
            revision,
            hash: state.fingerprint().map(|fingerprint| fingerprint.hash),
            total,
        };

        let metrics = self.metrics.clone();
        let not_before = Arc::clone(&self.not_before);
        let pause = self.settings.checkpoint.lease / 2;
        self.running = Some(tokio::spawn(async move {
            let outcome = writer.write(state).await;
            report(&outcome, revision, &metrics);
            if !matches!(outcome, Ok(CheckpointOutcome::Activated { .. })) {
                *not_before.lock() = Some(Instant::now() + pause);
            }
        }));
    }
}

impl Drop for Checkpointer {
    fn drop(&mut self) {
        if let Some(task) = &self.running {
            task.abort();
        }
    }
}

/// Counts and logs the end of an attempt.
fn report(
    outcome: &Result<CheckpointOutcome, LinkError>,
    revision: Revision,
    metrics: &RedisMetrics,
) {
    match outcome {
        Ok(CheckpointOutcome::Activated { bytes }) => {
            metrics.checkpoints.inc();
            set(&metrics.checkpoint_bytes, *bytes);
            tracing::info!(revision = revision.0, bytes, "checkpoint written");
        }
        Ok(CheckpointOutcome::AnotherHasLease) => {}
        Ok(CheckpointOutcome::Abandoned { why }) => {
            metrics.checkpoint_errors.inc();
            tracing::info!(why, "a checkpoint was given up");
        }
        Err(error) => {
            metrics.checkpoint_errors.inc();
            tracing::warn!(%error, "a checkpoint could not be written");
        }
    }
}

static LEASE: LazyLock<Script> = LazyLock::new(|| Script::new(include_str!("scripts/lease.lua")));
static ACTIVATE: LazyLock<Script> =
    LazyLock::new(|| Script::new(include_str!("scripts/checkpoint.lua")));

/// The TTL of a piece until its checkpoint is activated.
const PIECE_SECONDS: u64 = 3600;

/// Pieces encoded ahead of being written.
const PIECES_AHEAD: usize = 4;

/// Writes one checkpoint.
struct CheckpointWriter {
    keys: Keys,
    link: Link,
    settings: Arc<RedisSettings>,
    token: String,
    epoch: String,
    revision: Revision,
    hash: Option<u64>,
    total: u64,
}

enum CheckpointOutcome {
    Activated { bytes: u64 },
    AnotherHasLease,
    Abandoned { why: &'static str },
}

const LEASE_LOST: CheckpointOutcome = CheckpointOutcome::Abandoned {
    why: "the lease was lost",
};

/// The keys of one checkpoint.
#[derive(Clone, Copy)]
struct Pieces {
    /// The checkpoint's number.
    number: u64,
    count: u64,
}

impl CheckpointWriter {
    async fn write(&self, state: State) -> Result<CheckpointOutcome, LinkError> {
        let Some((number, previous)) = self.acquire_lease().await? else {
            return Ok(CheckpointOutcome::AnotherHasLease);
        };

        let (sender, mut pieces) = mpsc::channel(PIECES_AHEAD);
        let size = self.settings.checkpoint.piece_bytes;
        let encoding =
            tokio::task::spawn_blocking(move || encode_pieces(&state, number, size, &sender));

        let mut count = 0;
        let mut bytes = 0;
        let renewal_interval = self.settings.checkpoint.lease / 3;
        let mut renewed_at = Instant::now();
        while let Some(piece) = pieces.recv().await {
            bytes += piece.len() as u64;
            let mut set = redis::cmd("SET");
            set.arg(self.keys.piece(number, count)).arg(piece);
            set.arg("EX").arg(PIECE_SECONDS);
            self.link.command::<()>(&set).await?;
            count += 1;

            if renewed_at.elapsed() > renewal_interval {
                if !self.renew_lease().await? {
                    return Ok(LEASE_LOST);
                }
                renewed_at = Instant::now();
            }
        }
        encoding
            .await
            .map_err(|error| LinkError::Redis(error.to_string()))??;

        if !self.renew_lease().await? {
            return Ok(LEASE_LOST);
        }
        self.activate(Pieces { number, count }, bytes, previous)
            .await
    }

    /// Returns a number for the new checkpoint, and the pieces of the active one. `None` if another
    /// process has the lease.
    async fn acquire_lease(&self) -> Result<Option<(u64, Pieces)>, LinkError> {
        let mut reply = self.run_lease_script(true).await?;
        let number = reply.number()?;
        if number == 0 {
            return Ok(None);
        }

        let active = Pieces {
            number: reply.number()?,
            count: reply.number()?,
        };
        Ok(Some((number, active)))
    }

    /// Returns `false` if another process has the lease.
    async fn renew_lease(&self) -> Result<bool, LinkError> {
        let mut reply = self.run_lease_script(false).await?;
        Ok(reply.number()? != 0)
    }

    async fn run_lease_script(&self, wants_number: bool) -> Result<ScriptReply, LinkError> {
        let mut invocation = LEASE.prepare_invoke();
        invocation.key(self.keys.lease()).key(self.keys.meta());
        invocation
            .arg(&self.token)
            .arg(millis(self.settings.checkpoint.lease));
        invocation.arg(u8::from(wants_number));
        self.link.script(&mut invocation).await
    }

    async fn activate(
        &self,
        new: Pieces,
        bytes: u64,
        previous: Pieces,
    ) -> Result<CheckpointOutcome, LinkError> {
        let mut invocation = ACTIVATE.prepare_invoke();
        invocation.key(self.keys.meta()).key(self.keys.stream());
        invocation.key(self.keys.lease());
        for index in 0..new.count {
            invocation.key(self.keys.piece(new.number, index));
        }
        for index in 0..previous.count {
            invocation.key(self.keys.piece(previous.number, index));
        }

        invocation.arg(&self.token).arg(&self.epoch).arg(new.number);
        invocation.arg(self.revision.0).arg(bytes).arg(self.total);
        invocation.arg(new.count).arg(previous.number);
        invocation.arg(self.hash.map(|hash| hash.to_string()).unwrap_or_default());

        let answer = self.link.script(&mut invocation).await?.text()?;
        let why = match answer.as_str() {
            "done" => return Ok(CheckpointOutcome::Activated { bytes }),
            "lease" => return Ok(LEASE_LOST),
            "epoch" => "another epoch has begun",
            "older" => "a newer one is in force",
            _ => "its pieces are gone",
        };
        Ok(CheckpointOutcome::Abandoned { why })
    }
}

/// Encodes the pieces; stops early if the receiver is dropped.
fn encode_pieces(
    state: &State,
    number: u64,
    size: usize,
    out: &mpsc::Sender<Vec<u8>>,
) -> Result<(), LinkError> {
    let mut index = 0;
    let begin = |index| PieceWriter::new(number, index, Rules::of(state.configuration()));
    let mut writer = begin(index)?;

    for piece in state.image() {
        let bytes = writer.push(&piece)?;
        if bytes < size && piece != ImagePiece::End {
            continue;
        }

        index += 1;
        let full = std::mem::replace(&mut writer, begin(index)?);
        if out.blocking_send(full.finish()).is_err() {
            break;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checkpoint_becomes_due_then_overdue_as_the_stream_grows() {
        let settings = CheckpointSettings {
            stream_bytes_min: 100,
            stream_bytes_max: 300,
            ..CheckpointSettings::default()
        };
        let seen = |total| {
            (
                is_due(&settings, total, 0, 0),
                is_overdue(&settings, total, 0, 0),
            )
        };

        assert_eq!(seen(100), (false, false));
        assert_eq!(seen(101), (true, false));
        assert_eq!(seen(201), (true, true));

        assert!(!is_due(&settings, 500, 0, 500), "the last one is as large");
        assert!(!is_overdue(&settings, 750, 0, 500));
        assert!(is_overdue(&settings, 751, 0, 500));
    }
}
