//! The sequencer's reactions to changes of an engine that its messages do not show, such as a long
//! disconnection.

use std::sync::Arc;

use proto_model::Trust;

use super::work::{AppendQueueItem, ResetCause};
use super::{Sequencer, SequencerDiagnosticEvent, SequencerPhase};
use crate::translate::pending::PendingMessage;

impl Sequencer {
    /// The publisher has got a replay socket, or another one. [`Self::connected`] must follow.
    pub(crate) fn gain_replay(&mut self) {
        self.settings.replayable = true;
        self.is_replay_unanswered = false;
    }

    /// The replay socket is not the publisher's. Live messages that waited for it go on if the
    /// publisher `is_connected`; otherwise the next connection's replay brings them.
    pub(crate) fn lose_replay(&mut self, is_connected: bool) {
        self.settings.replayable = false;
        self.is_replay_unanswered = false;
        self.replay_to_start = None;
        self.pause_to_start = None;

        if !is_connected {
            self.held.take();
        }
        self.abandon_snapshot();
        if !matches!(self.phase, SequencerPhase::Live | SequencerPhase::Resetting) {
            self.release_unverified();
        }
    }

    /// The stored messages are not those of the process that has the engine's address.
    pub(crate) fn replaced(&mut self) {
        let is_known_empty = self.cursor.is_some() && self.expected() == 0 && self.idle();
        if is_known_empty {
            return;
        }

        self.confirmation.withdraw();
        self.reset_because(ResetCause::Ended(self.incarnation()));
    }

    /// Makes a publisher whose replay is empty `exact` and without blocks. The state adds a publisher,
    /// or confirms a restored one, only with a message. So it gets an empty one and a reset.
    pub(crate) fn confirm_empty(&mut self, model: &Arc<str>, may_add: bool) {
        let is_needed = match self.cursor {
            None => false,
            Some(None) => may_add,
            Some(Some(cursor)) => cursor.next == 0 && cursor.trust < Trust::Exact,
        };

        if is_needed && self.idle() {
            let message = PendingMessage::placeholder(Arc::clone(model));
            self.ready.push_back(AppendQueueItem::Message(message));
            self.ready
                .push_back(AppendQueueItem::Reset(ResetCause::Placeholder));
            self.phase = SequencerPhase::Resetting;
        }
    }

    /// Whether the newest live message was seen before. Valid until the notes are taken.
    pub(crate) fn saw_duplicate(&self) -> bool {
        self.notes
            .contains(&SequencerDiagnosticEvent::LiveDuplicate)
    }
}
