//! Keeps the lease in step with the publishers and their batches.
//!
//! A publisher's first messages go in the batch of the renewal that names it, or after it. Otherwise
//! an ingestor could die and leave behind blocks that no lease names.
//!
//! The messages that bring a new connection up to date go with a renewal too, so that readers get them
//! and their trust at once.

use std::collections::HashSet;
use std::sync::Arc;

use proto_model::{LeaseRenewal, LeaseTable, Publisher};
use tokio::time::Instant;

use super::tracked::TrackedPublisher;
use super::{COMMAND_BYTES, PublisherWork, Publishers};
use crate::lease::{EngineOwnerLeases, PublisherFreshness};
use crate::receive::resolver::ip_of;

impl Publishers {
    /// The lease is to be renewed as soon as it may be.
    pub(crate) fn want_renewal(&mut self) {
        self.wants_renewal = true;
    }

    /// When the next renewal is due; `None` if none is wanted, or one is in flight.
    pub(crate) fn renewal_due(&self) -> Option<Instant> {
        if !self.wants_renewal {
            return None;
        }
        self.lease.earliest_renewal(Instant::now())
    }

    pub(crate) fn is_lease_established(&self) -> bool {
        self.lease.is_established()
    }

    /// Whether publishers wait to go in the batch of the next renewal, and may.
    pub(crate) fn can_share_renewal(&self) -> bool {
        self.is_renewal_awaited && self.lease.is_established()
    }

    /// The renewal that is to follow `works` in their batch.
    pub(crate) fn renewal(&mut self, works: &[PublisherWork]) -> LeaseRenewal {
        self.wants_renewal = false;
        self.is_renewal_awaited = false;
        let now = Instant::now();
        if !self.lease.is_established() {
            return self.lease.greeting(now);
        }

        let in_batch: HashSet<_> = works.iter().map(|(publisher, _)| publisher).collect();
        let dials_all = !self.settings.connect.is_empty();
        let mut statuses = Vec::with_capacity(self.known.len());
        for (publisher, known) in &mut self.known {
            let sequencer = &mut known.sequencer;
            let with_batch = sequencer
                .confirmed_by_command()
                .filter(|_| known.is_joining && in_batch.contains(publisher));
            if with_batch.is_some() || sequencer.is_up_to_date() {
                known.is_joining = false;
            }
            sequencer.begin_cross_check(now);

            statuses.push(PublisherFreshness {
                publisher,
                heard_at: sequencer.confirmed_at().max(with_batch),
                caught_up_at: sequencer.update_caught_up(),
                is_connected: !known.connections.is_empty(),
                is_dialled: known.is_pooled || dials_all,
            });
        }

        statuses.retain(|status| !self.idle.hears(status.publisher));
        statuses.extend(self.idle.statuses(&self.connections));
        self.lease.renewal(&statuses, now)
    }

    /// The renewal after the last append, which confirms the publishers that have lost no message.
    /// `None` if no engine's next ingestor needs it.
    pub(crate) fn final_renewal(&mut self) -> Option<LeaseRenewal> {
        if !self.has_drained || !self.lease.is_established() || self.settings.replay_port.is_some()
        {
            return None;
        }

        for known in self.known.values_mut() {
            if !known.is_drained || !known.sequencer.is_up_to_date() {
                known.sequencer.gone();
            }
        }
        self.lease.finish();
        Some(self.renewal(&[]))
    }

    /// The last renewal was not appended, for no fault of its own.
    pub(crate) fn repeat_renewal(&mut self) {
        self.lease.not_appended();
        self.want_renewal();
    }

    /// The store has answered a renewal.
    pub(crate) fn renewed(&mut self, table: LeaseTable) {
        let was_established = self.lease.is_established();
        self.wants_renewal |= !was_established;
        for released in self.lease.answered(table, Instant::now()) {
            self.forget_if_disconnected(&released);
        }

        let mut changed = Vec::new();
        for (publisher, known) in &mut self.known {
            // This renewal may predate a snapshot's load, which must not begin while the lease hears it.
            let hears_load = known.sequencer.is_loading_snapshot() && self.lease.hears(publisher);
            known.is_leased = was_established && self.lease.names(publisher) && !hears_load;
            if known.sequencer.cross_check_began_at().is_some() || known.sequencer.has_work() {
                changed.push(Arc::clone(publisher));
            }
        }
        for publisher in changed {
            self.read_cross_check(&publisher);
        }
        self.release_waiting();
    }

    /// Queues the publishers that have waited for a renewal, before all others.
    pub(crate) fn release_waiting(&mut self) {
        while let Some(publisher) = self.waiting.pop() {
            self.ready.push_front(publisher);
            self.due = Some(Instant::now());
        }
    }

    pub(crate) fn has_waiting(&self) -> bool {
        !self.waiting.is_empty()
    }

    pub(crate) fn division(&self) -> EngineOwnerLeases {
        self.lease.division()
    }

    /// The publishers that this ingestor answers for, which have no connection here and which no other
    /// ingestor hears. An idle engine that connects here is named only by its next message, so an
    /// adopted publisher may be behind any silent connection from its host.
    pub(crate) fn absent(&self) -> Vec<Publisher> {
        let silent_hosts: HashSet<_> = self.silent_hosts().into_iter().collect();
        let may_be_idle = |publisher: &Publisher| {
            ip_of(&publisher.endpoint).is_some_and(|host| silent_hosts.contains(&host))
        };

        let adopted = self
            .lease
            .disconnected()
            .filter(|publisher| !self.known.contains_key(*publisher) && !may_be_idle(publisher));
        let known = self.disconnected.iter().map(AsRef::as_ref);

        known
            .chain(adopted)
            .filter(|publisher| !self.lease.is_heard_elsewhere(publisher))
            .cloned()
            .collect()
    }

    pub(crate) fn may_be_heard_elsewhere(&self, publisher: &Publisher) -> bool {
        self.lease.may_be_heard_elsewhere(publisher, Instant::now())
    }

    /// Asks the other ingestors to take over.
    pub(crate) fn leave(&mut self) {
        self.lease.leave();
        self.want_renewal();
    }

    pub(crate) fn is_handed_over(&self) -> bool {
        self.lease.is_handed_over()
    }

    /// Whether the publisher's next command must go in the batch of a renewal.
    pub(super) fn needs_renewal(&self, publisher: &Publisher) -> bool {
        let needs_it = |known: &TrackedPublisher| {
            !known.is_leased
                || (known.is_joining && known.sequencer.is_one_command_behind(COMMAND_BYTES))
        };
        self.known.get(publisher).is_some_and(needs_it)
    }

    fn read_cross_check(&mut self, publisher: &Arc<Publisher>) {
        let known = self.known.get(publisher);
        let since = known.and_then(|known| known.sequencer.cross_check_began_at());
        let result = since.map(|since| self.lease.cross_check(publisher, since));

        self.update(publisher, |known, _| {
            if let Some(result) = result {
                known.sequencer.apply_cross_check(result);
            }
        });
    }
}

impl TrackedPublisher {
    /// Whether the lease should not wait for its next regular renewal.
    pub(super) fn has_update_for_lease(&self) -> bool {
        self.sequencer.has_new_downgrade() || (self.is_joining && self.sequencer.is_up_to_date())
    }

    /// A short replay is appended whole, once its end shows that the store is then up to date.
    pub(super) fn awaits_end_of_replay(&self) -> bool {
        self.is_joining
            && self.sequencer.is_replaying()
            && self.sequencer.ready_bytes() < COMMAND_BYTES / 2
    }
}
