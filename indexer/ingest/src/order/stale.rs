//! Handles outcomes in which the state rejects as stale what the engine has just sent.

use proto_model::{Cursor, Outcome};

use super::work::{AppendQueueItem, ResetCause};
use super::{Sequencer, SequencerDiagnosticEvent, SequencerPhase, position};
use crate::translate::pending::PendingMessage;

/// Tracks the resets that stale messages caused, until the publisher is past those messages.
#[derive(Debug, Default)]
pub(super) struct StaleSequenceDetector {
    /// The highest sequence that the state rejected as stale.
    newest: Option<u64>,
    resets: u32,
}

impl StaleSequenceDetector {
    /// Records a reset that the message with this sequence caused.
    pub(super) fn reset_for(&mut self, sequence: u64) {
        self.newest = self.newest.max(Some(sequence));
        self.resets = self.resets.saturating_add(1);
    }

    /// Resets beyond the first. The next replay backs off as after this many failures.
    pub(super) fn repeated(&self) -> u32 {
        self.resets.saturating_sub(1)
    }

    /// Forgets the resets once the state's `next` sequence is past the stale messages.
    pub(super) fn advance(&mut self, next: u64) {
        if self.newest.is_some_and(|newest| next > newest) {
            *self = Self::default();
        }
    }
}

impl Sequencer {
    /// Handles the outcome of appended messages. `before` is the cursor before the append.
    pub(super) fn messages_done(
        &mut self,
        mut messages: Vec<PendingMessage>,
        outcome: &Outcome,
        before: Option<Cursor>,
    ) {
        let stream = messages.last().and_then(|last| last.message.stream);
        let is_known_run = stream.is_some() && self.appended_stream == stream;
        self.appended_stream = stream;

        let joined_at = messages.iter().rposition(|message| message.unverified);
        let uncertain =
            joined_at.is_some_and(|index| is_applied_by_sequence_alone(index, outcome, &messages));

        if outcome.stale > 0
            && !is_stale_only_before_restart(outcome, &messages)
            && !self.has_another_joined_later(outcome, &messages)
            && self.is_unexpectedly_stale(&messages, before)
        {
            if self.may_reset_for(&messages) {
                // Messages from before the newest connection belong to an ended incarnation.
                return self.reset_and_retry(messages.split_off(joined_at.unwrap_or(0)));
            }
            self.notes.push(SequencerDiagnosticEvent::ClockWentBack);
            self.finish_messages(messages, outcome);
            return self.mark_suspect();
        }

        self.finish_messages(messages, outcome);
        if uncertain && !is_known_run {
            self.mark_suspect();
        }

        // Another ingestor's load of a snapshot may be unfinished.
        if outcome.stale > 0 && outcome.applied == 0 && stream.is_some() {
            self.cursor_moved();
        }

        // The state has moved without these messages, so another ingestor delivers them.
        if outcome.applied == 0 && self.position() > position(before) {
            self.leave_replay_to_another();
        }
    }

    fn finish_messages(&mut self, mut messages: Vec<PendingMessage>, outcome: &Outcome) {
        if outcome.applied > 0 {
            self.stale_detector.advance(self.expected());
            if messages.iter().any(|message| !message.replayed) {
                self.live_incarnation = self.cursor().map(|cursor| cursor.incarnation);
            }
        }
        if let Some(gap) = outcome.gap {
            // After a restart, a handled message may have the same sequence as the one beyond the gap.
            messages.drain(..handled(outcome).min(messages.len()));
            self.fill_gap(messages, gap);
        }
    }

    /// Whether another ingestor has begun the incarnation during this replay, at a later sequence.
    /// The replay's earlier messages may then be older than the state accepts. They lie before the
    /// sequence that the state expects after this outcome.
    fn has_another_joined_later(&self, outcome: &Outcome, messages: &[PendingMessage]) -> bool {
        let mut handled_messages = messages.iter().take(handled(outcome));

        self.did_replay_begin_empty
            && messages.first().is_some_and(|first| first.replayed)
            && handled_messages.all(|pending| pending.message.sequence < self.expected())
    }

