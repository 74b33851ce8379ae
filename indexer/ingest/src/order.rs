//! One publisher's order: what to append, what to fetch again, what to give up.
//!
//! Pure: messages come in, work goes out, nothing is awaited. Only the state judges what is new,
//! late or of a new incarnation, and the sequencer reacts to its answers. At most one command per
//! publisher is under way, so an answer is always about the newest position.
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
//! What is seen, and the reaction:
//!
//! - The next message: append it. The same message again: drop it here if it is recent; otherwise
//!   the state does.
//! - A gap: replay from one message before it. The overlap's timestamp reveals a restart behind the
//!   gap.
//! - A gap that the replay cannot fill, or no replay: `Gap`. The publisher is `suspect`, or
//!   `partial` if it is new.
//! - A lower sequence with a newer timestamp: the state ends the incarnation; replay from 0.
//! - A lower sequence, or a jump, with an older timestamp: the engine's clock was set back;
//!   `Reset` of the known incarnation.
//! - A new connection: replay from one message before the state's cursor. Live messages wait.
//! - That replay is empty though the state has messages: the engine has restarted and is idle;
//!   `Reset`.
//! - That replay begins exactly at the state's cursor, without the overlap: nothing connects the
//!   two; `Reset`, then `partial`.
//! - Before every replay: a pause, then another look at the state's cursor. If it has moved, another
//!   ingestor is bringing the same messages, and the engine is not asked for them twice. The same
//!   if the replay brings nothing new while the cursor moves.
//! - The topic names another model, or an adapter's number has another name: another engine has
//!   the address; `Reset`.
//! - The state calls stale what the engine has just said (replayed, or live on its only
//!   connection): its clock was set back; `Reset`, and live messages are sent again. Until the
//!   publisher is past that message, further stale ones cause no second `Reset` but a `Gap` of
//!   nothing (`suspect`), and replays wait with backoff.
//! - The same on one of several connections: a `Gap` of nothing, `suspect`.
//! - Stale, and the connection's messages belonged to an incarnation that has ended since: drop.
//! - No replay, a new connection, and its first message (not 0) is exactly the expected one:
//!   append it, then a `Gap` of nothing, `suspect`.
//! - The replay socket does not answer at all: go on as without one until it does.
//! - Sequence 2^64-1: drop, count as rejected.
//! - An unreadable payload: `Unreadable`. The sequence is kept, the publisher is `suspect`. If the
//!   payload's time cannot be read either, it is 0 and the sequence alone decides.

mod live_order;
mod recovery;
mod stale;
#[cfg(test)]
mod tests;
mod work;

use proto_model::{Cursor, Incarnation, Outcome};

use crate::pending::PendingMessage;
use live_order::{LiveOrder, LiveVerdict};
use recovery::ReplayRun;
use stale::StaleSequenceDetector;
use work::{AppendStep, HeldMessages, ReadyQueue};
pub(crate) use work::{Note, Work};

/// The sequence that marks the end of a replay and numbers no message.
const END_MARK: u64 = u64::MAX;

#[derive(Debug, Clone, Copy)]
pub(crate) struct SequencerSettings {
    /// Whether the publisher has a replay socket.
    pub(crate) replayable: bool,
    /// Tries of one replay.
    pub(crate) attempts: u32,
    /// Messages held back while a replay runs.
    pub(crate) held_messages: usize,
}

/// A replay to start. Answers carry `run`; those of an earlier run are ignored.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ReplayRequest {
    pub(crate) run: u64,
    /// The first sequence to ask for.
    pub(crate) from: u64,
    /// Tries before this one.
    pub(crate) failures: u32,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ReplayEnd {
    Complete,
    /// The engine refused the connection, ended it or answered nonsense.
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
    /// A replay is due. `before`: the state's position when the pause began.
    Pausing {
        run: u64,
        before: StoredPosition,
    },
    /// The state is asked for its cursor, so that a replay can begin. `before`: its position when
    /// the last pause began.
    Asking {
        before: Option<StoredPosition>,
    },
    /// The incarnation is being ended.
    Resetting,
    Replaying(ReplayRun),
}

#[derive(Debug)]
pub(crate) struct Sequencer {
    settings: SequencerSettings,
    phase: SequencerPhase,
    order: LiveOrder,
    ready: ReadyQueue,
    held: HeldMessages,
    /// Whether a command is under way.
    busy: bool,
    /// The newest answer of the state; the outer `None` before the first.
    cursor: Option<Option<Cursor>>,
    /// The expected sequence that a replay has failed to bring, and the newest
    /// live sequence when it ended.
    tried: Option<(u64, u64)>,
    stale: StaleSequenceDetector,
    /// Whether the replay socket did not answer when it was last asked.
    unanswered: bool,
    /// Whether a new connection, which no replay verifies, has not brought anything yet.
    joining: bool,
    /// Whether the newest live message came by the only open connection.
    alone: bool,
    /// The incarnation that live messages of this connection were applied to.
    following: Option<Incarnation>,
    runs: u64,
    replay: Option<ReplayRequest>,
    pause: Option<u64>,
    notes: Vec<Note>,
}

impl Sequencer {
    pub(crate) fn new(settings: SequencerSettings) -> Self {
        Self {
            settings,
            phase: SequencerPhase::Live,
            order: LiveOrder::default(),
            ready: ReadyQueue::default(),
            held: HeldMessages::default(),
            busy: false,
            cursor: None,
            tried: None,
            stale: StaleSequenceDetector::default(),
            unanswered: false,
            joining: false,
            alone: true,
            following: None,
            runs: 0,
            replay: None,
            pause: None,
            notes: Vec::new(),
        }
    }

