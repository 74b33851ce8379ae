//! Leases let scorers notice that an engine's index entries are not being updated. An ingestor's
//! lease lists the publishers that it *hears*, which means that their KV events are reaching the
//! store.
//!
//! An ingestor has one lease, however many engines it hears, and renews it every second. A reader
//! believes a publisher that some lease names only while a lease that hears it has not lapsed. A
//! publisher that no lease names is *unleased*. Where [`Lease::are_required`], it is believed only for
//! [`Lease::DURATION`].

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::{Endpoint, Publisher, RouteRecorded, Timestamp};

/// A random number that names one run of an ingestor.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct IngestorId(pub u64);

impl IngestorId {
    /// The programs that append through the `Store` API, and renew no lease. A node holds this lease for them.
    /// It can confirm the publishers that other leases name, and asks nothing of the rest.
    pub const STORE_API: Self = Self(0);

    /// Never [`Self::STORE_API`].
    #[must_use]
    pub fn from_random(number: u64) -> Self {
        Self(number.max(Self::STORE_API.0 + 1))
    }

    /// Of the ingestors that hear an endpoint, the one with the highest bid keeps it.
    #[must_use]
    pub fn bid_for(self, endpoint: &Endpoint) -> u64 {
        xxh3_64_with_seed(endpoint.address().as_bytes(), self.0)
    }
}

impl fmt::Display for IngestorId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

/// The part of a lease that every renewal replaces. Times are by the store's clock. Leases are
/// stored, so the fields of this module's types must never change.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeaseTerm {
    pub ingestor: IngestorId,
    /// Grows with each renewal, so that a late one changes nothing.
    pub number: u64,
    /// Names the list of publishers. It changes whenever the list does.
    pub version: u64,
    /// [`RouteRecorded::BY_STORE`](crate::RouteRecorded::BY_STORE) means now.
    pub renewed_at: Timestamp,
    /// The store has every message that the heard publishers had sent at this time. The lease
    /// lasts from here, so a renewal that was held up on its way does not prolong it.
    pub heard_at: Timestamp,
    /// The ingestor is stopping, and others are to take its engines over.
    pub is_leaving: bool,
}

/// A publisher that an ingestor answers for.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeasedPublisher {
    pub publisher: Publisher,
    /// `None` while the ingestor hears it.
    pub unheard_since: Option<Timestamp>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lease {
    pub term: LeaseTerm,
    /// Ascending by publisher.
    pub publishers: Arc<[LeasedPublisher]>,
}

/// Begins or renews one lease, and ends others.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LeaseRenewal {
    pub term: LeaseTerm,
    /// May be left out if the store has this version. If it does not, the renewal has no effect.
    pub publishers: Option<Arc<[LeasedPublisher]>>,
    /// Lapsed leases whose publishers this one has taken over, each with its last number. One that
    /// was renewed since then stays.
    pub ended: Vec<(IngestorId, u64)>,
}

/// The store's answer to a renewal.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LeaseTable {
    /// The time that the store gave the renewal.
    pub now: Timestamp,
    /// All leases after the renewal, ascending by ingestor.
    pub leases: Vec<Lease>,
}

impl LeaseRenewal {
    /// A lease that lists `unleased` publishers as unheard, and that nobody renews. Ingestors cannot
    /// list a store's publishers, but they adopt those of a lapsed lease.
    ///
    /// The same publishers give the same lease, so several readers may append it. A long list is
    /// cut, because a full lease would end the [requirement](Lease::are_required).
    #[must_use]
    pub fn for_adoption(mut unleased: Vec<Publisher>, unheard_since: Timestamp) -> Self {
        unleased.sort_unstable();

        let mut list = Vec::new();
        let mut weight = 0;
        let mut hash = 0;
        for publisher in unleased {
            hash = xxh3_64_with_seed(publisher.to_string().as_bytes(), hash);
            let entry = LeasedPublisher {
                publisher,
                unheard_since: Some(unheard_since),
            };
            weight += entry.weight();
            list.push(entry);
            if weight > LeasedPublisher::WEIGHT_MAX / 2 {
                break;
            }
        }

        Self {
            term: LeaseTerm {
                ingestor: IngestorId::from_random(hash),
                number: 1,
                version: 1,
                renewed_at: RouteRecorded::BY_STORE,
                heard_at: RouteRecorded::BY_STORE,
                is_leaving: true,
            },
            publishers: Some(list.into()),
            ended: Vec::new(),
        }
    }
}

impl LeasedPublisher {
    /// The limit on the sum of [`weight`](Self::weight) in one lease: about 20,000 publishers.
    pub const WEIGHT_MAX: usize = 1 << 20;

    /// About its bytes in a message.
    #[must_use]
    pub fn weight(&self) -> usize {
        let endpoint = &self.publisher.endpoint;
        24 + endpoint.cluster().len() + endpoint.address().len()
    }
}

