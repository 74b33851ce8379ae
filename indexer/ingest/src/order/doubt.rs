//! One ingestor's doubt never overrules what another has heard without a gap.
//!
//! A step that would lower the trust or end an incarnation, on evidence that only this ingestor has,
//! waits for a *second opinion*. The step is dropped if another ingestor has heard the publisher since
//! the doubt arose, and appended once no other ingestor hears the publisher.
//! Meanwhile this ingestor does not count as hearing it, so two that have the same doubt do not wait
//! for each other.
//!
//! The opinion is sought while no command is in flight, so it rests on a cursor that was read after
//! this ingestor's last write. The messages that were queued by then are dropped with the step. They are
//! in the store, or belong to a run of the engine that has ended.
//!
//! An ingestor that is starting or stopping gives no opinion, but may still deliver the missing messages.
//! So the cursor is read once more before a `Gap`.

use proto_model::Cursor;
use tokio::time::Instant;

use super::work::AppendStep;
use super::{Note, Sequencer, position};

/// What the other ingestors' leases say of a publisher.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SecondOpinion {
    /// One has confirmed a time after the opinion was sought.
    Confirms,
    /// One hears it, and has not confirmed such a time yet.
    Undecided,
    Nobody,
}

#[derive(Debug, Default)]
pub(super) struct Doubt {
    /// When the other ingestors' opinion was first sought.
    asked_at: Option<Instant>,
    /// The steps that were queued then.
    earlier_steps: usize,
    /// Whether nobody contradicts the step at the front of the queue.
    is_upheld: bool,
    /// Whether the cursor has yet to be read again, if the step is a `Gap`.
    needs_recheck: bool,
    /// What is reported if the step is appended.
    note: Option<Note>,
}

impl Sequencer {
    /// A step that [is a doubt](AppendStep::is_doubt) was queued.
    pub(super) fn raise_doubt(&mut self, note: Note) {
        self.doubt = Doubt {
            note: Some(note),
            needs_recheck: !self.settings.is_alone,
            ..Doubt::default()
        };
        if self.settings.is_alone {
            self.uphold_doubt();
        }
    }

    /// A new connection or a new outcome needs a new opinion.
    pub(super) fn ask_again(&mut self) {
        self.doubt.asked_at = None;
    }

    pub(crate) fn awaits_second_opinion(&self) -> bool {
        !self.doubt.is_upheld && self.ready.front().is_some_and(AppendStep::is_doubt)
    }

    /// Whether a step waits for a second opinion, and the others have not been asked yet.
    pub(crate) fn has_new_doubt(&self) -> bool {
        self.awaits_second_opinion() && !self.in_flight && self.doubt.asked_at.is_none()
    }

    /// The other ingestors' leases are about to be read. Besides a doubt, a second opinion can settle
    /// whether the connection to an idle engine continues the stored messages.
    pub(crate) fn seek_second_opinion(&mut self, now: Instant) {
        let awaits_verification = self.is_unverified() && self.idle() && !self.asks_cursor();
        let is_wanted = self.awaits_second_opinion() || awaits_verification;

        if !is_wanted || self.in_flight {
            self.doubt.asked_at = None;
        } else if self.doubt.asked_at.is_none() {
            self.doubt.asked_at = Some(now);
            self.doubt.earlier_steps = self.ready.len();
        }
    }

    /// Since when a second opinion is wanted.
    pub(crate) fn opinion_wanted_since(&self) -> Option<Instant> {
        self.doubt.asked_at
    }

    pub(crate) fn take_second_opinion(&mut self, opinion: SecondOpinion) {
        match opinion {
            SecondOpinion::Confirms => self.drop_doubt(),
            SecondOpinion::Nobody if self.awaits_second_opinion() => self.uphold_doubt(),
            SecondOpinion::Nobody | SecondOpinion::Undecided => {}
        }
    }

    fn uphold_doubt(&mut self) {
        self.doubt.is_upheld = true;
        self.doubt.asked_at = None;
        if !self.rechecks_gap() {
            self.doubt.needs_recheck = false;
            self.notes.extend(self.doubt.note.take());
        }
    }

    pub(super) fn rechecks_gap(&self) -> bool {
        self.doubt.needs_recheck && matches!(self.ready.front(), Some(AppendStep::Gap { .. }))
    }

    /// Drops the `Gap` if the state has moved since `before`. The messages behind the `Gap` then show
    /// whether any are still missing.
    pub(super) fn finish_recheck(&mut self, before: Option<Cursor>) {
        self.doubt.needs_recheck = false;
        let note = self.doubt.note.take();

        if self.position() == position(before) {
            self.notes.extend(note);
        } else {
            self.ready.pop_front();
        }
    }

    /// The store is up to date without this ingestor, which has been connected since before.
    fn drop_doubt(&mut self) {
        self.awaits_first_message = false;
        self.confirmation.lacks_replay = false;
        self.doubt.asked_at = None;

        if !self.awaits_second_opinion() {
            return;
        }

        self.doubt.note = None;
        for _ in 0..self.doubt.earlier_steps {
            if let Some(AppendStep::Reset(_)) = self.ready.pop_front() {
                self.after_reset();
            }
        }
    }
}
