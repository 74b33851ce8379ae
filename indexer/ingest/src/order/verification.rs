//! Checks that the store still has what it acknowledged, after it was restored or failed over.
//!
//! A busy publisher's next message reveals such a loss as a gap. An idle one has no next message.

use proto_model::Cursor;

use super::work::AppendStep;
use super::{Note, Sequencer, SequencerPhase, position};

#[derive(Debug, Clone, Copy)]
pub(super) struct Verification {
    /// The cursor that the store acknowledged before the possible loss.
    acknowledged: Cursor,
    is_connected: bool,
    has_replayed: bool,
}

impl Sequencer {
    /// The store may have lost batches.
    pub(crate) fn verify(&mut self, is_connected: bool) {
        let earlier = self.verification.map(|it| it.acknowledged);
        self.verification = earlier
            .or_else(|| self.cursor())
            .map(|acknowledged| Verification {
                acknowledged,
                is_connected,
                has_replayed: false,
            });
    }

    /// Whether the state's cursor is to be read once nothing else is to be appended.
    pub(super) fn asks_cursor(&self) -> bool {
        match self.phase {
            SequencerPhase::Asking { .. } => true,
            SequencerPhase::Live => self.verification.is_some(),
            _ => false,
        }
    }

    /// Compares the cursor that was just read. What is missing is replayed, or else the publisher
    /// becomes `suspect`. A replay also confirms a publisher that a restored store doubts.
    pub(super) fn compare_cursor(&mut self) {
        let Some(check) = self.verification.take() else {
            return;
        };
        let (now, then) = (self.cursor(), check.acknowledged);
        let is_behind = position(now) < position(Some(then));
        let is_doubted = now.is_some_and(|now| now.trust < then.trust);
        if (is_behind || is_doubted)
            && check.is_connected
            && !check.has_replayed
            && self.is_replayable()
        {
            let has_replayed = true;
            self.verification = Some(Verification {
                has_replayed,
                ..check
            });
            return self.connected();
        }
        // A replay across several lost restarts counts only one incarnation.
        let has_caught_up = |now: Cursor| (now.timestamp, now.next) >= (then.timestamp, then.next);
        if is_behind && now.is_some_and(|now| !(check.has_replayed && has_caught_up(now))) {
            self.notes.push(Note::MarkedSuspect);
            self.ready.push_back(AppendStep::MarkSuspect);
        }
    }
}
