//! Puts one publisher's messages in order despite duplicates, gaps and engine restarts. Decides
//! what to append to the store, what the engine must replay, and what is lost.
//!
//! The sequencer does no I/O: messages come in, and work for the driver goes out. Only the store's
//! state decides whether a message is new, late or of a new incarnation (one run of the engine).
//! The sequencer reacts to the outcomes of its appends. At most one command per publisher is in
//! flight, so an outcome always describes the newest position.
//!
//! ```text
//!             live()                      take()            done()
//!  socket ───────────▶ ready ───────────────▶ append ───────────▶ gap? ──┐
//!                 └──▶ held ◀─────────────────────────────────────────── │
//!  replay ─ replayed() ▶ ready      ▲  released when the replay has ended │
//!     ▲                                                                   │
//!     └────────── AskCursor / Replay ◀────────────────────────────────────┘
//! ```
//!
//! Cases and reactions. An empty `Gap` skips no message and only makes the publisher `suspect`.
//!
//! - The next message: append it. A duplicate: drop it here if it is recent; otherwise the state
//!   drops it.
//! - A gap: replay from one message before it. The overlap's timestamp reveals a restart behind the
//!   gap.
//! - A gap that the replay cannot fill, or no replay: `Gap`. The publisher is `suspect`, or
//!   `partial` if it is new.
//! - The publisher is not `exact`, and its engine has a snapshot socket: load a snapshot (module
//!   `snapshot`).
//! - A lower sequence with a newer timestamp: the state ends the incarnation; replay from 0.
//! - A lower sequence, or a jump, with an older timestamp: the engine's clock was set back;
//!   `Reset` of the known incarnation.
//! - A new connection: replay from one message before the state's cursor. Live messages wait.
//! - That replay is empty though the state has messages: the engine has restarted and is idle;
//!   `Reset`.
//! - That replay begins exactly at the state's cursor, without the overlap, so nothing proves that
//!   it continues the same incarnation: `Reset`, then `partial`. Not if the state has no message.
//! - The engine's buffer overtakes the only ingestor's late first replay: `Reset`, and go on with the
//!   same replay. The publisher is `partial`, where a `Gap` alone would make it `suspect`.
//! - Before every replay: pause, then read the state's cursor again. If it has moved, another
//!   ingestor is delivering the same messages, and the engine is not asked twice. The same applies
//!   if the cursor moves while the replay delivers nothing new.
//! - The topic names another model, or an adapter id has another name: another engine has taken
//!   over the address; `Reset`.
//! - The state rejects as stale what the engine has just sent (replayed, or live on its only
//!   connection): the engine's clock was set back; `Reset`, and append the live messages again.
//!   Until the publisher is past that message, further stale messages cause an empty `Gap` instead
//!   of a second `Reset`, and replays back off.
//! - The same on one of several connections: an empty `Gap`.
//! - Stale, and the connection's messages belonged to an incarnation that has ended since: drop.
//! - No replay, a new connection, and its first message (not 0) is exactly the expected one: append
//!   it, then an empty `Gap`, because a restart of the engine may have ended the last connection.
//!   Not if its stream id is that of the messages before it.
//! - The same on this ingestor's first connection to the publisher: only append it. That is wrong
//!   only if the engine has restarted, and has then sent, unheard, exactly as many messages as the
//!   state has of its previous run. The blocks of those messages then stay until the next sweep.
//! - A scrape shows that the engine has restarted: `Reset`, if the state had messages while the earlier
//!   process still answered, or if they came live on a connection that had named the publisher by then.
//!   Otherwise, and if another ingestor moves the cursor first, the blocks may be the new run's. Without
//!   a replay they stay `suspect` until the engine's next message.
//! - The replay socket does not answer at all: continue as without one until it answers.
//! - The engine is absent: the lease says so.
//! - An idle publisher's cursor has moved: as after a new connection. If it went back and no replay
//!   answers, also an empty `Gap`.
//! - Sequence 2^64-1: drop, count as rejected.
//! - An unreadable payload: `Unreadable`. The sequence is kept, the publisher is `suspect`. If the
//!   payload's time cannot be read either, it is 0 and the sequence alone decides.
//!
//! A `Reset` or an empty `Gap` names the incarnation that was known when it was decided, however
//! long it then waits. If other ingestors write to the store, every `Gap` and `Reset` is first
//! cross-checked with their leases (module `downgrade`). In that case a `Reset` that does not blame
//! the engine's clock is sent as `Restart`, which keeps their late messages out of the next
//! incarnation.

mod confirmation;
mod downgrade;
mod engine;
mod live_order;
mod recovery;
mod snapshot;
mod stale;
#[cfg(test)]
mod tests;
mod verification;
mod work;

