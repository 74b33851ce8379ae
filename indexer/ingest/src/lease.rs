//! Builds the renewals of this ingestor's lease, without I/O. The lease is an expiring record in
//! the store, which tells scorers and other ingestors whose events this ingestor receives.
//!
//! ```text
//!  connection ── sign of life ──▶ sequencer ── heard at ──▶ LeaseKeeper ── renewal ──▶ store
//!                                     ▲                        │    ◀───── all leases ──
//!                                     └──────── cross-check ───┤
//!  pool ◀───────────────── engines that others keep ───────────┘
//! ```
//!
//! A publisher is *heard* while the store has everything that its engine had sent a few seconds
//! ago. A publisher that is not heard stays in the lease, so that readers treat it as suspect at
//! once, and so that it expires. The publisher leaves the lease when it is removed from the store,
//! or when another ingestor has heard it since. The publishers of a lapsed lease are adopted, so
//! that some ingestor is always responsible for each. `docs/contributing/architecture.md` has the
//! whole protocol.

mod clock;
mod others;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use proto_model::{
    IngestorId, Lease, LeaseRenewal, LeaseTable, LeaseTerm, LeasedPublisher, Publisher,
    RouteRecorded, Timestamp,
};
use tokio::time::Instant;

use self::clock::StoreClockEstimate;
pub(crate) use self::others::EngineOwnerLeases;
use self::others::OtherLeases;
use crate::order::LeaseCrossCheckVerdict;

/// A publisher stops being heard when it was last up to date this long ago. That leaves time to
/// connect again and read a replay.
pub(crate) const HEARD_WITHIN: Duration = Duration::from_secs(5);

/// The least time between two renewals, for each publisher in the list. It bounds what the lists of
/// a changing fleet add to the store's log.
const PAUSE_PER_PUBLISHER: Duration = Duration::from_micros(50);

/// Senders choose their publishers' names, so evicted ones stay in the lease only up to here.
const ENTRIES_MAX: usize = 20_000;

/// The number of the renewal that an ingestor makes after its last append. No count gets this high.
const FINAL_NUMBER: u64 = 1 << 52;

/// How up to date one publisher is when the lease is renewed.
pub(crate) struct PublisherFreshness<'a> {
    pub(crate) publisher: &'a Publisher,
    /// The store has everything that the engine had sent at this time.
    pub(crate) heard_at: Option<Instant>,
    /// This ingestor had nothing left to append at this time. A cursor check turns it into `heard_at`.
    pub(crate) caught_up_at: Option<Instant>,
    pub(crate) is_connected: bool,
    /// Whether another ingestor can connect to the engine while this one is connected.
    pub(crate) is_dialled: bool,
}

#[derive(Debug)]
pub(crate) struct LeaseKeeper {
    id: IngestorId,
    number: u64,
    /// The number of the first renewal that says that the ingestor is stopping.
    leaving_from: Option<u64>,
    entries: BTreeMap<Publisher, LeasedPublisherLiveness>,
    /// The entries as the newest renewal listed them, and that list's version.
    list: Arc<[LeasedPublisher]>,
    version: u64,
    /// When the list was last sent; `None` if the store may lack it.
    list_sent_at: Option<Instant>,
    /// When the newest renewal was made, and whether its answer is still to come.
    renewed_at: Option<Instant>,
    is_in_flight: bool,
    /// `None` until the store has answered.
    clock: Option<StoreClockEstimate>,
    others: OtherLeases,
}

#[derive(Debug)]
struct LeasedPublisherLiveness {
    /// `None` while the publisher is heard.
    unheard_since: Option<Timestamp>,
    /// The newest time at which it was heard, or else when it entered the lease.
    heard_at: Timestamp,
    /// Since when it has had no connection.
    disconnected_at: Option<Instant>,
    /// Whether the log has said that it is not heard any more.
    is_loss_logged: bool,
    is_dialled: bool,
}

