//! Endpoints that are gone for good.
//!
//! An endpoint's blocks may be forgotten only if it will not return with its cache. An unready
//! endpoint, an unreadable source or a briefly empty file are not enough. So an endpoint departs
//! only after it was observed to be absent for a whole grace period.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use common_server::backoff::Backoff;
use tokio::sync::mpsc;
use tokio::time::Instant;

/// The capacity of the channel of departures. Further departures stay in the tracker.
pub(crate) const QUEUE_CAPACITY: usize = 1_024;
/// The most absent endpoints that are tracked.
const ABSENT_MAX: usize = 50_000;
/// The longest delay between checks of an endpoint that still runs outside the pool.
const RECHECK_DELAY_MAX: Duration = Duration::from_secs(3_600);

/// An endpoint that is gone for good.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Departure {
    /// `namespace/pod`, or as the file named it.
    pub name: String,
    pub address: SocketAddr,
}

/// Tracks which endpoints are present, and when absent ones are due to depart. The caller supplies
/// the time.
#[derive(Debug)]
pub(crate) struct DepartureTracker {
    grace: Duration,
    present: BTreeMap<SocketAddr, String>,
    absent: BTreeMap<SocketAddr, AbsentEndpoint>,
}

#[derive(Debug)]
struct AbsentEndpoint {
    name: String,
    due: Instant,
    /// The number of waiting periods so far, for the backoff.
    waits: u32,
}

impl DepartureTracker {
    pub(crate) fn new(grace: Duration) -> Self {
        Self {
            grace,
            present: BTreeMap::new(),
            absent: BTreeMap::new(),
        }
    }

    /// Records the endpoints that the source lists now, ready or not.
    pub(crate) fn observe<'e>(
        &mut self,
        now: Instant,
        listed: impl IntoIterator<Item = (SocketAddr, &'e str)>,
    ) {
        let mut seen = BTreeSet::new();
        for (address, name) in listed {
            seen.insert(address);
            self.absent.remove(&address);
            let known = self.present.entry(address).or_default();
            if known != name {
                name.clone_into(known);
            }
        }

        let mut gone = Vec::new();
        self.present.retain(|address, name| {
            let is_present = seen.contains(address);
            if !is_present {
                gone.push((*address, std::mem::take(name)));
            }
            is_present
        });

        for (address, name) in gone {
            if self.absent.len() >= ABSENT_MAX {
                tracing::warn!(%address, "too many endpoints are gone; this one is not told");
                continue;
            }
            let absent = AbsentEndpoint {
                name,
                due: now + self.grace,
                waits: 1,
            };
            self.absent.insert(address, absent);
        }
    }

    /// Restarts the grace period of all absent endpoints. Call it while the source is unreadable.
    pub(crate) fn restart_grace(&mut self, now: Instant) {
        for absent in self.absent.values_mut() {
            absent.due = absent.due.max(now + self.grace);
        }
    }

    /// Up to `limit` endpoints whose grace period is over.
    pub(crate) fn due(&self, now: Instant, limit: usize) -> Vec<Departure> {
        self.absent
            .iter()
            .filter(|(_, absent)| absent.due <= now)
            .take(limit)
            .map(|(address, absent)| Departure {
                name: absent.name.clone(),
                address: *address,
            })
            .collect()
    }

    pub(crate) fn is_due(&self, now: Instant, address: SocketAddr) -> bool {
        let absent = self.absent.get(&address);
        absent.is_some_and(|absent| absent.due <= now)
    }

    /// Stops tracking an absent endpoint.
    pub(crate) fn departed(&mut self, address: SocketAddr) {
        self.absent.remove(&address);
    }

    /// Delays the departure of an endpoint that still runs outside the pool. The delay doubles each
    /// time.
    pub(crate) fn postpone(&mut self, now: Instant, address: SocketAddr) {
        if let Some(absent) = self.absent.get_mut(&address) {
            let backoff = Backoff {
                min: self.grace,
                max: RECHECK_DELAY_MAX.max(self.grace),
            };
            absent.waits += 1;
            absent.due = now + backoff.longest(absent.waits);
        }
    }

    /// Sends one departure. Returns `false` if the channel is full, and the departure then stays
    /// due. A closed channel discards it.
    pub(crate) fn send(&mut self, queue: &mpsc::Sender<Departure>, gone: Departure) -> bool {
        let address = gone.address;
        match queue.try_send(gone) {
            Err(mpsc::error::TrySendError::Full(_)) => return false,
            Ok(()) | Err(mpsc::error::TrySendError::Closed(_)) => {}
        }
        self.departed(address);
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GRACE: Duration = Duration::from_secs(30);

    fn at(port: u16) -> SocketAddr {
        SocketAddr::from(([10, 0, 0, 1], port))
    }

    fn due(tracker: &DepartureTracker, now: Instant) -> Vec<u16> {
        let due = tracker.due(now, 100);
        due.iter().map(|gone| gone.address.port()).collect()
    }

    #[test]
    fn an_endpoint_departs_after_the_grace_and_not_if_it_comes_back() {
        let start = Instant::now();
        let mut tracker = DepartureTracker::new(GRACE);
        tracker.observe(start, [(at(1), "a"), (at(2), "b")]);
        tracker.observe(start, []);
        assert!(due(&tracker, start + GRACE / 2).is_empty());
        tracker.observe(start + GRACE / 2, [(at(2), "b")]);
        assert_eq!(due(&tracker, start + GRACE), [1]);
        tracker.departed(at(1));
        assert!(due(&tracker, start + GRACE * 10).is_empty());
    }

    #[test]
    fn while_the_source_cannot_be_read_nothing_departs() {
        let start = Instant::now();
        let mut tracker = DepartureTracker::new(GRACE);
        tracker.observe(start, [(at(1), "a")]);
        tracker.observe(start, []);
        tracker.restart_grace(start + GRACE * 5);
        assert!(due(&tracker, start + GRACE * 5).is_empty());
        assert_eq!(due(&tracker, start + GRACE * 6), [1]);
    }

    #[test]
    fn postponed_departure_is_rechecked_with_backoff() {
        let start = Instant::now();
        let mut tracker = DepartureTracker::new(GRACE);
        tracker.observe(start, [(at(1), "a")]);
        tracker.observe(start, []);

        tracker.postpone(start + GRACE, at(1));
        assert!(due(&tracker, start + GRACE * 2).is_empty());
        assert_eq!(due(&tracker, start + GRACE * 3), [1]);

        for _ in 0..100 {
            tracker.postpone(start, at(1));
        }
        assert_eq!(due(&tracker, start + RECHECK_DELAY_MAX), [1]);
    }

    #[test]
    fn departures_are_retried_after_a_full_queue() {
        let start = Instant::now();
        let mut tracker = DepartureTracker::new(Duration::ZERO);
        tracker.observe(start, (1..=2_000).map(|port| (at(port), "e")));
        tracker.observe(start, []);
        let (queue, mut reader) = mpsc::channel(QUEUE_CAPACITY);

        let mut told = 0;
        for gone in tracker.due(start, 5_000) {
            told += usize::from(tracker.send(&queue, gone));
        }
        assert_eq!((told, due(&tracker, start).len()), (QUEUE_CAPACITY, 100));

        while reader.try_recv().is_ok() {}
        for gone in tracker.due(start, 5_000) {
            assert!(tracker.send(&queue, gone));
        }
        assert!(due(&tracker, start).is_empty());
    }
}
