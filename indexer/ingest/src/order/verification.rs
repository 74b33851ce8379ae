//! Verifies the store again when a publisher's cursor there has moved, and this ingestor's messages
//! do not explain the move.
//!
//! Another writer's batch may have come late, or the store was restored or failed over. A busy
//! publisher's next message reveals that as a gap or a restart. An idle one has no next message, so its
//! connection counts as new: a replay or a cross-check must show that the store is right.

use proto_model::{Cursor, Trust};

use super::{Sequencer, SequencerPhase, position};

/// The cursor is to be read, unless a live message comes first.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Verification {
    /// A store that stays behind this cursor has lost batches.
    acknowledged: Option<Cursor>,
}

impl Sequencer {
    /// The store may have another cursor than its latest outcome had.
    pub(crate) fn verify(&mut self) {
        let acknowledged = self.cursor();
        self.verification
            .get_or_insert(Verification { acknowledged });
    }

    /// Like [`Self::verify`], but a cursor that has gone back is no loss.
    pub(super) fn read_cursor_again(&mut self) {
        self.verification.get_or_insert_default();
    }

    /// Whether the state's cursor is to be read once nothing else is to be appended.
    pub(super) fn asks_cursor(&self) -> bool {
        match &self.phase {
            SequencerPhase::Asking { .. } => true,
            SequencerPhase::Loading(load) => load.asks_cursor(),
            SequencerPhase::Live => self.verification.is_some(),
            _ => false,
        }
    }

    /// Compares the cursor that was just read with the one `before`.
    pub(super) fn compare_cursor(&mut self, before: Option<Cursor>) {
        let Some(Verification { acknowledged }) = self.verification else {
            return;
        };
        let stored = self.cursor();

        if !has_same_messages(stored, before) {
            self.cursor_moved();
        } else if is_suspect(stored) && !is_suspect(before) && self.is_replayable() {
            // A restored store marks every publisher `suspect` until a replay confirms it.
            self.connected();
        }

        // The cursor is compared again after the replay.
        if self.recovering() {
            return;
        }
        self.verification = None;

        // The store has lost messages that it acknowledged, and no replay has returned them.
        let has_replayed = self.is_replayable() && !self.is_unverified();
        if stored.is_some() && !has_replayed && position(stored) < position(acknowledged) {
            self.mark_suspect();
        }
    }

    /// The latest outcome has a cursor that its command does not explain. A replay that is due, or a
    /// waiting message, finds out by itself whether the store is right.
    pub(super) fn cursor_moved(&mut self) {
        if !self.idle() {
            return;
        }

        self.confirmation.withdraw();
        let is_empty = self.cursor().is_some_and(|cursor| cursor.next == 0);
        if !self.is_unverified() && (self.is_replayable() || !is_empty) {
            self.connected();
        }
    }
}

/// Whether two cursors differ at most in their trust.
pub(crate) fn has_same_messages(one: Option<Cursor>, other: Option<Cursor>) -> bool {
    let messages = |cursor: Cursor| (cursor.incarnation, cursor.next, cursor.timestamp);
    one.map(messages) == other.map(messages)
}

fn is_suspect(cursor: Option<Cursor>) -> bool {
    cursor.is_some_and(|cursor| cursor.trust <= Trust::Suspect)
}
