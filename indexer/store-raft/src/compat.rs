//! What a Raft cluster needs only while a member runs the first release.
//!
//! That release cannot read the key spaces of hybrid and draft models. While it is a member, the
//! leader keeps their events out of the log.

use std::borrow::Cow;
use std::sync::atomic::{AtomicBool, Ordering};

use proto_api::v1::StoreNode;
use proto_model::{Batch, Change, Command, KeySpace};

use crate::cluster::Reports;

/// Keeps events that the first release cannot read out of proposed batches.
#[derive(Default)]
pub(crate) struct BackwardCompatibleEventFilter {
    is_active: AtomicBool,
}

impl BackwardCompatibleEventFilter {
    /// Turns the filter on or off. The first release is known by a report with
    /// neither rules nor addresses.
    pub(crate) fn detect(&self, reports: &Reports) {
        let is_first = |report: &StoreNode| report.rules_known == 0 && report.addresses.is_empty();
        let found = reports.iter().flat_map(|(_, report)| report).any(is_first);

        // A member that did not answer may still run the first release.
        let all_answered = reports.iter().all(|(_, report)| report.is_some());
        if found || all_answered {
            self.set_active(found);
        }
    }

    fn set_active(&self, is_active: bool) {
        let was_active = self.is_active.swap(is_active, Ordering::Relaxed);
        if is_active && !was_active {
            tracing::warn!(
                "a member cannot read the events of hybrid and draft models; they are left out, and such engines are suspect, until it is upgraded"
            );
        }
    }

    /// While the filter is active, replaces the messages of newer key spaces by unreadable ones.
    pub(crate) fn apply(&self, batch: &mut Cow<'_, Batch>) {
        if !self.is_active.load(Ordering::Relaxed) {
            return;
        }

        for command in &mut batch.to_mut().commands {
            if let Command::Events(events) = command
                && events
                    .spaces
                    .iter()
                    .any(KeySpace::is_unreadable_by_first_release)
            {
                events.spaces.clear();
                for message in &mut events.messages {
                    message.changes = vec![Change::Unreadable];
                }
            }
        }
    }
}
