//! Replaces the blocks of a publisher that is not `exact` by its engine's snapshot.
//!
//! The snapshot is fetched while all other work goes on, so one that fails changes nothing. Copies of the
//! live messages are kept meanwhile, because those after the snapshot must be appended again.
//!
//! A whole snapshot is *loaded*: it is appended as ordinary messages, which every release can apply.
//! A snapshot of the cache after message 100, in three parts, takes these commands:
//!
//! | command | effect on the state |
//! |---|---|
//! | read the cursor | none. The load ends here if another ingestor was faster |
//! | two empty messages, one microsecond apart | a new incarnation, in which all earlier times are stale |
//! | `Gap` to 98 | `suspect` |
//! | 98: `Cleared`, and the first part | `exact` |
//! | 99: the second part | |
//! | 100: the last part, with the stream id | from here on the sequence alone orders the engine's messages |
//!
//! The parts have one timestamp, which is a little ahead of the engine's clock. So the engine's own messages
//! 98 to 100, and the parts of an earlier load, are stale and cannot take a part's place. The loading
//! ingestor does not count as hearing the publisher. If it dies, the next one finds those messages stale
//! and begins anew.
//!
//! Another ingestor's lease may still hear the publisher, until that ingestor sees the cursor move. Readers
//! then take the first parts as `exact`. All their blocks are the engine's, but matches can be too short.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use proto_model::{Change, Cursor, Incarnation, Outcome, StreamId, Timestamp, Trust};
use tokio::time::Instant;

use super::work::{AppendQueueItem, HeldMessages};
use super::{Sequencer, SequencerDiagnosticEvent, SequencerPhase, Work};
use crate::translate::pending::{PendingMessage, repacked};

/// The wait after the first attempt. Each further one multiplies it by [`RETRY_FACTOR`], also one that
/// leaves the trust low for another reason, such as a full store.
const RETRY_MIN: Duration = Duration::from_secs(1);
const RETRY_FACTOR: u32 = 4;
const RETRY_MAX: Duration = Duration::from_secs(600);

/// How far a load's timestamp is ahead of the newest known one. It must stay ahead of what other
/// ingestors append before the load begins, and behind the first message of a restarted engine.
const LEAD_MICROS: u64 = 500_000;

/// Two loads differ in the last digits of their snapshots' times, also if they start from one cursor.
const DISTINCT_MICROS: u64 = 100_000;

/// The cache of an engine after the message with `sequence`.
#[derive(Debug)]
pub(crate) struct Snapshot {
    pub(crate) sequence: u64,
    pub(crate) stream: StreamId,
    /// When it was made, by the engine's clock.
    pub(crate) timestamp: Timestamp,
    pub(crate) model: Arc<str>,
    /// Only their changes count.
    pub(crate) chunks: Vec<PendingMessage>,
    /// Estimated bytes of one command.
    pub(crate) part_bytes: usize,
}

#[derive(Debug, Default)]
pub(super) struct SnapshotAttempts {
    /// Whether the publisher is connected, and has a snapshot socket.
    is_offered: bool,
    /// The stream id in the newest message of this connection. The outer `None`: no message yet.
    stream: Option<Option<StreamId>>,
    fetch: Option<Fetch>,
    /// Since the connection began, or since a gap has followed a load.
    count: u32,
    /// Whether the latest attempt was loaded to its end.
    has_loaded: bool,
    /// Whether `not_before` has yet to be set for the latest attempt.
    owes_wait: bool,
    not_before: Option<Instant>,
    /// Whether the command in flight belongs to a load, which may have been abandoned since.
    is_step_in_flight: bool,
}

#[derive(Debug)]
struct Fetch {
    run: u64,
    /// In the state, when the fetch began.
    incarnation: Option<Incarnation>,
    /// The newest sign of life by then.
    alive_at: Option<Instant>,
    /// Copies of the newest live messages since then.
    live: HeldMessages,
}

