//! Writes checkpoints: the whole state in pieces, then one script activates it.
//!
//! Only the process with the lease writes. The script fails if the lease was lost or the server
//! has changed. The pieces of a failed checkpoint are deleted by their writer, or else by the next one.
//!
//! A full Redis with a `volatile-*` policy evicts every key that has a TTL. So pieces have none, and
//! `meta` has the lease's holder and its end by the server's clock.
//!
//! The activating script trims the stream and removes the previous checkpoint.
//! Only entries that a checkpoint covers are trimmed. Scorers write checkpoints. An ingestor loads
//! the index and writes them too when the stream stays beyond halfway between the size at which a checkpoint
//! is due and the size at which appends are refused.
//!
//! A scorer that was cut off finds the changes of at least the time between two checkpoints.

use std::sync::{Arc, LazyLock};
use std::time::Duration;

use indexer_state::{ImagePiece, State};
use indexer_store::WatchedState;
use parking_lot::Mutex;
use proto_model::{Revision, Rules};
use redis::{Script, ScriptInvocation};
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio::time::Instant;

use crate::budget::UncheckpointedByteLimits;
use crate::error::LinkError;
use crate::link::{MasterLink, millis};
use crate::master::MasterTracker;
use crate::memory::make_room;
use crate::metrics::{RedisMetrics, set};
use crate::settings::RedisSettings;
use crate::stored::{CheckpointPieceWriter, RedisKeyNames};

/// How often a process asks for another's lease, within the lease's TTL.
const TRIES_PER_LEASE: u32 = 30;

/// Starts checkpoints when they are due, one at a time.
pub(crate) struct Checkpointer {
    settings: Arc<RedisSettings>,
    metrics: RedisMetrics,
    keys: RedisKeyNames,
    link: MasterLink,
    /// Identifies this process in the lease.
    token: String,
    running: Option<JoinHandle<()>>,
    /// The earliest next attempt, after a failure or while another process has the lease.
    not_before: Arc<Mutex<Option<Instant>>>,
}

impl Checkpointer {
    pub(crate) fn new(
        settings: Arc<RedisSettings>,
        master: MasterTracker,
        metrics: RedisMetrics,
    ) -> Self {
        Self {
            keys: RedisKeyNames::new(&settings.prefix),
            link: MasterLink::new(Arc::clone(&settings), master, Duration::ZERO),
            token: format!("{:032x}", rand::random::<u128>()),
            running: None,
            not_before: Arc::default(),
            settings,
            metrics,
        }
    }

    /// Starts a checkpoint if one is due. `total` is the bytes of all batches in `watched`,
    /// and `last_total` those in the last checkpoint. With `is_requested`, any growth makes one due.
    pub(crate) fn start_if_due(
        &mut self,
        watched: &WatchedState,
        epoch: &str,
        total: u64,
        last_total: u64,
        limits: UncheckpointedByteLimits,
        is_requested: bool,
    ) {
        let is_running = self
            .running
            .as_ref()
            .is_some_and(|task| !task.is_finished());
        let is_too_early = self
            .not_before
            .lock()
            .is_some_and(|not_before| Instant::now() < not_before);
        let grown = total.saturating_sub(last_total);
        let is_due = grown > limits.due || (is_requested && grown > 0);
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
            last_total,
            keeps_covered: limits.keeps_covered,
            is_early: grown <= limits.due,
            started_at: Instant::now(),
        };