    /// A connection to the publisher came up. A replay fetches what was missed and reveals a restart
    /// that nobody saw, even if the engine is idle. Live messages wait meanwhile.
    pub(crate) fn connected(&mut self) {
        self.following = None;
        if !self.is_replayable() {
            self.joining = true;
            return;
        }
        // A replay under way, and what was held back for it, may belong to an incarnation that has
        // ended since: all of it is fetched again.
        self.tried = None;
        self.held.take();
        if matches!(self.phase, SequencerPhase::Resetting) {
            return;
        }
        self.replay = None;
        self.phase = SequencerPhase::Asking { before: None };
    }

    /// A message came on the live stream. `alone`: by the publisher's only open connection. `room`:
    /// whether there is memory for messages that are held back.
    pub(crate) fn live(&mut self, mut pending: PendingMessage, alone: bool, room: bool) {
        let message = &pending.message;
        let seen = (message.sequence, message.timestamp, message.stream);
        if message.sequence == END_MARK {
            return self.notes.push(Note::EndMark);
        }
        self.alone = alone;
        if pending.other_engine {
            self.order = LiveOrder::default();
            self.joining = false;
            self.reset();
        }
        match self.order.judge(seen, alone) {
            LiveVerdict::Duplicate => return self.notes.push(Note::LiveDuplicate),
            LiveVerdict::ClockWentBack => {
                self.joining = false;
                self.stale.reset_for(message.sequence);
                self.reset();
            }
            LiveVerdict::NewIncarnation => {
                self.joining = false;
                drop(self.held.take());
            }
            LiveVerdict::Pass => {
                let first = std::mem::take(&mut self.joining);
                pending.unverified = first && message.sequence > 0;
            }
        }
        let limit = self.held_limit();
        if matches!(self.phase, SequencerPhase::Live) {
            self.ready.push_back(AppendStep::Message(pending));
        } else if !self.held.push(pending, limit, room) {
            self.notes.push(Note::HeldDropped);
        }
    }

    /// Holds live messages back, in addition to those that are.
    fn hold(&mut self, messages: impl IntoIterator<Item = PendingMessage>, limit: usize) {
        for message in messages {
            if !self.held.push(message, limit, true) {
                self.notes.push(Note::HeldDropped);
            }
        }
    }

    /// Messages that no replay can fetch again are dropped only when memory runs out.
    fn held_limit(&self) -> usize {
        match self.is_replayable() {
            true => self.settings.held_messages,
            false => usize::MAX,
        }
    }

    /// The command was appended, with this outcome.
    pub(crate) fn done(&mut self, work: Work, outcome: &Outcome) {
        self.busy = false;
        if outcome.restarted && matches!(work, Work::Messages(_)) {
            self.notes.push(Note::Restarted);
        }
        let before = self.known();
        self.learn(outcome.cursor);
        if outcome.refused.is_some() {
            self.notes.push(Note::Refused);
            return self.give_up_messages();
        }
        match work {
            Work::AskCursor => {
                if let SequencerPhase::Asking { before } = self.phase
                    && self.ready.is_empty()
                {
                    self.replay_or_pause(before);
                }
            }
            Work::Gap { next, .. } => {
                // A gap of nothing names what a replay may still have to bring.
                self.tried.take_if(|(expected, _)| *expected < next);
            }
            Work::Reset { .. } => self.after_reset(),
            Work::Messages(messages) => self.messages_done(messages, outcome, before),
        }
    }

    /// Takes the state's cursor. What was tried for another incarnation is void.
    fn learn(&mut self, cursor: Option<Cursor>) {
        if let (Some(old), Some(new)) = (self.known(), cursor)
            && old.incarnation != new.incarnation
        {
            self.tried = None;
        }
        self.cursor = Some(cursor);
    }

    fn give_up_messages(&mut self) {
        self.ready.clear();
        self.held.take();
        self.phase = SequencerPhase::Live;
        self.replay = None;
    }

    fn known(&self) -> Option<Cursor> {
        self.cursor.flatten()
    }

    fn position(&self) -> StoredPosition {
        position(self.known())
    }

    fn expected(&self) -> u64 {
        self.position().1
    }

    /// A replay that should be started now, once.
    pub(crate) fn take_replay(&mut self) -> Option<ReplayRequest> {
        self.replay.take()
    }

    /// A pause that should begin now, once. [`Self::paused`] ends it.
    pub(crate) fn take_pause(&mut self) -> Option<u64> {
        self.pause.take()
    }

    /// What happened since this was last asked.
    pub(crate) fn take_notes(&mut self) -> Vec<Note> {
        std::mem::take(&mut self.notes)
    }

    /// The publisher's position as the state last said it.
    pub(crate) fn cursor(&self) -> Option<Cursor> {
        self.known()
    }

    pub(crate) fn has_work(&self) -> bool {
        !self.busy
            && (!self.ready.is_empty() || matches!(self.phase, SequencerPhase::Asking { .. }))
    }

    pub(crate) fn idle(&self) -> bool {
        !self.busy && self.ready.is_empty() && matches!(self.phase, SequencerPhase::Live)
    }

    /// Whether a replay is wanted or runs.
    pub(crate) fn recovering(&self) -> bool {
        !matches!(self.phase, SequencerPhase::Live)
    }

    pub(crate) fn held_bytes(&self) -> usize {
        self.held.bytes()
    }

    pub(crate) fn ready_bytes(&self) -> usize {
        self.ready.bytes()
    }
}

fn position(cursor: Option<Cursor>) -> StoredPosition {
    cursor.map_or((0, 0), |cursor| (cursor.incarnation.0, cursor.next))
}