#[derive(Debug)]
pub(super) struct SnapshotLoad {
    /// Until the cursor has been read.
    snapshot: Option<Snapshot>,
    /// The commands that follow the one in the queue or in flight.
    steps: VecDeque<Vec<AppendQueueItem>>,
    incarnation: Option<Incarnation>,
    alive_at: Option<Instant>,
}

impl SnapshotAttempts {
    pub(super) fn is_offered(&self) -> bool {
        self.is_offered
    }

    pub(super) fn note_stream(&mut self, pending: &PendingMessage) {
        self.stream = Some(pending.message.stream);
    }

    pub(super) fn note_live(&mut self, pending: &PendingMessage, limit: usize, has_capacity: bool) {
        self.note_stream(pending);
        if let Some(fetch) = &mut self.fetch {
            fetch
                .live
                .push_evicting(pending.clone(), limit, has_capacity);
        }
    }

    /// A gap has ended `exact`, so a load that had worked is no reason to wait longer.
    pub(super) fn note_new_loss(&mut self) {
        if self.has_loaded {
            self.count = 0;
        }
    }

    pub(super) fn held_bytes(&self) -> usize {
        self.fetch.as_ref().map_or(0, |fetch| fetch.live.bytes())
    }
}

impl SnapshotLoad {
    pub(super) fn asks_cursor(&self) -> bool {
        self.snapshot.is_some()
    }
}

impl Sequencer {
    /// Says whether the publisher's connection, new or ended, comes with a snapshot socket.
    pub(crate) fn offer_snapshots(&mut self, is_offered: bool) {
        self.abandon_snapshot();
        self.snapshots = SnapshotAttempts {
            is_offered,
            // A subscription takes a moment to reach the engine. A replay pauses for that too.
            owes_wait: !self.is_replayable(),
            is_step_in_flight: self.snapshots.is_step_in_flight,
            ..SnapshotAttempts::default()
        };
    }

    fn wants_snapshot(&self) -> bool {
        match (&self.phase, self.cursor) {
            (SequencerPhase::Live, Some(None)) => !self.is_replayable(),
            (SequencerPhase::Live, Some(Some(cursor))) => cursor.trust < Trust::Exact,
            // A whole replay buffer takes seconds. Its first messages show whether it restores the trust.
            (SequencerPhase::Replaying(run), Some(Some(cursor))) => {
                cursor.trust < Trust::Exact && cursor.next != run.expected
            }
            _ => false,
        }
    }

    /// The number of a fetch to start now. Must be called after every change.
    pub(crate) fn take_snapshot(&mut self, now: Instant) -> Option<u64> {
        if !self.snapshots.is_offered || self.is_fetching_snapshot() || self.involves_load() {
            return None;
        }

        let attempts = &mut self.snapshots;
        if std::mem::take(&mut attempts.owes_wait) {
            let factor = RETRY_FACTOR.saturating_pow(attempts.count.saturating_sub(1));
            attempts.not_before = Some(now + RETRY_MIN.saturating_mul(factor).min(RETRY_MAX));
        }
        if attempts.not_before > Some(now) || !self.wants_snapshot() {
            return None;
        }

        self.newest_run += 1;
        self.snapshots.count = self.snapshots.count.saturating_add(1);
        self.snapshots.has_loaded = false;
        self.snapshots.owes_wait = true;
        self.snapshots.fetch = Some(Fetch {
            run: self.newest_run,
            incarnation: self.incarnation(),
            alive_at: self.confirmation.received,
            live: HeldMessages::default(),
        });
        Some(self.newest_run)
    }

    pub(crate) fn is_fetching_snapshot(&self) -> bool {
        self.snapshots.fetch.is_some()
    }

    pub(crate) fn is_loading_snapshot(&self) -> bool {
        matches!(self.phase, SequencerPhase::Loading(_))
    }