use confirmation::Confirmation;
pub(crate) use downgrade::LeaseCrossCheckVerdict;
use downgrade::PendingDowngrade;
use live_order::{LiveMessageVerdict, RecentLiveMessages};
use proto_model::{Cursor, Incarnation, Outcome, StreamId, Trust};
use recovery::ReplayRun;
pub(crate) use snapshot::Snapshot;
use snapshot::{SnapshotAttempts, SnapshotLoad};
use stale::StaleSequenceDetector;
use verification::Verification;
pub(crate) use verification::has_same_messages;
use work::{AppendQueueItem, HeldMessages, ReadyQueue};
pub(crate) use work::{SequencerDiagnosticEvent, Work};

use crate::translate::pending::PendingMessage;

/// The sequence that marks the end of a replay and numbers no message.
const END_MARK: u64 = u64::MAX;

#[derive(Debug, Clone, Copy)]
pub(crate) struct SequencerSettings {
    /// Whether the publisher has a replay socket.
    pub(crate) replayable: bool,
    /// Attempts per replay.
    pub(crate) attempts: u32,
    /// The most live messages that are held back during a replay.
    pub(crate) held_messages: usize,
    /// Whether no other ingestor writes to the store, so that no downgrade waits for a cross-check.
    pub(crate) is_alone: bool,
}

/// A replay to start. Its results carry `run`, so that those of an earlier run can be ignored.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ReplayRequest {
    pub(crate) run: u64,
    /// The first sequence to ask for.
    pub(crate) from: u64,
    /// Failed attempts before this one.
    pub(crate) failures: u32,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ReplayEnd {
    Complete,
    /// The engine refused or closed the connection, or sent an invalid answer.
    Failed,
    Unanswered,
}

impl ReplayEnd {
    /// The name used in metrics.
    pub(crate) fn label(self) -> &'static str {
        match self {
            Self::Complete => "complete",
            Self::Failed | Self::Unanswered => "failed",
        }
    }
}

/// Incarnation and next sequence in the state; zeros if the publisher is unknown there.
type StoredPosition = (u64, u64);

#[derive(Debug)]
enum SequencerPhase {
    /// Live messages are appended as they come.
    Live,
    /// A replay is due after a pause. `before` is the state's position when the pause began.
    Pausing {
        run: u64,
        before: StoredPosition,
    },
    /// The state's cursor is being read, so that a replay can begin. `before` is the state's
    /// position when the last pause began.
    Asking {
        before: Option<StoredPosition>,
    },
    /// The incarnation is being ended.
    Resetting,
    Replaying(ReplayRun),
    /// The engine's snapshot is being appended.
    Loading(Box<SnapshotLoad>),
}

#[derive(Debug)]
pub(crate) struct Sequencer {
    settings: SequencerSettings,
    phase: SequencerPhase,

    // The work on its way to the store (module `work`).
    ready: ReadyQueue,
    held: HeldMessages,
    is_command_in_flight: bool,

    // What is known of the store.
    /// The cursor in the state's latest outcome. The outer `None`: no outcome yet.
    cursor: Option<Option<Cursor>>,
    /// Whether the store knows `Restart`, and has other writers.
    may_append_restart: bool,

    // The live stream and its connections.
    live_order: RecentLiveMessages,
    /// The incarnation that live messages of this connection were applied to.
    live_incarnation: Option<Incarnation>,
    /// The stream id of the messages that were last appended. One with the same id follows no restart.
    appended_stream: Option<StreamId>,
    /// The connections that the publisher has had to this ingestor.
    connections_opened: u64,
    /// Whether the newest live message arrived on the publisher's only open connection.
    is_only_connection: bool,
    /// Whether a new connection, which no replay verifies, has yet to deliver its first message.
    awaits_first_message: bool,

    // Replays, resets and snapshots (modules `recovery`, `stale` and `snapshot`).
    /// The number of the newest pause, replay or fetch of a snapshot.
    newest_run: u64,
    /// The expected sequence that a replay failed to deliver, and the newest known sequence when
    /// that replay ended.
    failed_replay: Option<(u64, u64)>,
    /// Whether the replay socket did not answer the last request.
    is_replay_unanswered: bool,
    /// Whether the latest replay came to its end mark.
    was_replay_complete: bool,
    /// Whether the state had no message of the publisher when the newest replay was requested.
    did_replay_begin_empty: bool,
    stale_detector: StaleSequenceDetector,
    snapshots: SnapshotAttempts,

    // The lease protocol (modules `confirmation`, `verification` and `downgrade`).
    confirmation: Confirmation,
    verification: Option<Verification>,
    downgrade: PendingDowngrade,

    // Output that the driver has yet to take.
    replay_to_start: Option<ReplayRequest>,
    pause_to_start: Option<u64>,
    notes: Vec<SequencerDiagnosticEvent>,
}

