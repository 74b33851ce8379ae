//! Checks that the store still has what it acknowledged, after it was restored or failed over.
//!
//! A busy publisher's next message reveals such a loss as a gap. An idle one has no next message.

use proto_model::{Cursor, Trust};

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
        let earlier = self
            .verification
            .map(|verification| verification.acknowledged);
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

    /// Compares the cursor that was just read with the acknowledged one. Missing messages are
    /// replayed, or else the publisher becomes `suspect`. A replay also confirms a publisher that a
    /// restored store doubts.
    pub(super) fn compare_cursor(&mut self) {
        let Some(check) = self.verification.take() else {
            return;
        };
        let stored = self.cursor();
        let acknowledged = check.acknowledged;

        let is_behind = position(stored) < position(Some(acknowledged));
        // The acknowledged trust says nothing here, because it may have risen since.
        let is_doubted = stored.is_some_and(|stored| stored.trust <= Trust::Suspect);
        let may_replay = check.is_connected && !check.has_replayed && self.is_replayable();
        if (is_behind || is_doubted) && may_replay {
            self.verification = Some(Verification {
                has_replayed: true,
                ..check
            });
            return self.connected();
        }

        let Some(stored) = stored else {
            return;
        };
        // A replay across several lost restarts counts only one incarnation.
        let has_caught_up = check.has_replayed
            && (stored.timestamp, stored.next) >= (acknowledged.timestamp, acknowledged.next);
        if is_behind && !has_caught_up {
            let step = AppendStep::MarkSuspect(Some(stored.incarnation));
            self.ready.push_back(step);
            self.raise_doubt(Note::MarkedSuspect);
        }
    }
}
