//! Tracks the other ingestors' leases, and derives from them which ingestor subscribes to which
//! engine of a pool.
//!
//! Each ingestor has a priority for each engine, its *bid*. An ingestor leaves an engine alone
//! while one with a higher bid receives that engine's events. So an engine is given up only once
//! another ingestor has it, and nobody needs a list of the ingestors.

use std::collections::BTreeMap;
use std::time::Duration;

use indexer_store::RENEWAL_INTERVAL;
use proto_model::{Endpoint, IngestorId, Lease, LeaseTable, Publisher, Rank, Timestamp};
use tokio::time::Instant;

use super::clock::StoreClockEstimate;
use super::{FINAL_NUMBER, HEARD_WITHIN};
use crate::order::LeaseCrossCheckVerdict;

/// The engines of an ingestor that has not renewed its lease for this long are taken over. That is
/// well before the lease lapses, and a needless takeover costs only a replay.
const TAKE_OVER_AFTER: Duration = RENEWAL_INTERVAL.saturating_mul(3);

/// No engine ends, loads its model again and opens its sockets in less time.
const ENGINE_RESTART_MIN: Duration = Duration::from_secs(15);

#[derive(Debug)]
pub(super) struct OtherLeases {
    own: IngestorId,
    is_alone: bool,
    by_ingestor: BTreeMap<IngestorId, OtherLease>,
    /// The final leases of ingestors that have just stopped in order. The store may have ended them.
    left: BTreeMap<IngestorId, Lease>,
    /// When the leases were last asked for, and when that answer came.
    last_read: Option<(Instant, Instant)>,
    /// When the store last came back. The others may then be behind without having lost a message.
    store_back_at: Option<Instant>,
}

#[derive(Debug)]
struct OtherLease {
    lease: Lease,
    /// How long it has gone without a renewal while this ingestor could renew its own.
    silent_for: Duration,
    /// Its last renewal came after this time. `None` until one is seen to happen.
    renewed_after: Option<Instant>,
}

/// The leases of the running ingestors that keep their engines.
#[derive(Debug, Clone, Default)]
pub(crate) struct EngineOwnerLeases {
    own: Option<IngestorId>,
    leases: Vec<Lease>,
}

impl OtherLeases {
    pub(super) fn new(own: IngestorId, is_alone: bool) -> Self {
        Self {
            own,
            is_alone,
            by_ingestor: BTreeMap::new(),
            left: BTreeMap::new(),
            last_read: None,
            store_back_at: None,
        }
    }

    pub(super) fn replace(&mut self, table: LeaseTable, asked_at: Instant, now: Instant) {
        let last_read = self.last_read.replace((asked_at, now));
        let last_asked_at = last_read.map(|(asked_at, _)| asked_at);

        if now - asked_at >= TAKE_OVER_AFTER {
            self.store_back_at = Some(now);
        }
        self.store_back_at
            .take_if(|back_at| now - *back_at > HEARD_WITHIN);

        // While the store was away, the others could not renew either.
        let elapsed = last_read.map_or(Duration::ZERO, |(_, answered_at)| now - answered_at);
        let elapsed = elapsed.min(RENEWAL_INTERVAL * 3 / 2);

        for lease in table
            .leases
            .iter()
            .filter(|lease| lease.term.number == FINAL_NUMBER)
        {
            self.left.insert(lease.term.ingestor, lease.clone());
        }
        self.left
            .retain(|_, lease| is_heard_within(lease, 2 * ENGINE_RESTART_MIN, table.now));

        let before = std::mem::take(&mut self.by_ingestor);
        for lease in table.leases {
            let term = lease.term;
            let age = Duration::from_micros(table.now.0.saturating_sub(term.renewed_at.0));
            let (silent_for, renewed_after) = match before.get(&term.ingestor) {
                Some(known) if known.lease.term.number == term.number => {
                    (known.silent_for + elapsed, known.renewed_after)
                }
                Some(_) => (age.min(elapsed), last_asked_at),
                None => (age, None),
            };

            if term.ingestor != self.own {
                let other = OtherLease {
                    lease,
                    silent_for,
                    renewed_after,
                };
                self.by_ingestor.insert(term.ingestor, other);
            }
        }
    }

    /// False during an outage of the store, and until the others have had time to renew after it.
    pub(super) fn are_current(&self, now: Instant) -> bool {
        let is_recent = |(_, answered_at)| now - answered_at < TAKE_OVER_AFTER;
        self.last_read.is_some_and(is_recent) && self.store_back_at.is_none()
    }

    pub(super) fn lapsed(&self) -> impl Iterator<Item = &Lease> {
        let others = self.by_ingestor.values();
        others
            .filter(|other| other.silent_for > Lease::DURATION && !other.is_of_store_api_writers())
            .map(|other| &other.lease)
    }

