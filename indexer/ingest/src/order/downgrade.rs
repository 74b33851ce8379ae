//! Keeps an ingestor that has missed messages from spoiling an index that another ingestor keeps
//! right.
//!
//! A *downgrade* is a `Gap` or `Reset` that lowers a publisher's trust or drops its blocks, on
//! evidence that only this ingestor has. It stays pending until it is cross-checked with the other
//! ingestors' leases. For example, A misses message 7 and queues a `Gap`. If B's lease shows that B
//! has heard the publisher since, A drops the `Gap`. Once no other ingestor hears the publisher, A
//! appends the `Gap`.
//!
//! An ingestor with a pending downgrade does not count as hearing the publisher. So two ingestors
//! that have missed the same message do not wait for each other.
//!
//! The cross-check begins while no command is in flight, so it rests on a cursor that was read
//! after this ingestor's last write. The messages that were queued by then are dropped with the
//! downgrade. They are in the store, or belong to a run of the engine that has ended.
//!
//! An ingestor that is starting or stopping takes no part in cross-checks, but may still deliver
//! the missing messages. So the cursor is read once more before a `Gap`.
//!
//! The same holds before a `Restart`. It names its incarnation, but a publisher that has expired
//! and returned counts its incarnations anew. So it is dropped if others have moved the cursor. So is
//! a `Reset` for messages that another ingestor's load of a snapshot may have made stale.

use proto_model::Cursor;
use tokio::time::Instant;

use super::work::{AppendQueueItem, ResetCause};
use super::{Sequencer, SequencerDiagnosticEvent, position};

/// What the other ingestors' leases say of a publisher.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LeaseCrossCheckVerdict {
    /// Another ingestor has heard the publisher since the cross-check began.
    HeardElsewhere,
    /// Another ingestor hears the publisher, but has not confirmed such a time yet.
    Undecided,
    NobodyHears,
}

/// The cross-check of the `Gap` or `Reset` that waits at the front of the queue.
#[derive(Debug, Default)]
pub(super) struct PendingDowngrade {
    /// When the cross-check began.
    asked_at: Option<Instant>,
    /// The steps that were queued then.
    earlier_steps: usize,
    /// Whether nobody contradicts the step at the front of the queue.
    is_upheld: bool,
    /// Whether the cursor has yet to be read again, if the step is a `Gap` or a `Restart`.
    needs_recheck: bool,
    /// What is reported if the step is appended.
    note: Option<SequencerDiagnosticEvent>,
}

impl Sequencer {
    /// A step that [is a downgrade](AppendQueueItem::is_downgrade) was queued.
    pub(super) fn propose_downgrade(&mut self, note: SequencerDiagnosticEvent) {
        self.downgrade = PendingDowngrade {
            note: Some(note),
            needs_recheck: !self.settings.is_alone,
            ..PendingDowngrade::default()
        };
        if self.settings.is_alone {
            self.uphold_downgrade();
        }
    }

    /// The queued steps go to the store whatever other ingestors hear.
    pub(super) fn waive_cross_check(&mut self) {
        self.downgrade = PendingDowngrade {
            is_upheld: true,
            ..PendingDowngrade::default()
        };
    }

    /// A new connection or a new outcome needs a new cross-check.
    pub(super) fn restart_cross_check(&mut self) {
        self.downgrade.asked_at = None;
    }

    pub(crate) fn awaits_cross_check(&self) -> bool {
        !self.downgrade.is_upheld
            && self
                .ready
                .front()
                .is_some_and(AppendQueueItem::is_downgrade)
    }

    /// Whether a step waits for a cross-check, and the others have not been asked yet.
    pub(crate) fn has_new_downgrade(&self) -> bool {
        self.awaits_cross_check() && !self.is_command_in_flight && self.downgrade.asked_at.is_none()
    }

    /// The other ingestors' leases are about to be read. Besides a pending downgrade, a cross-check
    /// can settle whether the connection to an idle engine continues the stored messages.
    pub(crate) fn begin_cross_check(&mut self, now: Instant) {
        let awaits_verification = self.is_unverified() && self.idle() && !self.asks_cursor();
        let is_wanted = self.awaits_cross_check() || awaits_verification;

        if !is_wanted || self.is_command_in_flight {
            self.downgrade.asked_at = None;
        } else if self.downgrade.asked_at.is_none() {
            self.downgrade.asked_at = Some(now);
            self.downgrade.earlier_steps = self.ready.len();
        }
    }

    /// Since when a cross-check is wanted.
    pub(crate) fn cross_check_began_at(&self) -> Option<Instant> {
        self.downgrade.asked_at
    }

    pub(crate) fn apply_cross_check(&mut self, result: LeaseCrossCheckVerdict) {
        match result {
            LeaseCrossCheckVerdict::HeardElsewhere => self.drop_downgrade(),
            LeaseCrossCheckVerdict::NobodyHears if self.awaits_cross_check() => {
                self.uphold_downgrade()
            }
            LeaseCrossCheckVerdict::NobodyHears | LeaseCrossCheckVerdict::Undecided => {}
        }
    }

    fn uphold_downgrade(&mut self) {
        self.downgrade.is_upheld = true;
        self.downgrade.asked_at = None;
        if !self.rechecks_cursor() {
            self.downgrade.needs_recheck = false;
            self.notes.extend(self.downgrade.note.take());
        }
    }

    pub(super) fn rechecks_cursor(&self) -> bool {
        let is_gap = matches!(self.ready.front(), Some(AppendQueueItem::Gap { .. }));
        self.downgrade.needs_recheck && (is_gap || self.is_restart_next())
    }

    fn is_restart_next(&self) -> bool {
        matches!(
            self.ready.front(),
            Some(AppendQueueItem::Reset(
                ResetCause::Ended(_) | ResetCause::Stale(_)
            ))
        )
    }

    /// The store has other messages than those that a waiting `Restart` was decided on. Returns
    /// whether one was dropped.
    pub(super) fn drop_restart(&mut self) -> bool {
        if !self.is_restart_next() {
            return false;
        }

        self.downgrade = PendingDowngrade::default();
        if let Some(AppendQueueItem::Reset(ResetCause::Stale(_))) = self.ready.pop_front() {
            self.stale_detector = Default::default();
        }
        self.after_reset();
        true
    }

    /// Drops the `Gap` if the state has moved since `before`. The messages behind the `Gap` then show
    /// whether any are still missing. A `Restart` is left to [`Self::drop_restart`].
    pub(super) fn finish_recheck(&mut self, before: Option<Cursor>) {
        self.downgrade.needs_recheck = false;
        let note = self.downgrade.note.take();

        if self.position() == position(before) {
            self.notes.extend(note);
        } else if !self.is_restart_next() {
            self.ready.pop_front();
        }
    }

    /// The store is up to date without this ingestor, which has been connected since before.
    fn drop_downgrade(&mut self) {
        self.awaits_first_message = false;
        self.confirmation.lacks_replay = false;
        self.downgrade.asked_at = None;

        if !self.awaits_cross_check() {
            return;
        }

        self.downgrade.note = None;
        for _ in 0..self.downgrade.earlier_steps {
            if let Some(AppendQueueItem::Reset(_)) = self.ready.pop_front() {
                self.after_reset();
            }
        }
    }
}
