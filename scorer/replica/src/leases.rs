//! A replica's copy of the ingestors' leases. A lease confirms that an ingestor is receiving an
//! engine's KV events, so that the engine's index entries can be trusted.
//!
//! A dead ingestor cannot end its lease. So each query checks by this process's clock whether a
//! lease has expired.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use proto_model::{
    IngestorId, Lease, LeaseTerm, LeasedPublisher, Publisher, PublisherLeaseStatus, Timestamp,
};
use tokio::time::Instant;

/// When the deltas that are being applied were current.
#[derive(Debug, Clone, Copy)]
pub(crate) enum DeltaTime {
    /// The store applied them `delay` before they arrived.
    Live { arrived: Instant, delay: Duration },
    /// They are of a snapshot that began to arrive at this time, and may have any age.
    Snapshot(Instant),
}

impl DeltaTime {
    /// The store had applied the deltas by this time.
    fn applied_by(self) -> Instant {
        match self {
            Self::Live { arrived, delay } => arrived.checked_sub(delay).unwrap_or(arrived),
            Self::Snapshot(began) => began,
        }
    }
}

/// The leases that name one publisher.
#[derive(Debug, Clone, Default)]
pub(crate) struct PublisherLeases {
    /// Each with its `unheard_since`.
    entries: Arc<[(IngestorId, Option<Timestamp>)]>,
    /// Since when the store has had the publisher's events and no such lease.
    unleased_since: Option<Instant>,
}

impl PublisherLeases {
    /// The store has events of the publisher at `time`.
    pub(crate) fn note_events(&mut self, time: DeltaTime) {
        if self.entries.is_empty() {
            self.unleased_since.get_or_insert_with(|| time.applied_by());
        }
    }

    /// A publisher that the leases `before` listed as unheard stays so when the last of them drops it.
    pub(crate) fn keep_unheard(&mut self, before: &Self) {
        let was_unheard = !before.entries.is_empty()
            && before
                .entries
                .iter()
                .all(|(_, unheard_since)| unheard_since.is_some());

        if was_unheard && let Some(since) = &mut self.unleased_since {
            *since = since.checked_sub(Lease::DURATION).unwrap_or(*since);
        }
    }
}

impl PartialEq for PublisherLeases {
    #[inline]
    fn eq(&self, other: &Self) -> bool {
        (Arc::ptr_eq(&self.entries, &other.entries) || self.entries == other.entries)
            && self.unleased_since == other.unleased_since
    }
}

#[derive(Debug, Default)]
pub(crate) struct ReplicatedLeases {
    by_ingestor: BTreeMap<IngestorId, RenewedLease>,
    /// Most publishers have the same leases. One copy of them saves a query a cache miss per endpoint.
    last_naming: PublisherLeases,
    /// Since when [`Lease::are_required`] has been true.
    required_since: Option<Instant>,
}

#[derive(Debug)]
struct RenewedLease {
    lease: Lease,
    /// The store had committed the renewal `age` before `known_at`.
    known_at: Instant,
    age: Duration,
    /// How much older the renewal is than its commit.
    commit_delay: Duration,
}

impl RenewedLease {
    fn since_commit(&self, now: Instant) -> Duration {
        now.saturating_duration_since(self.known_at)
            .saturating_add(self.age)
    }

    /// A store without a majority commits a renewal long after it has dated it. That shows as more
    /// time between two commits than between their dates.
    fn delay_of(&self, next: &Self) -> Duration {
        let between_commits = self.since_commit(next.known_at).saturating_sub(next.age);
        let between_dates = next
            .lease
            .term
            .renewed_at
            .0
            .saturating_sub(self.lease.term.renewed_at.0);
        between_commits.saturating_sub(Duration::from_micros(between_dates))
    }
}