    /// Whether a running ingestor hears the publisher.
    pub(super) fn hear(&self, publisher: &Publisher) -> bool {
        self.running().any(|lease| lease.hears(publisher))
    }

    /// Whether a running ingestor has the publisher in its lease.
    pub(super) fn name(&self, publisher: &Publisher) -> bool {
        self.running()
            .any(|lease| lease.entry_of(publisher).is_some())
    }

    pub(super) fn stopped(&self) -> impl Iterator<Item = &Lease> {
        let others = self.by_ingestor.values();
        others
            .filter(|other| self.is_alone || other.silent_for >= TAKE_OVER_AFTER)
            .filter(|other| !other.is_of_store_api_writers())
            .map(|other| &other.lease)
    }

    pub(super) fn handed_over(&self, publisher: &Publisher, time: Timestamp) -> bool {
        let mut leases = self.left.values();
        leases
            .any(|lease| lease.hears(publisher) && is_heard_within(lease, ENGINE_RESTART_MIN, time))
    }

    /// A time in a lease alone proves nothing, because the store's clock may have gone back since.
    pub(super) fn cross_check(
        &self,
        publisher: &Publisher,
        since: Instant,
        clock: StoreClockEstimate,
    ) -> LeaseCrossCheckVerdict {
        let confirms = |other: &OtherLease| {
            other.renewed_after >= Some(since)
                && other.lease.term.heard_at > clock.at_most(since)
                && other.lease.hears(publisher)
        };

        let may_catch_up =
            |lease: &Lease| self.store_back_at.is_some() && lease.entry_of(publisher).is_some();

        if self.for_cross_checks().any(confirms) {
            LeaseCrossCheckVerdict::HeardElsewhere
        } else if self.hear(publisher) || self.running().any(may_catch_up) {
            LeaseCrossCheckVerdict::Undecided
        } else {
            LeaseCrossCheckVerdict::NobodyHears
        }
    }

    pub(super) fn has_successor(&self) -> bool {
        self.staying().next().is_some()
    }

    /// Ignores ingestors that are stopping, because they may have exited already.
    pub(super) fn successor_hears(&self, publisher: &Publisher) -> bool {
        self.staying().any(|lease| lease.hears(publisher))
    }

    pub(super) fn division(&self) -> EngineOwnerLeases {
        EngineOwnerLeases {
            own: Some(self.own),
            leases: self.staying().cloned().collect(),
        }
    }

    fn for_cross_checks(&self) -> impl Iterator<Item = &OtherLease> {
        let others = self.by_ingestor.values();
        others.filter(|other| !self.is_alone && !other.is_of_store_api_writers())
    }

    fn running(&self) -> impl Iterator<Item = &Lease> {
        self.for_cross_checks()
            .filter(|other| other.silent_for < TAKE_OVER_AFTER)
            .map(|other| &other.lease)
    }

    fn staying(&self) -> impl Iterator<Item = &Lease> {
        self.running().filter(|lease| !lease.term.is_leaving)
    }
}

fn is_heard_within(lease: &Lease, limit: Duration, time: Timestamp) -> bool {
    Duration::from_micros(time.0.abs_diff(lease.term.heard_at.0)) <= limit
}

impl OtherLease {
    /// That lease says only what programs without leases have written. It is never
    /// ended, because their idle engines would be missing from the next one.
    fn is_of_store_api_writers(&self) -> bool {
        self.lease.term.ingestor == IngestorId::STORE_API
    }
}

impl EngineOwnerLeases {
    pub(crate) fn other_ingestors(&self) -> usize {
        self.leases.len()
    }

    /// Whether an ingestor with a higher bid hears all these ranks of the endpoint.
    pub(crate) fn is_kept_by_another(&self, endpoint: &Endpoint, ranks: &[Rank]) -> bool {
        let own_bid = self.own.map(|own| own.bid_for(endpoint));
        let hears_all = |lease: &Lease| {
            ranks.iter().all(|&rank| {
                let endpoint = endpoint.clone();
                lease.hears(&Publisher { endpoint, rank })
            })
        };

        let mut leases = self.leases.iter();
        leases
            .any(|lease| Some(lease.term.ingestor.bid_for(endpoint)) > own_bid && hears_all(lease))
    }
}

/// Divisions are equal if they leave the same engines to others.
impl PartialEq for EngineOwnerLeases {
    fn eq(&self, other: &Self) -> bool {
        let list_of = |lease: &Lease| (lease.term.ingestor, lease.term.version);
        let own = self.leases.iter().map(list_of);
        own.eq(other.leases.iter().map(list_of))
    }
}