impl LeaseKeeper {
    /// If the ingestor `is_alone`, all other leases are those of its earlier runs.
    pub(crate) fn new(id: IngestorId, is_alone: bool) -> Self {
        Self {
            id,
            number: 0,
            leaving_from: None,
            entries: BTreeMap::new(),
            list: Arc::default(),
            version: 1,
            list_sent_at: None,
            renewed_at: None,
            is_in_flight: false,
            clock: None,
            others: OtherLeases::new(id, is_alone),
        }
    }

    /// Whether the store has answered a [greeting](Self::greeting).
    pub(crate) fn is_established(&self) -> bool {
        self.clock.is_some()
    }

    /// When the next renewal may be made; `None` while one is in flight.
    pub(crate) fn earliest_renewal(&self, now: Instant) -> Option<Instant> {
        let pause = PAUSE_PER_PUBLISHER * self.list.len() as u32;
        let earliest = self.renewed_at.map_or(now, |last| last + pause);
        (!self.is_in_flight).then_some(earliest)
    }

    /// A renewal without effect, because no store has a list of version 0. Its answer tells the
    /// store's time.
    pub(crate) fn greeting(&mut self, now: Instant) -> LeaseRenewal {
        self.begin_renewal(now);
        LeaseRenewal {
            term: self.term(0, RouteRecorded::BY_STORE),
            publishers: None,
            ended: Vec::new(),
        }
    }

