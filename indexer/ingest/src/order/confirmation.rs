//! Tracks the time up to which the store has all of an engine's messages. The lease reports that
//! time, so that scorers can tell an idle engine from one whose events do not arrive.
//!
//! A connection gives a sign of life every second, which means that all earlier messages have
//! reached the ingestor. Only the outcome of a later append *confirms* that time. The outcome must
//! show that those messages are in the store, and continue the stored ones. An idle publisher has
//! nothing to append, so its cursor in the store is read instead.

use proto_model::{Cursor, Outcome};
use tokio::time::Instant;

use super::work::AppendQueueItem;
use super::{Sequencer, SequencerPhase, Work, has_same_messages};
use crate::translate::pending::PendingMessage;

#[derive(Debug, Default)]
pub(super) struct Confirmation {
    /// The newest sign of life.
    pub(super) received: Option<Instant>,
    confirmed: Option<Instant>,
    /// The newest sign of life at which nothing was left to append.
    caught_up: Option<Instant>,
    /// The command in flight, unless a connection has come since it was taken.
    taken: Option<InFlight>,
    /// Whether the replay for this connection has failed, and no live message has come since.
    pub(super) lacks_replay: bool,
    /// The newest live message, if it was dropped.
    pub(super) dropped: Option<u64>,
}

#[derive(Debug, Clone, Copy)]
struct InFlight {
    /// The time that its success confirms; `None` if other work was left.
    confirms: Option<Instant>,
    /// Whether it has only messages that continue the stored ones.
    is_in_order: bool,
}

impl Confirmation {
    pub(super) fn connected(&mut self) {
        self.taken = None;
        self.lacks_replay = false;
        self.dropped = None;
    }

    /// What the store has is known to be out of date.
    pub(super) fn withdraw(&mut self) {
        self.confirmed = None;
        self.taken = None;
    }
}

impl Sequencer {
    /// Every message that the engine had sent at `time` has been passed to [`Self::live`].
    pub(crate) fn alive(&mut self, time: Instant) {
        let received = &mut self.confirmation.received;
        *received = (*received).max(Some(time));
    }

    /// The store is known from elsewhere to have all that the engine had sent at `time`.
    pub(crate) fn inherit_confirmation(&mut self, time: Option<Instant>) {
        self.confirmation.confirmed = self.confirmation.confirmed.max(time);
    }

    /// The engine has ended, or whatever it has sent since its last connection is lost.
    pub(crate) fn gone(&mut self) {
        self.confirmation.received = None;
        self.confirmation.withdraw();
    }

    /// The newest confirmed sign of life. A publisher that waits for a cross-check has none.
    pub(crate) fn confirmed_at(&self) -> Option<Instant> {
        self.confirmation
            .confirmed
            .filter(|_| !self.awaits_cross_check())
    }

    /// Returns the newest sign of life at which this or an earlier call found nothing left to append.
    pub(crate) fn update_caught_up(&mut self) -> Option<Instant> {
        if self.is_up_to_date() {
            self.confirmation.caught_up = self.confirmation.received;
        }
        self.confirmation.caught_up
    }

    /// The store had the cursor `stored` after the sign of life `alive_at`. The publisher was up to
    /// date then, with the cursor `expected`.
    pub(crate) fn cursor_checked(
        &mut self,
        alive_at: Instant,
        expected: Option<Cursor>,
        stored: Option<Cursor>,
    ) {
        // Whatever has happened since has an outcome of its own.
        if self.cursor() != expected || !self.has_whole_stream() {
            return;
        }

        if has_same_messages(stored, expected) {
            self.inherit_confirmation(self.confirmation.received.min(Some(alive_at)));
        }
        if stored != expected && self.idle() {
            self.verify();
        }
    }

    /// The time that the command in flight confirms, if the state is certain to take it as it is. A
    /// renewal in the same batch may claim it, so that readers get messages and trust at once.
    pub(crate) fn confirmed_by_command(&self) -> Option<Instant> {
        let taken = self.confirmation.taken?;
        taken.confirms.filter(|_| taken.is_in_order)
    }

    /// Whether the store has all that was received, by its latest outcome.
    pub(crate) fn is_up_to_date(&self) -> bool {
        self.idle() && self.has_whole_stream()
    }

    /// Whether one command of at most `bytes` is likely to bring the store up to date.
    pub(crate) fn is_one_command_behind(&self, bytes: usize) -> bool {
        let has_next = matches!(
            self.ready.front(),
            Some(AppendQueueItem::Message(first)) if self.continues_store(first)
        );
        has_next && self.ready_bytes() <= bytes && self.has_whole_stream()
    }

    pub(crate) fn is_replaying(&self) -> bool {
        matches!(self.phase, SequencerPhase::Replaying(_))
    }

    /// Whether nothing shows yet that the connection continues the stored messages.
    pub(super) fn is_unverified(&self) -> bool {
        self.awaits_first_message || self.confirmation.lacks_replay
    }

    /// Whether the stored messages and the waiting ones are all that the engine has sent.
    fn has_whole_stream(&self) -> bool {
        let is_missing = |dropped| dropped >= self.expected();
        matches!(self.phase, SequencerPhase::Live)
            && self.verification.is_none()
            && !self.is_unverified()
            && !self.confirmation.dropped.is_some_and(is_missing)
    }

    pub(super) fn note_taken(&mut self, work: &Work) {
        let messages = work.messages();
        let is_next = |pair: &[PendingMessage]| {
            pair[0].message.sequence.checked_add(1) == Some(pair[1].message.sequence)
                && !pair[1].unverified
        };
        let begins_in_order = messages
            .first()
            .is_some_and(|first| self.continues_store(first));

        let is_last = self.ready.is_empty() && self.has_whole_stream();
        self.confirmation.taken = Some(InFlight {
            confirms: self.confirmation.received.filter(|_| is_last),
            is_in_order: begins_in_order && messages.windows(2).all(is_next),
        });
    }

    /// Called when the sequencer has reacted to the outcome.
    pub(super) fn note_outcome(&mut self, outcome: &Outcome) {
        let Some(taken) = self.confirmation.taken.take() else {
            return;
        };

        // No stored or queued message precedes the new connection.
        if self.cursor().is_some_and(|cursor| cursor.next == 0) && self.ready.is_empty() {
            self.awaits_first_message = false;
        }

        let has_downgrade = self
            .ready
            .front()
            .is_some_and(AppendQueueItem::is_downgrade);
        if outcome.gap.is_none() && !has_downgrade && self.has_whole_stream() {
            self.confirmation.confirmed = self.confirmation.confirmed.max(taken.confirms);
        }
    }

    /// Whether the state will take this message without a gap or a downgrade, by its last known
    /// cursor.
    fn continues_store(&self, pending: &PendingMessage) -> bool {
        let message = &pending.message;
        let continues = self.cursor().is_some_and(|cursor| {
            let is_repeated =
                message.sequence < cursor.next && message.timestamp <= cursor.timestamp;
            is_repeated || message.sequence == cursor.next
        });
        !pending.unverified && (message.sequence == 0 || continues)
    }
}
