//! Reads idle publishers' cursors from the store, so that the lease can confirm that the store
//! still has all their messages. For a busy publisher, each append's outcome shows that.
//!
//! A check is a command without messages that is sent with a renewal. It does not count as the
//! publisher's command in flight, so no message waits for it.

use std::sync::Arc;
use std::time::Duration;

use indexer_store::RENEWAL_INTERVAL;
use proto_model::{Command, Cursor, Publisher};
use tokio::time::Instant;

use super::Publishers;
use crate::append::cursor_query;
use crate::lease::HEARD_WITHIN;

/// A check is due when the confirmed sign of life is this old, which is at every second renewal.
const CHECK_AFTER: Duration = RENEWAL_INTERVAL.saturating_mul(2);

pub(crate) struct PendingCursorCheck {
    pub(super) publisher: Arc<Publisher>,
    pub(super) expected: Option<Cursor>,
    /// The sign of life that the expected cursor confirms.
    pub(super) alive_at: Instant,
    /// The one that is confirmed so far.
    pub(super) confirmed_at: Option<Instant>,
}

impl PendingCursorCheck {
    pub(crate) fn command(&self) -> Command {
        cursor_query(Publisher::clone(&self.publisher))
    }

    fn is_unconfirmed_for(&self, time: Duration) -> bool {
        self.confirmed_at
            .is_none_or(|confirmed_at| confirmed_at.elapsed() >= time)
    }
}

impl Publishers {
    /// A check that is not appended needs no answer. It is due again at the next call.
    pub(crate) fn due_cursor_checks(&mut self) -> Vec<PendingCursorCheck> {
        let connected = self.known.iter_mut().filter_map(|(publisher, known)| {
            let sequencer = &mut known.sequencer;
            if known.connections.is_empty() || !sequencer.is_up_to_date() {
                return None;
            }
            Some(PendingCursorCheck {
                publisher: Arc::clone(publisher),
                expected: sequencer.cursor(),
                alive_at: sequencer.update_caught_up()?,
                confirmed_at: sequencer.confirmed_at(),
            })
        });

        // The successor of a stopping ingestor may be waiting to cross-check with its lease.
        let is_leaving = self.lease.is_leaving();
        let is_due = |check: &PendingCursorCheck| {
            Some(check.alive_at) > check.confirmed_at
                && check.alive_at.elapsed() < HEARD_WITHIN
                && (is_leaving || check.is_unconfirmed_for(CHECK_AFTER))
        };
        connected
            .chain(self.idle.cursor_checks(&self.connections))
            .filter(is_due)
            .collect()
    }

    pub(crate) fn finish_cursor_check(
        &mut self,
        check: &PendingCursorCheck,
        stored: Option<Cursor>,
    ) {
        let is_urgent = self.lease.is_leaving() || check.is_unconfirmed_for(HEARD_WITHIN);
        self.wants_renewal |= is_urgent;

        if self.idle.hears(&check.publisher) {
            return self.confirm_idle_match(check, stored);
        }
        self.update(&check.publisher, |known, _| {
            if !known.connections.is_empty() {
                known
                    .sequencer
                    .cursor_checked(check.alive_at, check.expected, stored);
            }
        });
    }
}