        let metrics = self.metrics.clone();
        let not_before = Arc::clone(&self.not_before);
        let lease = self.settings.checkpoint.lease;
        self.running = Some(tokio::spawn(async move {
            let outcome = writer.write(state).await;
            report(&outcome, revision, &metrics);

            let pause = match outcome {
                Ok(CheckpointOutcome::Activated { .. }) => Duration::ZERO,
                Ok(CheckpointOutcome::AnotherHasLease) => lease / TRIES_PER_LEASE,
                Ok(CheckpointOutcome::Abandoned { .. }) | Err(_) => lease / 2,
            };
            *not_before.lock() = Some(Instant::now() + pause);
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
static PIECE: LazyLock<Script> = LazyLock::new(|| Script::new(include_str!("scripts/piece.lua")));
static DISCARD: LazyLock<Script> =
    LazyLock::new(|| Script::new(include_str!("scripts/discard.lua")));
static ACTIVATE: LazyLock<Script> =
    LazyLock::new(|| Script::new(include_str!("scripts/checkpoint.lua")));

/// Earlier checkpoints whose pieces are looked for. Each writer that dies leaves its pieces behind.
const EARLIER_CHECKPOINTS: u64 = 256;

/// Pieces deleted by one script call.
const PIECES_PER_DISCARD: u64 = 256;

/// No checkpoint follows an early one for this many times its duration. A nearly full Redis would
/// otherwise replace each before a starting scorer has loaded it.
const PAUSE_FACTOR: u32 = 3;

/// Pieces encoded ahead of being written.
const PIECES_AHEAD: usize = 4;

/// Writes one checkpoint.
struct CheckpointWriter {
    keys: RedisKeyNames,
    link: MasterLink,
    settings: Arc<RedisSettings>,
    token: String,
    epoch: String,
    revision: Revision,
    hash: Option<u64>,
    total: u64,
    last_total: u64,
    keeps_covered: bool,
    /// Whether it was requested before the stream made it due.
    is_early: bool,
    started_at: Instant,
}

enum CheckpointOutcome {
    Activated { bytes: u64 },
    AnotherHasLease,
    Abandoned { why: &'static str },
}

impl CheckpointOutcome {
    /// `None` if the script for a piece or for the activation has succeeded.
    fn of_refusal(answer: &str) -> Option<Self> {
        let why = match answer {
            "done" => return None,
            "lease" => "the lease was lost",
            "epoch" => "another epoch has begun",
            "older" => "a newer one is in force",
            _ => "its pieces are gone",
        };
        Some(Self::Abandoned { why })
    }
}

/// The keys of one checkpoint.
#[derive(Clone, Copy)]
struct CheckpointPieceKeys {
    /// The checkpoint's number.
    number: u64,
    count: u64,
}

impl CheckpointWriter {
    async fn write(&self, state: State) -> Result<CheckpointOutcome, LinkError> {
        let Some((number, previous)) = self.acquire_lease().await? else {
            return Ok(CheckpointOutcome::AnotherHasLease);
        };

        self.discard_before(number).await?;
        if !self.keeps_covered {
            make_room(&self.link, &self.keys).await?;
        }

        let outcome = Box::pin(self.write_and_activate(state, number, previous)).await;
        if !matches!(outcome, Ok(CheckpointOutcome::Activated { .. }))
            && let Err(error) = self.discard(number).await
        {
            tracing::debug!(%error, "a failed checkpoint's pieces stay until the next checkpoint");
        }
        outcome
    }

    async fn write_and_activate(
        &self,
        state: State,
        number: u64,
        previous: CheckpointPieceKeys,
    ) -> Result<CheckpointOutcome, LinkError> {
        let (sender, mut pieces) = mpsc::channel(PIECES_AHEAD);
        let size = self.settings.checkpoint.piece_bytes;
        let encoding =
            tokio::task::spawn_blocking(move || encode_pieces(&state, number, size, &sender));

        let mut count = 0;
        let mut bytes = 0;
        while let Some(piece) = pieces.recv().await {
            if let Some(abandoned) = self.write_piece(number, count, &piece).await? {
                return Ok(abandoned);
            }
            bytes += piece.len() as u64;
            count += 1;
        }
        encoding
            .await
            .map_err(|error| LinkError::Redis(error.to_string()))??;

        self.activate(CheckpointPieceKeys { number, count }, bytes, previous)
            .await
    }

    /// Returns a number for the new checkpoint, and the pieces of the active one. `None` if another
    /// process has the lease.
    async fn acquire_lease(&self) -> Result<Option<(u64, CheckpointPieceKeys)>, LinkError> {
        let mut invocation = self.with_lease(&LEASE).await?;
        invocation.arg(self.last_total);
        let mut reply = self.link.script(&mut invocation).await?;
        let number = reply.number()?;
        if number == 0 {
            return Ok(None);
        }

        let active = CheckpointPieceKeys {
            number: reply.number()?,
            count: reply.number()?,
        };
        Ok(Some((number, active)))
    }

    /// Renews the lease too. Returns an outcome if the checkpoint cannot go on.
    async fn write_piece(
        &self,
        number: u64,
        index: u64,
        piece: &[u8],
    ) -> Result<Option<CheckpointOutcome>, LinkError> {
        let mut invocation = self.with_lease(&PIECE).await?;
        invocation.key(self.keys.piece(number, index));
        if let Some(before) = index.checked_sub(1) {
            invocation.key(self.keys.piece(number, before));
        }
        invocation.arg(&self.epoch).arg(number).arg(piece);

        let answer = self.link.script(&mut invocation).await?.text()?;
        Ok(CheckpointOutcome::of_refusal(&answer))
    }

    async fn with_lease(
        &self,
        script: &'static Script,
    ) -> Result<ScriptInvocation<'static>, LinkError> {
        let lease_ms = millis(self.settings.checkpoint.lease);
        let end_ms = self.server_ms().await? + lease_ms;

        let mut invocation = script.prepare_invoke();
        invocation.key(self.keys.meta());
        invocation.arg(&self.token).arg(lease_ms).arg(end_ms);
        Ok(invocation)
    }

    async fn server_ms(&self) -> Result<u64, LinkError> {
        Ok(self.link.server().await?.now().0 / 1000)
    }

    /// Deletes the pieces that the writers of earlier checkpoints have left behind.
    async fn discard_before(&self, number: u64) -> Result<(), LinkError> {
        let numbers = number.saturating_sub(EARLIER_CHECKPOINTS)..number;
        let mut commands = redis::pipe();
        for earlier in numbers.clone() {
            commands.exists(self.keys.piece(earlier, 0));
        }
        let found: Vec<bool> = self.link.commands(&commands).await?;

        for (earlier, has_pieces) in numbers.zip(found) {
            if has_pieces {
                self.discard(earlier).await?;
            }
        }
        Ok(())
    }

    /// Deletes a checkpoint's pieces, unless it is the active one.
    async fn discard(&self, number: u64) -> Result<(), LinkError> {
        let mut calls = 0;
        loop {
            let exists = redis::Cmd::exists(self.keys.piece(number, calls * PIECES_PER_DISCARD));
            if !self.link.command::<bool>(&exists).await? {
                break;
            }
            calls += 1;
        }

        // From the end, so that the next writer finds the rest if this one is interrupted.
        for first in (0..calls).rev().map(|call| call * PIECES_PER_DISCARD) {
            let mut invocation = DISCARD.prepare_invoke();
            invocation.key(self.keys.meta());
            invocation.arg(number).arg(&self.epoch);
            for index in first..first + PIECES_PER_DISCARD {
                invocation.key(self.keys.piece(number, index));
            }
            self.link.script(&mut invocation).await?;
        }
        Ok(())
    }

    async fn activate(
        &self,
        new: CheckpointPieceKeys,
        bytes: u64,
        previous: CheckpointPieceKeys,
    ) -> Result<CheckpointOutcome, LinkError> {
        let mut invocation = ACTIVATE.prepare_invoke();
        invocation.key(self.keys.meta()).key(self.keys.stream());
        for index in 0..new.count {
            invocation.key(self.keys.piece(new.number, index));
        }
        for index in 0..previous.count {
            invocation.key(self.keys.piece(previous.number, index));
        }

        invocation.arg(&self.epoch).arg(new.number);
        invocation.arg(self.revision.0).arg(bytes).arg(self.total);
        invocation.arg(new.count).arg(previous.number);
        invocation.arg(self.hash.map(|hash| hash.to_string()).unwrap_or_default());

        let pause = (self.started_at.elapsed() * PAUSE_FACTOR).min(self.settings.checkpoint.lease);
        let pause_ms = if self.is_early { millis(pause) } else { 0 };
        let pause_end_ms = self.server_ms().await? + pause_ms;
        invocation.arg(pause_ms).arg(pause_end_ms);

        let answer = self.link.script(&mut invocation).await?.text()?;
        let refused = CheckpointOutcome::of_refusal(&answer);
        Ok(refused.unwrap_or(CheckpointOutcome::Activated { bytes }))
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
    let begin = |index| CheckpointPieceWriter::new(number, index, Rules::of(state.configuration()));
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