impl ReplicatedLeases {
    /// Returns the list that `publishers` replaces.
    pub(crate) fn renew(
        &mut self,
        term: LeaseTerm,
        publishers: Option<&Arc<[LeasedPublisher]>>,
        time: DeltaTime,
    ) -> Arc<[LeasedPublisher]> {
        let previous = self.by_ingestor.remove(&term.ingestor);
        let before = previous.as_ref().map_or_else(Arc::default, |previous| {
            Arc::clone(&previous.lease.publishers)
        });
        let publishers = Arc::clone(publishers.unwrap_or(&before));

        let (known_at, age) = match time {
            DeltaTime::Live { arrived, delay } => (arrived, delay),
            // Only the wall clock can tell this age. If the store's is ahead, a lease lasts at most
            // once more. If it is behind, the next renewals correct the age.
            DeltaTime::Snapshot(began) => {
                let now = UNIX_EPOCH.elapsed().unwrap_or_default();
                let age = now.saturating_sub(Duration::from_micros(term.renewed_at.0));
                (Instant::now(), age.max(began.elapsed()))
            }
        };

        let mut renewed = RenewedLease {
            lease: Lease { term, publishers },
            known_at,
            age,
            commit_delay: Duration::ZERO,
        };
        if let Some(previous) = previous {
            renewed.commit_delay = previous.delay_of(&renewed);
        }
        self.by_ingestor.insert(term.ingestor, renewed);
        before
    }

    /// Returns the lease's list.
    pub(crate) fn end(&mut self, ingestor: IngestorId) -> Arc<[LeasedPublisher]> {
        let ended = self.by_ingestor.remove(&ingestor);
        ended.map_or_else(Arc::default, |ended| ended.lease.publishers)
    }

    /// Must follow every change of a list.
    pub(crate) fn update_requirement(&mut self, time: DeltaTime) {
        let leases = self.by_ingestor.values().map(|renewed| &renewed.lease);
        let since = self.required_since.unwrap_or_else(|| time.applied_by());
        self.required_since = Lease::are_required(leases).then_some(since);
    }

    /// By the store's clock.
    pub(crate) fn last_renewed_at(&self) -> Option<Timestamp> {
        let leases = self.by_ingestor.values();
        leases.map(|renewed| renewed.lease.term.renewed_at).max()
    }

    pub(crate) fn naming(&mut self, publisher: &Publisher) -> PublisherLeases {
        let entries = self.by_ingestor.iter().filter_map(|(ingestor, renewed)| {
            let entry = renewed.lease.entry_of(publisher)?;
            Some((*ingestor, entry.unheard_since))
        });
        let naming = PublisherLeases {
            entries: entries.collect(),
            unleased_since: None,
        };

        // A new publisher has no lease yet, and must not end the sharing.
        if naming.entries.is_empty() {
            return PublisherLeases::default();
        }
        if naming != self.last_naming {
            self.last_naming = naming;
        }
        self.last_naming.clone()
    }

    /// How long the publisher has lacked a required lease; `None` up to [`Lease::DURATION`].
    #[inline]
    pub(crate) fn unleased_for(&self, naming: &PublisherLeases, now: Instant) -> Option<Duration> {
        let since = naming.unleased_since?.max(self.required_since?);
        Some(now.saturating_duration_since(since)).filter(|age| *age >= Lease::DURATION)
    }

    /// As [`PublisherLeaseStatus::unheard_for`], or else [`Self::unleased_for`].
    #[inline]
    pub(crate) fn unheard_for(&self, naming: &PublisherLeases, now: Instant) -> Option<Duration> {
        let mut hearing = PublisherLeaseStatus::default();
        for (ingestor, unheard_since) in &*naming.entries {
            if let Some(renewed) = self.by_ingestor.get(ingestor) {
                let elapsed = renewed
                    .since_commit(now)
                    .saturating_add(renewed.commit_delay);
                hearing.add(&renewed.lease.term, *unheard_since, elapsed);
            }
        }
        hearing
            .unheard_for()
            .or_else(|| self.unleased_for(naming, now))
    }
}

/// The publishers whose entries differ between two sorted lists. Some occur twice.
pub(crate) fn differing<'a>(
    before: &'a [LeasedPublisher],
    after: &'a [LeasedPublisher],
) -> Vec<&'a Publisher> {
    let mut before = before.iter().peekable();
    let mut differing = Vec::new();
    for entry in after {
        while let Some(gone) = before.next_if(|old| old.publisher < entry.publisher) {
            differing.push(&gone.publisher);
        }
        if before.next_if_eq(&entry).is_none() {
            differing.push(&entry.publisher);
        }
    }

    differing.extend(before.map(|gone| &gone.publisher));
    differing
}
