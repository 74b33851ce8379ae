//! Outcomes that contradict what the engine has just said.

use proto_model::{Cursor, Outcome};

use super::work::AppendStep;
use super::{Note, Sequencer, SequencerPhase, position};
use crate::pending::PendingMessage;

/// Incarnations that were ended for messages which the state called stale, until the publisher is
/// past them.
#[derive(Debug, Default)]
pub(super) struct StaleSequenceDetector {
    /// The highest sequence that the state called stale.
    newest: Option<u64>,
    resets: u32,
}

impl StaleSequenceDetector {
    /// The incarnation is ended because of this message.
    pub(super) fn reset_for(&mut self, sequence: u64) {
        self.newest = self.newest.max(Some(sequence));
        self.resets = self.resets.saturating_add(1);
    }

    /// Resets beyond the first. The next replay waits as for so many failures.
    pub(super) fn repeated(&self) -> u32 {
        self.resets.saturating_sub(1)
    }

    /// The state expects `next`.
    pub(super) fn advance(&mut self, next: u64) {
        if self.newest.is_some_and(|newest| next > newest) {
            *self = Self::default();
        }
    }
}

impl Sequencer {
    /// Messages were appended; `before` is the cursor before them.
    pub(super) fn messages_done(
        &mut self,
        mut messages: Vec<PendingMessage>,
        outcome: &Outcome,
        before: Option<Cursor>,
    ) {
        let joined_at = messages.iter().rposition(|message| message.unverified);
        let uncertain = joined_at.is_some_and(|at| joins_by_number_alone(at, outcome, &messages));
        if outcome.stale > 0 && self.is_unexpectedly_stale(&messages, before) {
            if self.may_reset_for(&messages) {
                // Messages before the newest connection belong to an incarnation that is over.
                return self.overrule(messages.split_off(joined_at.unwrap_or(0)));
            }
            self.notes.push(Note::ClockWentBack);
            self.finish_messages(messages, outcome);
            return self.mark_suspect();
        }
        self.finish_messages(messages, outcome);
        if uncertain {
            self.mark_suspect();
        }
        if outcome.applied == 0 && self.position() > position(before) {
            self.leave_replay_to_another();
        }
    }

    fn finish_messages(&mut self, messages: Vec<PendingMessage>, outcome: &Outcome) {
        if outcome.applied > 0 {
            self.stale.advance(self.expected());
            if messages.iter().any(|message| !message.replayed) {
                self.following = self.known().map(|cursor| cursor.incarnation);
            }
        }
        if let Some(gap) = outcome.gap {
            self.fill_gap(messages, gap);
        }
    }

    /// Whether the state should not have called these stale. The last messages of an incarnation
    /// that it has seen end are rightly stale. They come by the connection whose messages were
    /// applied to that incarnation.
    fn is_unexpectedly_stale(&self, messages: &[PendingMessage], before: Option<Cursor>) -> bool {
        if messages.iter().any(|message| message.replayed) {
            return matches!(
                self.phase,
                SequencerPhase::Replaying(_) | SequencerPhase::Live
            );
        }
        let follows = |now: Cursor| match (self.following, before) {
            (Some(followed), _) => followed == now.incarnation,
            (None, Some(before)) => before.incarnation == now.incarnation,
            (None, None) => true,
        };
        matches!(self.phase, SequencerPhase::Live) && self.known().is_some_and(follows)
    }

    /// Whether to end the incarnation for these messages: not if that was done for them before, and
    /// not if they may be an old connection's.
    fn may_reset_for(&self, messages: &[PendingMessage]) -> bool {
        let replayed = messages.iter().any(|message| message.replayed);
        self.stale.newest.is_none() && (replayed || self.alone)
    }

    /// Ends the incarnation: the engine has just sent these messages, and the state takes them for
    /// an earlier incarnation's because the engine's clock went back. Live messages are appended
    /// again after the reset, replayed ones are replayed again.
    fn overrule(&mut self, messages: Vec<PendingMessage>) {
        let sequences = messages.iter().map(|message| message.message.sequence);
        self.stale.reset_for(sequences.max().unwrap_or(0));
        self.notes.push(Note::ClockWentBack);
        let waiting = self.ready.take_messages().chain(self.held.take());
        let all = messages.into_iter().chain(waiting);
        let live: Vec<PendingMessage> = all.filter(|message| !message.replayed).collect();
        self.reset();
        self.hold(live, self.held_limit());
    }

    fn mark_suspect(&mut self) {
        self.notes.push(Note::MarkedSuspect);
        self.ready.push_front(AppendStep::MarkSuspect);
    }
}

/// Whether the first message of a connection, at index `at`, was applied only because its number
/// fits. A new incarnation may have come to the same number unheard.
fn joins_by_number_alone(at: usize, outcome: &Outcome, messages: &[PendingMessage]) -> bool {
    let first = messages.get(at).map(|first| first.message.sequence);
    let left_out = outcome.gap.is_some_and(|gap| Some(gap.found) <= first);
    let handled = (outcome.applied + outcome.duplicates + outcome.stale) as usize;
    // If it is not the first in the command, the counts may be about those before it. (A restart
    // that it reveals is a gap too, because it is not number 0.)
    let applied = at > 0 || (outcome.duplicates == 0 && outcome.stale == 0);
    applied && !left_out && handled > at
}