impl Sequencer {
    pub(crate) fn new(settings: SequencerSettings) -> Self {
        Self {
            settings,
            phase: SequencerPhase::Live,

            ready: ReadyQueue::default(),
            held: HeldMessages::default(),
            is_command_in_flight: false,

            cursor: None,
            may_append_restart: false,

            live_order: RecentLiveMessages::default(),
            live_incarnation: None,
            appended_stream: None,
            connections_opened: 0,
            is_only_connection: true,
            awaits_first_message: false,

            newest_run: 0,
            failed_replay: None,
            is_replay_unanswered: false,
            was_replay_complete: false,
            did_replay_begin_empty: false,
            stale_detector: StaleSequenceDetector::default(),
            snapshots: SnapshotAttempts::default(),

            confirmation: Confirmation::default(),
            verification: None,
            downgrade: PendingDowngrade::default(),

            replay_to_start: None,
            pause_to_start: None,
            notes: Vec::new(),
        }
    }

    /// A store that has answered a lease has agreed on its rules, and so takes `Restart`.
    pub(crate) fn set_lease_established(&mut self, is_established: bool) {
        self.may_append_restart = is_established && !self.settings.is_alone;
    }

    /// Handles a new connection to the publisher. A replay fetches missed messages and reveals an
    /// unobserved restart, even if the engine is idle. Live messages wait meanwhile.
    pub(crate) fn connected(&mut self) {
        self.abandon_snapshot();
        self.connections_opened += 1;
        self.live_incarnation = None;
        self.confirmation.connected();
        self.restart_cross_check();

        self.awaits_first_message = !self.is_replayable();
        if self.awaits_first_message {
            // An empty publisher has nothing to continue. For any other, a cross-check holds only
            // while the cursor stays as it was before the cross-check.
            self.read_cursor_again();
            return;
        }

        // A running replay and the messages held back for it may belong to an incarnation that has
        // ended since, so all of them are fetched again.
        self.failed_replay = None;
        self.held.take();
        if matches!(self.phase, SequencerPhase::Resetting) {
            return;
        }

        self.replay_to_start = None;
        self.phase = SequencerPhase::Asking { before: None };
    }

    /// Handles a live message. `alone` says that the message arrived on the publisher's only open
    /// connection, and `has_capacity` that there is memory to hold the message back.
    pub(crate) fn live(&mut self, mut pending: PendingMessage, alone: bool, has_capacity: bool) {
        let message = &pending.message;
        if message.sequence == END_MARK {
            return self.notes.push(SequencerDiagnosticEvent::EndMark);
        }

        self.is_only_connection = alone;
        if pending.other_engine {
            self.live_order = RecentLiveMessages::default();
            self.awaits_first_message = false;
            self.reset();
        }

        match self
            .live_order
            .classify(message.sequence, message.timestamp, message.stream, alone)
        {
            LiveMessageVerdict::Duplicate => {
                return self.notes.push(SequencerDiagnosticEvent::LiveDuplicate);
            }
            LiveMessageVerdict::ClockWentBack => {
                self.awaits_first_message = false;
                self.stale_detector.reset_for(message.sequence);
                self.reset();
            }
            LiveMessageVerdict::NewIncarnation => {
                self.awaits_first_message = false;
                drop(self.held.take());
            }
            LiveMessageVerdict::Pass => {
                let is_first = std::mem::take(&mut self.awaits_first_message);
                pending.unverified =
                    is_first && self.connections_opened > 1 && message.sequence > 0;
            }
        }

        self.verification = None;
        self.confirmation.lacks_replay = false;
        self.confirmation.dropped = None;
        self.snapshots
            .note_live(&pending, self.settings.held_messages, has_capacity);
        if matches!(self.phase, SequencerPhase::Live) {
            self.ready.push_back(AppendQueueItem::Message(pending));
        } else {
            self.hold_one(pending, self.held_limit(), has_capacity);
        }
    }

    /// Adds live messages to those that are held back.
    fn hold(&mut self, messages: impl IntoIterator<Item = PendingMessage>, limit: usize) {
        for message in messages {
            self.hold_one(message, limit, true);
        }
    }

    fn hold_one(&mut self, pending: PendingMessage, limit: usize, has_capacity: bool) {
        let sequence = pending.message.sequence;
        if !self.held.push(pending, limit, has_capacity) {
            self.notes.push(SequencerDiagnosticEvent::HeldDropped);
            self.confirmation.dropped = Some(sequence);
        }
    }

    /// Messages that no replay can fetch again are dropped only when memory runs out.
    fn held_limit(&self) -> usize {
        if self.is_replayable() {
            self.settings.held_messages
        } else {
            usize::MAX
        }
    }