    /// The next renewal. `statuses` has every publisher that the ingestor knows.
    pub(crate) fn renewal(
        &mut self,
        statuses: &[PublisherFreshness<'_>],
        now: Instant,
    ) -> LeaseRenewal {
        let Some(clock) = self.clock else {
            return self.greeting(now);
        };

        self.begin_renewal(now);
        for status in statuses {
            self.update_entry(status, clock, now);
        }
        self.update_list();

        // The list is repeated now and then, in case the store has lost it unnoticed.
        let is_recent = |sent_at: Instant| now - sent_at < Lease::DURATION;
        let sends_list = !self.list_sent_at.is_some_and(is_recent);
        if sends_list {
            self.list_sent_at = Some(now);
        }

        let heard = self.entries.values().filter(|entry| entry.is_heard());
        let heard_at = heard.map(|entry| entry.heard_at).min();
        LeaseRenewal {
            term: self.term(
                self.version,
                heard_at.unwrap_or_else(|| clock.at_least(now)),
            ),
            publishers: sends_list.then(|| Arc::clone(&self.list)),
            ended: self.others.lapsed().map(last_number).collect(),
        }
    }

    /// Takes the store's answer. Returns the publishers that are another ingestor's from now on.
    pub(crate) fn answered(&mut self, table: LeaseTable, now: Instant) -> Vec<Publisher> {
        let asked_at = self.renewed_at.unwrap_or(now);
        let clock = StoreClockEstimate::after_answer(self.clock, asked_at, table.now, now);
        self.clock = Some(clock);
        self.is_in_flight = false;

        let is_own =
            |lease: &Lease| lease.term.ingestor == self.id && lease.term.version == self.version;
        if !table.leases.iter().any(is_own) {
            self.list_sent_at = None;
        }

        self.others.replace(table, asked_at, now);
        self.adopt_lapsed(now);
        self.release_taken_over()
    }

    pub(crate) fn not_appended(&mut self) {
        self.is_in_flight = false;
        self.list_sent_at = None;
    }

    /// What the other ingestors say of a publisher, for the time after `since`.
    pub(crate) fn cross_check(
        &self,
        publisher: &Publisher,
        since: Instant,
    ) -> LeaseCrossCheckVerdict {
        match self.clock {
            Some(clock) => self.others.cross_check(publisher, since, clock),
            None => LeaseCrossCheckVerdict::NobodyHears,
        }
    }

    pub(crate) fn names(&self, publisher: &Publisher) -> bool {
        self.entries.contains_key(publisher)
    }

    pub(crate) fn hears(&self, publisher: &Publisher) -> bool {
        let entry = self.entries.get(publisher);
        entry.is_some_and(|entry| entry.unheard_since.is_none())
    }

    pub(crate) fn is_heard_elsewhere(&self, publisher: &Publisher) -> bool {
        self.others.hear(publisher)
    }

    /// Also true if the other ingestors' leases are too old to tell.
    pub(crate) fn may_be_heard_elsewhere(&self, publisher: &Publisher, now: Instant) -> bool {
        let is_outdated = self.is_established() && !self.others.are_current(now);
        is_outdated || self.is_heard_elsewhere(publisher)
    }

    pub(crate) fn is_named_elsewhere(&self, publisher: &Publisher) -> bool {
        self.others.name(publisher)
    }

    /// The publishers that have lost their connection or their ingestor, and that no other ingestor
    /// hears. One may come twice.
    pub(crate) fn abandoned(&self) -> impl Iterator<Item = &Publisher> {
        let of_stopped = self
            .others
            .stopped()
            .flat_map(|lease| lease.publishers.iter());
        of_stopped
            .map(|listed| &listed.publisher)
            .chain(self.disconnected())
            .filter(|publisher| !self.is_heard_elsewhere(publisher))
    }

    /// Whether an ingestor that stopped in order heard the publisher so shortly before `time` that the
    /// engine cannot have restarted in between.
    pub(crate) fn follows_handover(&self, publisher: &Publisher, time: Instant) -> bool {
        self.clock
            .is_some_and(|clock| self.others.handed_over(publisher, clock.at_most(time)))
    }

    /// The publishers without a connection, the adopted ones included.
    pub(crate) fn disconnected(&self) -> impl Iterator<Item = &Publisher> {
        let entries = self.entries.iter();
        entries.filter_map(|(publisher, entry)| entry.disconnected_at.map(|_| publisher))
    }

    /// The publisher was removed from the store. If it is still known here, it enters the lease again.
    pub(crate) fn forget(&mut self, publisher: &Publisher) {
        self.entries.remove(publisher);
    }

    /// The ingestor had no room for the publisher, which is still in the store. It expires like an
    /// adopted one.
    pub(crate) fn evicted(&mut self, publisher: &Publisher, now: Instant) {
        if self.entries.len() > ENTRIES_MAX {
            return self.forget(publisher);
        }
        self.stop_hearing(publisher, now);
    }

    /// The publisher has no [`PublisherFreshness`] from now on.
    pub(crate) fn stop_hearing(&mut self, publisher: &Publisher, now: Instant) {
        if let Some(entry) = self.entries.get_mut(publisher) {
            *entry = LeasedPublisherLiveness::unheard(entry.heard_at, now);
        }
    }

    pub(crate) fn division(&self) -> EngineOwnerLeases {
        self.others.division()
    }

    /// Asks the other ingestors to take over.
    pub(crate) fn leave(&mut self) {
        self.leaving_from = Some(self.number + 1);
    }

    pub(crate) fn is_leaving(&self) -> bool {
        self.leaving_from.is_some()
    }

    /// Makes the next renewal the final one.
    pub(crate) fn finish(&mut self) {
        self.number = FINAL_NUMBER - 1;
        self.list_sent_at = None;
        self.leave();
    }

    /// Whether the ingestor can stop without leaving a publisher unheard that another ingestor
    /// could take over. Call this after the store's answer, because a successor may have started
    /// just now.
    pub(crate) fn is_handed_over(&self) -> bool {
        let is_awaited = |(publisher, entry): (&Publisher, &LeasedPublisherLiveness)| {
            entry.is_heard() && entry.is_dialled && !self.others.successor_hears(publisher)
        };
        let has_announced_leaving = self.leaving_from.is_some_and(|first| first <= self.number);
        has_announced_leaving
            && (!self.others.has_successor() || !self.entries.iter().any(is_awaited))
    }

    fn begin_renewal(&mut self, now: Instant) {
        self.number += 1;
        self.renewed_at = Some(now);
        self.is_in_flight = true;
    }

    fn term(&self, version: u64, heard_at: Timestamp) -> LeaseTerm {
        LeaseTerm {
            ingestor: self.id,
            number: self.number,
            version,
            renewed_at: RouteRecorded::BY_STORE,
            heard_at,
            is_leaving: self.is_leaving(),
        }
    }

    fn update_entry(
        &mut self,
        status: &PublisherFreshness<'_>,
        clock: StoreClockEstimate,
        now: Instant,
    ) {
        let publisher = status.publisher;
        if !self.entries.contains_key(publisher) {
            let entry = LeasedPublisherLiveness::unheard(clock.at_least(now), now);
            self.entries.insert(publisher.clone(), entry);
        }
        let Some(entry) = self.entries.get_mut(publisher) else {
            return;
        };

        entry.is_dialled = status.is_dialled;
        entry.disconnected_at = if status.is_connected {
            None
        } else {
            entry.disconnected_at.or(Some(now))
        };

        // The lease claims only confirmed times. But a publisher stays in it while a cursor check is
        // overdue, or every election in the store would make all idle engines unheard.
        let is_caught_up = status
            .caught_up_at
            .is_some_and(|time| now - time <= HEARD_WITHIN);
        let age_max = if is_caught_up && status.is_connected && entry.is_heard() {
            Lease::DURATION
        } else {
            HEARD_WITHIN
        };
        let is_recent = |heard_at: &Instant| now - *heard_at <= age_max;
        if let Some(heard_at) = status.heard_at.filter(is_recent) {
            if std::mem::take(&mut entry.is_loss_logged) {
                tracing::info!(%publisher, "this ingestor receives the engine's KV events again");
            }
            entry.heard_at = clock.at_least(heard_at);
            entry.unheard_since = None;
        } else if entry.is_heard() {
            entry.unheard_since = Some(entry.heard_at);
            entry.is_loss_logged = true;
            tracing::info!(%publisher, "this ingestor has stopped receiving the engine's KV events; another may have taken over");
        }
    }

    /// Publishers beyond the store's limit for one lease are left out, and so need none.
    fn update_list(&mut self) {
        let mut weight = 0;
        let listed = self
            .entries
            .iter()
            .map(|(publisher, entry)| LeasedPublisher {
                publisher: publisher.clone(),
                unheard_since: entry.unheard_since,
            });
        let list: Vec<_> = listed
            .take_while(|listed| {
                weight += listed.weight();
                weight <= LeasedPublisher::WEIGHT_MAX
            })
            .collect();

        if *list != *self.list {
            self.list = list.into();
            self.version += 1;
            self.list_sent_at = None;
        }
    }

    fn adopt_lapsed(&mut self, now: Instant) {
        for lease in self.others.lapsed() {
            for listed in lease.publishers.iter() {
                let since = listed.unheard_since.unwrap_or(lease.term.heard_at);
                self.entries
                    .entry(listed.publisher.clone())
                    .or_insert_with(|| LeasedPublisherLiveness::unheard(since, now));
            }
        }
    }

    /// Releases the publishers that another ingestor has heard after their disconnection here.
    /// Otherwise two ingestors that lose an engine together would each leave it to the other.
    fn release_taken_over(&mut self) -> Vec<Publisher> {
        let mut released = Vec::new();
        for (publisher, entry) in &self.entries {
            let result = entry
                .disconnected_at
                .map(|since| self.cross_check(publisher, since));
            if result == Some(LeaseCrossCheckVerdict::HeardElsewhere) {
                released.push(publisher.clone());
            }
        }

        for publisher in &released {
            self.entries.remove(publisher);
        }
        released
    }
}

impl LeasedPublisherLiveness {
    fn unheard(since: Timestamp, now: Instant) -> Self {
        Self {
            unheard_since: Some(since),
            heard_at: since,
            disconnected_at: Some(now),
            is_loss_logged: false,
            is_dialled: false,
        }
    }

    fn is_heard(&self) -> bool {
        self.unheard_since.is_none()
    }
}

fn last_number(lease: &Lease) -> (IngestorId, u64) {
    (lease.term.ingestor, lease.term.number)
}