    /// Whether these messages should not have been stale. The last messages of an incarnation that
    /// the state has ended are rightly stale. They arrive on the connection whose messages were
    /// applied to that incarnation.
    fn is_unexpectedly_stale(&self, messages: &[PendingMessage], before: Option<Cursor>) -> bool {
        if messages.iter().any(|message| message.replayed) {
            return matches!(
                self.phase,
                SequencerPhase::Replaying(_) | SequencerPhase::Live
            );
        }

        let follows = |now: Cursor| match (self.live_incarnation, before) {
            (Some(followed), _) => followed == now.incarnation,
            (None, Some(before)) => before.incarnation == now.incarnation,
            (None, None) => true,
        };
        matches!(self.phase, SequencerPhase::Live) && self.cursor().is_some_and(follows)
    }

    /// Whether to end the incarnation for these messages. Not if they have already caused a reset,
    /// or if they may come from an old connection.
    fn may_reset_for(&self, messages: &[PendingMessage]) -> bool {
        let replayed = messages.iter().any(|message| message.replayed);
        self.stale_detector.newest.is_none() && (replayed || self.is_only_connection)
    }

    /// Ends the incarnation because the engine's clock went back, which makes the state take fresh
    /// messages for an earlier incarnation's. After the reset, live messages are appended again and
    /// replayed ones are requested again.
    fn reset_and_retry(&mut self, messages: Vec<PendingMessage>) {
        let sequences = messages.iter().map(|message| message.message.sequence);
        self.stale_detector.reset_for(sequences.max().unwrap_or(0));
        let cause = if self.snapshots.is_offered() && has_stream_id(&messages) {
            ResetCause::Stale(self.incarnation())
        } else {
            self.notes.push(SequencerDiagnosticEvent::ClockWentBack);
            ResetCause::Contradicted(self.incarnation())
        };

        let waiting = self.ready.take_messages().chain(self.held.take());
        let live: Vec<PendingMessage> = messages
            .into_iter()
            .chain(waiting)
            .filter(|message| !message.replayed)
            .collect();
        self.reset_because(cause);
        self.hold(live, self.held_limit());
    }

    pub(super) fn mark_suspect(&mut self) {
        self.ready
            .push_front(AppendQueueItem::MarkSuspect(self.incarnation()));
        self.propose_downgrade(SequencerDiagnosticEvent::MarkedSuspect);
    }
}

fn has_stream_id(messages: &[PendingMessage]) -> bool {
    let last = messages.last();
    last.is_some_and(|last| last.message.stream.is_some())
}

/// The leading messages of a command that the state has dealt with.
fn handled(outcome: &Outcome) -> usize {
    (outcome.applied + outcome.duplicates + outcome.stale) as usize
}

/// Whether the command has the backlog of an ended run, and then a new run that the state has taken.
fn is_stale_only_before_restart(outcome: &Outcome, messages: &[PendingMessage]) -> bool {
    let restart = messages
        .iter()
        .rposition(|pending| pending.message.sequence == 0);
    let has_last_message = outcome
        .cursor
        .zip(messages.last())
        .is_some_and(|(cursor, last)| {
            cursor.next == last.message.sequence + 1 && cursor.timestamp == last.message.timestamp
        });
    has_last_message && restart.is_some_and(|backlog| outcome.stale as usize <= backlog)
}

/// Whether the first message of a connection, at `index`, was applied only because its sequence
/// fits. A new incarnation may have reached the same sequence unobserved.
fn is_applied_by_sequence_alone(
    index: usize,
    outcome: &Outcome,
    messages: &[PendingMessage],
) -> bool {
    let first = messages.get(index).map(|first| first.message.sequence);
    let left_out = outcome.gap.is_some_and(|gap| Some(gap.found) <= first);

    // If the message is not the command's first, the counts may refer to earlier messages. (A
    // restart that it reveals is also a gap, because its sequence is not 0.)
    let applied = index > 0 || (outcome.duplicates == 0 && outcome.stale == 0);
    applied && !left_out && handled(outcome) > index
}