    /// Handles the outcome of an appended command.
    pub(crate) fn done(&mut self, work: Work, outcome: &Outcome) {
        self.is_command_in_flight = false;
        self.restart_cross_check();
        if self.involves_load() {
            return self.snapshot_step_done(&work, outcome);
        }
        if outcome.restarted && matches!(work, Work::Messages(_)) {
            self.notes.push(SequencerDiagnosticEvent::Restarted);
        }

        let before = self.cursor();
        let was_cursor_known = self.cursor.is_some();
        self.update_cursor(outcome.cursor);
        if outcome.refused.is_some() {
            self.notes.push(SequencerDiagnosticEvent::Refused);
            return self.give_up_messages();
        }

        let has_moved = !has_same_messages(outcome.cursor, before);
        let was_moved_by_others = was_cursor_known && has_moved && !work.explains(outcome);
        let is_unexplained = match work {
            Work::Gap { .. } => has_moved,
            Work::Reset { .. } | Work::Restart { .. } => self.expected() > 0,
            Work::AskCursor | Work::Messages(_) => false,
        };
        match work {
            Work::AskCursor if self.rechecks_cursor() => self.finish_recheck(before),
            Work::AskCursor if matches!(self.phase, SequencerPhase::Live) => {
                self.compare_cursor(before);
            }
            Work::AskCursor => {
                if let SequencerPhase::Asking { before } = self.phase
                    && self.ready.is_empty()
                {
                    self.replay_or_pause(before);
                }
            }
            Work::Gap { next, .. } => {
                // An empty gap leaves the expected sequence missing, so its failed replay still
                // counts.
                self.failed_replay.take_if(|(expected, _)| *expected < next);
                if before.is_some_and(|before| before.trust == Trust::Exact) {
                    self.snapshots.note_new_loss();
                }
            }
            Work::Reset { .. } | Work::Restart { .. } => self.after_reset(),
            Work::Messages(messages) => self.messages_done(messages, outcome, before),
        }

        let has_dropped_restart = was_moved_by_others && self.drop_restart();
        if is_unexplained || has_dropped_restart {
            self.cursor_moved();
        }
        self.note_outcome(outcome);
    }

    /// Stores the state's cursor. A failed replay of another incarnation is forgotten.
    fn update_cursor(&mut self, cursor: Option<Cursor>) {
        if let Some(old) = self.cursor()
            && let Some(new) = cursor
            && old.incarnation != new.incarnation
        {
            self.failed_replay = None;
        }

        let was_suspect = self.cursor().is_some_and(|old| old.trust <= Trust::Suspect);
        if was_suspect && cursor.is_some_and(|new| new.trust == Trust::Partial) {
            self.notes.push(SequencerDiagnosticEvent::Revalidated);
        }
        self.cursor = Some(cursor);
    }

    fn give_up_messages(&mut self) {
        self.ready.clear();
        self.held.take();
        self.phase = SequencerPhase::Live;
        self.replay_to_start = None;
        self.verification = None;
        self.confirmation.dropped = Some(END_MARK);
    }

    fn position(&self) -> StoredPosition {
        position(self.cursor())
    }

    fn incarnation(&self) -> Option<Incarnation> {
        self.cursor().map(|cursor| cursor.incarnation)
    }

    /// The next sequence in the state.
    fn expected(&self) -> u64 {
        self.position().1
    }

    /// The replay to start now. Each is returned once.
    pub(crate) fn take_replay(&mut self) -> Option<ReplayRequest> {
        self.replay_to_start.take()
    }

    /// The pause to start now. Each is returned once, and [`Self::paused`] ends it.
    pub(crate) fn take_pause(&mut self) -> Option<u64> {
        self.pause_to_start.take()
    }

    /// The notes since the last call.
    pub(crate) fn take_notes(&mut self) -> Vec<SequencerDiagnosticEvent> {
        std::mem::take(&mut self.notes)
    }

    /// The publisher's cursor in the state's latest outcome.
    pub(crate) fn cursor(&self) -> Option<Cursor> {
        self.cursor.flatten()
    }

    pub(crate) fn has_work(&self) -> bool {
        let has_step = !self.ready.is_empty() || self.asks_cursor();
        has_step && !self.is_command_in_flight && !self.awaits_cross_check()
    }

    pub(crate) fn idle(&self) -> bool {
        !self.is_command_in_flight
            && self.ready.is_empty()
            && matches!(self.phase, SequencerPhase::Live)
    }

    /// Whether a replay is pending or running, or a snapshot is being loaded.
    pub(crate) fn recovering(&self) -> bool {
        !matches!(self.phase, SequencerPhase::Live)
    }

    pub(crate) fn held_bytes(&self) -> usize {
        self.held.bytes() + self.snapshots.held_bytes()
    }

    pub(crate) fn ready_bytes(&self) -> usize {
        self.ready.bytes()
    }
}

fn position(cursor: Option<Cursor>) -> StoredPosition {
    cursor.map_or((0, 0), |cursor| (cursor.incarnation.0, cursor.next))
}