    /// Whether the result of fetch `run` counts.
    pub(crate) fn awaits_snapshot(&self, run: u64) -> bool {
        let fetch = self.snapshots.fetch.as_ref();
        fetch.is_some_and(|fetch| fetch.run == run)
    }

    /// Whether a snapshot with this id is of the engine's run whose messages arrive.
    pub(crate) fn is_own_stream(&self, stream: StreamId) -> bool {
        let seen = self.snapshots.stream;
        seen.is_none_or(|seen| seen == Some(stream))
    }

    /// The [awaited](Self::awaits_snapshot) fetch is over, with `None` if there is nothing to load.
    pub(crate) fn snapshot_fetched(&mut self, snapshot: Option<Snapshot>) {
        let (Some(fetch), Some(snapshot)) = (self.snapshots.fetch.take(), snapshot) else {
            return;
        };
        let is_resetting = matches!(self.phase, SequencerPhase::Resetting);
        if is_resetting || !may_replace(self.cursor(), fetch.incarnation) {
            return;
        }

        self.was_replay_complete |= self.is_replaying();
        self.ready.clear();
        self.held = fetch.live;
        self.replay_to_start = None;
        self.pause_to_start = None;
        self.failed_replay = None;
        self.verification = None;
        self.live_incarnation = None;
        self.confirmation.dropped = None;
        self.confirmation.withdraw();
        self.waive_cross_check();

        self.phase = SequencerPhase::Loading(Box::new(SnapshotLoad {
            snapshot: Some(snapshot),
            steps: VecDeque::new(),
            incarnation: fetch.incarnation,
            alive_at: fetch.alive_at,
        }));
    }

    /// Gives up a fetch or a load. The state may have a part of the snapshot.
    pub(super) fn abandon_snapshot(&mut self) {
        self.snapshots.fetch = None;
        self.snapshots.stream = None;
        if !self.is_loading_snapshot() {
            return;
        }

        self.ready.clear();
        if self.is_replayable() {
            self.phase = SequencerPhase::Asking { before: None };
        } else {
            self.release_unverified();
        }
    }

    pub(super) fn note_step_taken(&mut self) {
        self.snapshots.is_step_in_flight = self.is_loading_snapshot();
    }

    /// The command in flight was not appended. Returns whether it is still needed.
    pub(super) fn note_step_returned(&mut self) -> bool {
        std::mem::take(&mut self.snapshots.is_step_in_flight) == self.is_loading_snapshot()
    }

    /// Whether a load runs, or has a command in flight. Outcomes then go to [`Self::snapshot_step_done`].
    pub(super) fn involves_load(&self) -> bool {
        self.snapshots.is_step_in_flight || self.is_loading_snapshot()
    }

    /// Queues the load's next command, if the state has taken the last one. An outcome from before the
    /// load, or of an abandoned load, only tells the cursor.
    pub(super) fn snapshot_step_done(&mut self, work: &Work, outcome: &Outcome) {
        let is_step = std::mem::take(&mut self.snapshots.is_step_in_flight);
        let before = self.cursor.replace(outcome.cursor).flatten();
        let SequencerPhase::Loading(load) = &mut self.phase else {
            return;
        };
        if !is_step {
            return;
        }

        if let Some(snapshot) = load.snapshot.take() {
            if !may_replace(outcome.cursor, load.incarnation) {
                return self.abandon_snapshot();
            }
            load.steps = steps(snapshot, outcome.cursor);
        } else if !is_applied(work, before, outcome.cursor) {
            return self.abandon_snapshot();
        }

        let alive_at = load.alive_at;
        let Some(step) = load.steps.pop_front() else {
            return self.finish_load(alive_at);
        };
        for item in step {
            self.ready.push_back(item);
        }
    }

