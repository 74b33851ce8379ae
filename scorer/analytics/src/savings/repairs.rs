//! Keeps repairs of the index out of the savings report.
//!
//! After missed KV events, the store adds missed blocks with their descendants (a link), and removes
//! stale entries (a sweep). These deltas look like an engine's own stores and evictions. But a
//! linked block was computed long ago, and a swept block was evicted at an unknown time, so neither
//! says anything about the present.

use hashbrown::HashMap;
use proto_model::{Delta, LearningPhase, Publisher, PublisherStatus};

/// Follows the publishers whose events the store has missed.
#[derive(Debug, Default)]
pub(super) struct RepairDetector {
    publishers: HashMap<Publisher, PublisherRepairProgress>,
}

#[derive(Debug, Default)]
struct PublisherRepairProgress {
    /// The sequence number of the next message.
    next: Option<u64>,
    /// `None` outside a check.
    checked_percent: Option<u8>,
}

/// What a run of deltas is.
#[derive(Debug, Default, Clone, Copy)]
pub(super) struct IndexRepairFlags {
    /// The stored blocks come from a scorer's answer.
    pub(super) is_link: bool,
    /// The removed blocks include those that a check has not confirmed.
    pub(super) is_sweep: bool,
    /// The index may list more blocks than the engine's cache holds.
    pub(super) is_checking: bool,
}

impl RepairDetector {
    /// Call it once for each run of deltas up to a `status`, which is usually one command. A wrong
    /// verdict, as for the first closed question after a snapshot, affects only the count of that run.
    pub(super) fn judge(
        &mut self,
        deltas: &[Delta],
        status: Option<&PublisherStatus>,
    ) -> IndexRepairFlags {
        let mut repair = IndexRepairFlags::default();
        let mut closes_question = false;

        for delta in deltas {
            match delta {
                Delta::Learning {
                    publisher,
                    learning: Some(learning),
                } => repair.is_sweep |= self.progress_of(publisher).advance(learning.phase),
                Delta::Learning { publisher, .. } | Delta::PublisherRemoved { publisher } => {
                    self.publishers.remove(publisher);
                }
                Delta::QuestionClosed { publisher, .. } => {
                    // Its learning may have begun before the snapshot.
                    self.progress_of(publisher);
                    closes_question = true;
                }
                _ => {}
            }
        }

        if let Some(status) = status
            && let Some(progress) = self.publishers.get_mut(&status.publisher)
        {
            // Events close questions too, but they move the cursor.
            let before = progress.next.replace(status.cursor.next);
            let has_events = before.is_some_and(|before| before != status.cursor.next);
            repair.is_link = closes_question && !has_events;
            repair.is_checking = progress.checked_percent.is_some();
        }
        repair
    }

    fn progress_of(&mut self, publisher: &Publisher) -> &mut PublisherRepairProgress {
        self.publishers.entry(publisher.clone()).or_default()
    }
}

impl PublisherRepairProgress {
    /// Returns whether a check has ended. The next one may have begun at once.
    fn advance(&mut self, phase: LearningPhase) -> bool {
        let before = self.checked_percent;
        self.checked_percent = match phase {
            LearningPhase::Checking { percent } => Some(percent),
            LearningPhase::Linking | LearningPhase::Done => None,
        };
        before.is_some_and(|before| self.checked_percent.is_none_or(|now| now < before))
    }
}