impl Lease {
    /// How long after [`LeaseTerm::heard_at`] a lease lapses. It outlasts an election in the store,
    /// and the takeover of a dead ingestor's engines.
    pub const DURATION: Duration = Duration::from_secs(10);

    /// A store keeps this many leases. A further one ends that which was renewed longest ago.
    pub const PER_STORE_MAX: usize = 256;

    /// Whether every publisher of a store with these leases must be named by one. That is not so in a
    /// store without leases, or while a full lease may have left publishers out. Linear in the lists.
    pub fn are_required<'a>(mut leases: impl Iterator<Item = &'a Self> + Clone) -> bool {
        let has_full_lease = leases.clone().any(Self::is_full);
        !has_full_lease && leases.any(|lease| lease.term.ingestor != IngestorId::STORE_API)
    }

    fn is_full(&self) -> bool {
        /// More than the weight of any one entry.
        const ROOM_MIN: usize = 4 << 10;

        let weight: usize = self.publishers.iter().map(LeasedPublisher::weight).sum();
        weight + ROOM_MIN > LeasedPublisher::WEIGHT_MAX
    }

    #[must_use]
    pub fn entry_of(&self, publisher: &Publisher) -> Option<&LeasedPublisher> {
        let found = self
            .publishers
            .binary_search_by(|entry| entry.publisher.cmp(publisher));
        found.ok().map(|index| &self.publishers[index])
    }

    /// Whether the lease lists the publisher as heard. It may have lapsed since.
    #[must_use]
    pub fn hears(&self, publisher: &Publisher) -> bool {
        self.entry_of(publisher)
            .is_some_and(|entry| entry.unheard_since.is_none())
    }
}

/// What the leases that name one publisher say together, at one moment.
#[derive(Debug, Clone, Copy, Default)]
pub struct PublisherLeaseStatus {
    needs_lease: bool,
    is_heard: bool,
    youngest: Option<Duration>,
}

impl PublisherLeaseStatus {
    /// Adds a lease that names the publisher, and that was renewed `elapsed` ago.
    pub fn add(&mut self, term: &LeaseTerm, unheard_since: Option<Timestamp>, elapsed: Duration) {
        let heard_at = unheard_since.unwrap_or(term.heard_at);
        let before_renewal = term.renewed_at.0.saturating_sub(heard_at.0);
        let age = elapsed.saturating_add(Duration::from_micros(before_renewal));

        self.needs_lease |= term.ingestor != IngestorId::STORE_API;
        self.is_heard |= unheard_since.is_none() && age <= Lease::DURATION;
        self.youngest = Some(self.youngest.map_or(age, |youngest| youngest.min(age)));
    }

    /// How long ago an ingestor last heard the publisher. `None` if one hears it now, or if it needs
    /// no lease.
    #[must_use]
    pub fn unheard_for(&self) -> Option<Duration> {
        self.youngest.filter(|_| self.needs_lease && !self.is_heard)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: u64 = 1_000_000;

    /// Each lease is its ingestor, the second since which it has not heard the publisher, and the
    /// seconds since its renewal. All were renewed at second 100, and heard at second 98.
    fn unheard_seconds(leases: &[(u64, Option<u64>, u64)]) -> Option<u64> {
        let mut hearing = PublisherLeaseStatus::default();
        for &(ingestor, unheard_since, elapsed) in leases {
            let term = LeaseTerm {
                ingestor: IngestorId(ingestor),
                number: 1,
                version: 1,
                renewed_at: Timestamp(100 * SECOND),
                heard_at: Timestamp(98 * SECOND),
                is_leaving: false,
            };
            let unheard_since = unheard_since.map(|second| Timestamp(second * SECOND));
            hearing.add(&term, unheard_since, Duration::from_secs(elapsed));
        }
        hearing.unheard_for().map(|age| age.as_secs())
    }

    #[test]
    fn lease_expiry_counts_from_last_contact_with_publishers() {
        assert_eq!(unheard_seconds(&[(1, None, 8)]), None);
        assert_eq!(unheard_seconds(&[(1, None, 9)]), Some(11));
    }

    #[test]
    fn publisher_is_live_if_any_ingestor_hears_it() {
        assert_eq!(unheard_seconds(&[(1, Some(99), 0)]), Some(1));
        assert_eq!(unheard_seconds(&[(1, Some(99), 0), (2, None, 0)]), None);
        assert_eq!(
            unheard_seconds(&[(1, Some(70), 0), (2, None, 20)]),
            Some(22)
        );
    }

    #[test]
    fn lease_of_store_api_writers_proves_liveness_but_never_silence() {
        assert_eq!(unheard_seconds(&[]), None);
        assert_eq!(unheard_seconds(&[(0, None, 60)]), None);
        assert_eq!(unheard_seconds(&[(0, None, 0), (1, None, 60)]), None);
        assert_eq!(unheard_seconds(&[(0, None, 30), (1, None, 60)]), Some(32));
    }
}