    /// The snapshot has all that the engine had sent at `alive_at`.
    fn finish_load(&mut self, alive_at: Option<Instant>) {
        self.phase = SequencerPhase::Live;
        self.snapshots.has_loaded = true;
        self.awaits_first_message = false;
        self.live_incarnation = self.incarnation();
        self.stale_detector = Default::default();
        self.confirmation.lacks_replay = false;
        self.inherit_confirmation(alive_at);
        self.notes.push(SequencerDiagnosticEvent::SnapshotLoaded);

        // The state drops those that the snapshot includes as duplicates.
        for mut pending in self.held.take() {
            pending.unverified = false;
            self.ready.push_back(AppendQueueItem::Message(pending));
        }

        // If the engine is idle now, no later message reveals that the newest ones were dropped.
        if self.is_replayable() && self.confirmation.dropped.take().is_some() {
            self.phase = SequencerPhase::Asking { before: None };
        }
    }
}

/// Whether the state still needs a snapshot that was requested while it had this `incarnation`.
fn may_replace(cursor: Option<Cursor>, incarnation: Option<Incarnation>) -> bool {
    cursor.is_none_or(|cursor| {
        cursor.trust < Trust::Exact && incarnation.is_none_or(|known| known == cursor.incarnation)
    })
}

/// Whether the state stands where this step of a load leads from `before`. The counts of an outcome do
/// not tell, because a batch may have been appended twice.
fn is_applied(work: &Work, before: Option<Cursor>, after: Option<Cursor>) -> bool {
    let Some(after) = after else {
        return false;
    };
    let is_same_incarnation = before.is_some_and(|before| before.incarnation == after.incarnation);

    match (work, work.messages().last()) {
        (Work::Gap { next, .. }, _) => is_same_incarnation && after.next == *next,
        (_, Some(PendingMessage { message, .. })) => {
            (is_same_incarnation || message.sequence == 0)
                && after.next == message.sequence + 1
                && after.timestamp == message.timestamp
        }
        (_, None) => false,
    }
}

/// The commands of the module's table, for a state with this cursor.
fn steps(snapshot: Snapshot, cursor: Option<Cursor>) -> VecDeque<Vec<AppendQueueItem>> {
    let (next, newest) = cursor.map_or((0, 0), |cursor| (cursor.next, cursor.timestamp.0));
    let made_at = snapshot.timestamp.0;
    let lead = LEAD_MICROS + made_at % DISTINCT_MICROS;
    let timestamp = made_at.max(newest).saturating_add(lead);
    let numbered = |mut pending: PendingMessage, sequence, timestamp| {
        pending.message.sequence = sequence;
        pending.message.timestamp = Timestamp(timestamp);
        AppendQueueItem::Message(pending)
    };
    let empty = || PendingMessage::placeholder(Arc::clone(&snapshot.model));

    // Each part needs a sequence of its own.
    let end = snapshot.sequence + 1;
    let count_max = usize::try_from(end).unwrap_or(usize::MAX);
    let mut parts = repacked(
        snapshot.chunks,
        &snapshot.model,
        snapshot.part_bytes,
        count_max,
    );
    if let Some(first) = parts.first_mut() {
        let cleared = Change::Cleared { medium: None };
        first.message.changes.insert(0, cleared);
    }
    if let Some(last) = parts.last_mut() {
        last.message.stream = Some(snapshot.stream);
    }
    let first = end - parts.len() as u64;
    let mut parts = parts
        .into_iter()
        .zip(first..end)
        .map(|(part, sequence)| numbered(part, sequence, timestamp));

    // Message 0 ends an incarnation only if that has a known time. Any other gets its next message.
    let opening = numbered(empty(), if newest == 0 { next } else { 0 }, timestamp - 1);
    let mut steps = VecDeque::new();
    if first == 0 {
        steps.push_back([opening].into_iter().chain(parts.next()).collect());
    } else {
        steps.push_back(vec![opening, numbered(empty(), 0, timestamp)]);
        steps.push_back(vec![AppendQueueItem::Gap { next: first }]);
    }
    steps.extend(parts.map(|part| vec![part]));
    steps
}
