//! Holds a lease on behalf of the programs that append through the `Store` API and renew none. A lease
//! tells scorers that an engine's KV events are still being received.
//!
//! The lease lists the publishers that these programs have written to, so that no ingestor adopts them.
//! It hears a publisher only for [`Lease::DURATION`] after a write to that publisher. So a program
//! vouches neither for an ingestor's engines nor for those of another program.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use proto_model::{
    Batch, Command, IngestorId, Lease, LeaseRenewal, LeaseTable, LeaseTerm, LeasedPublisher,
    Publisher, RouteRecorded, Timestamp,
};
use tokio::time::{Instant, sleep};

use crate::clocks::clock;
use crate::seam::{IndexWriter, RENEWAL_INTERVAL};

#[derive(Debug, Default)]
pub(super) struct WriterLeaseKeeper {
    lease: Mutex<WriterLease>,
}

#[derive(Debug, Default)]
struct WriterLease {
    publishers: BTreeMap<Publisher, LastWrite>,
    weight: usize,
    /// The version of the store's list at the last renewal; `None` until the list has been read.
    stored_version: Option<u64>,
    /// Whether the store's list differs from `publishers`.
    is_changed: bool,
    is_renewing: bool,
}

#[derive(Debug, Clone, Copy)]
enum LastWrite {
    Recent(Instant),
    /// The publisher is unheard since this time.
    Lapsed(Timestamp),
}

impl WriterLeaseKeeper {
    /// Notes a batch that the store has taken from a writer without leases.
    pub(super) fn appended(self: &Arc<Self>, batch: &Batch, writer: &Arc<dyn IndexWriter>) {
        let mut lease = self.lease.lock();
        lease.note(batch);

        if !lease.is_renewing && lease.needs_renewal() {
            lease.is_renewing = true;
            tokio::spawn(Arc::clone(self).keep_renewing(Arc::downgrade(writer)));
        }
    }

    async fn keep_renewing(self: Arc<Self>, writer: Weak<dyn IndexWriter>) {
        loop {
            let is_renewed = self.renew(&writer).await;
            sleep(RENEWAL_INTERVAL).await;

            // After a failure another node may lead, so only the next write resumes the renewals.
            let mut lease = self.lease.lock();
            if !is_renewed || !lease.needs_renewal() {
                lease.is_renewing = false;
                lease.stored_version = lease.stored_version.filter(|_| is_renewed);
                return;
            }
        }
    }

    async fn renew(&self, writer: &Weak<dyn IndexWriter>) -> bool {
        let Some(writer) = writer.upgrade() else {
            return false;
        };
        let renewal = self.lease.lock().renewal();
        let sent_version = renewal.term.version;

        let commands = vec![Command::RenewLease(renewal)];
        let appended = writer.append(&Batch { commands }).await;
        let Some(table) = appended.ok().and_then(|appended| appended.leases) else {
            return false;
        };

        self.lease.lock().read(&table, sent_version);
        true
    }
}

impl WriterLease {
    fn note(&mut self, batch: &Batch) {
        for command in &batch.commands {
            match command {
                Command::Events(events) => {
                    self.set(&events.publisher, LastWrite::Recent(Instant::now()));
                }
                Command::EndpointRemoved { endpoint, rank } => self.retain(|publisher, _| {
                    publisher.endpoint != *endpoint
                        || rank.is_some_and(|rank| rank != publisher.rank)
                }),
                _ => {}
            }
        }
    }

    fn set(&mut self, publisher: &Publisher, write: LastWrite) {
        if let Some(known) = self.publishers.get_mut(publisher) {
            self.is_changed |= known.unheard_since() != write.unheard_since();
            *known = write;
            return;
        }

        let weight = self.weight + write.entry(publisher).weight();
        if weight <= LeasedPublisher::WEIGHT_MAX {
            self.publishers.insert(publisher.clone(), write);
            self.weight = weight;
            self.is_changed = true;
        }
    }

    fn retain(&mut self, is_kept: impl Fn(&Publisher, LastWrite) -> bool) {
        self.publishers.retain(|publisher, write| {
            let is_kept = is_kept(publisher, *write);
            if !is_kept {
                self.weight -= write.entry(publisher).weight();
                self.is_changed = true;
            }
            is_kept
        });
    }

    fn needs_renewal(&self) -> bool {
        let mut writes = self.publishers.values();
        self.is_changed || writes.any(|write| write.unheard_since().is_none())
    }

    /// The first renewal has no effect, and only reads the list that an earlier leader stored.
    fn renewal(&mut self) -> LeaseRenewal {
        // Several nodes hold this lease in turn, so the clock numbers its renewals.
        let now = clock();
        for write in self.publishers.values_mut() {
            if let LastWrite::Recent(at) = *write
                && at.elapsed() >= Lease::DURATION
            {
                *write = LastWrite::Lapsed(a_lease_before(now));
                self.is_changed = true;
            }
        }

        let sends_list = self.stored_version.is_some() && std::mem::take(&mut self.is_changed);
        let kept_version = self.stored_version.filter(|_| !sends_list);
        let entries = self.publishers.iter();
        let entries = entries.map(|(publisher, write)| write.entry(publisher));
        LeaseRenewal {
            term: LeaseTerm {
                ingestor: IngestorId::STORE_API,
                number: now.0,
                version: kept_version.unwrap_or(now.0),
                renewed_at: RouteRecorded::BY_STORE,
                heard_at: RouteRecorded::BY_STORE,
                is_leaving: false,
            },
            publishers: sends_list.then(|| entries.collect()),
            ended: Vec::new(),
        }
    }

    fn read(&mut self, table: &LeaseTable, sent_version: u64) {
        let (own, of_ingestors): (Vec<_>, Vec<_>) = table
            .leases
            .iter()
            .partition(|lease| lease.term.ingestor == IngestorId::STORE_API);

        // Another node's list does not say when a publisher was written to. That of 0.6.0 has all publishers.
        let stored = own.first();
        if stored.is_none_or(|stored| stored.term.version != sent_version) {
            let lapsed = LastWrite::Lapsed(a_lease_before(table.now));
            for entry in stored.iter().flat_map(|stored| stored.publishers.iter()) {
                if !self.publishers.contains_key(&entry.publisher) {
                    self.set(&entry.publisher, lapsed);
                }
            }
            self.is_changed = true;
        }
        self.stored_version = Some(sent_version);

        self.retain(|publisher, write| {
            let names = |lease: &&Lease| lease.entry_of(publisher).is_some();
            write.unheard_since().is_none() || !of_ingestors.iter().any(names)
        });
    }
}

impl LastWrite {
    fn unheard_since(self) -> Option<Timestamp> {
        match self {
            Self::Recent(_) => None,
            Self::Lapsed(since) => Some(since),
        }
    }

    fn entry(self, publisher: &Publisher) -> LeasedPublisher {
        LeasedPublisher {
            publisher: publisher.clone(),
            unheard_since: self.unheard_since(),
        }
    }
}

fn a_lease_before(time: Timestamp) -> Timestamp {
    Timestamp(time.0.saturating_sub(Lease::DURATION.as_micros() as u64))
}

#[cfg(test)]
mod tests {
    use proto_model::{Endpoint, EventsCommand, Rank};

    use super::*;
    use crate::{EmbeddedSettings, EmbeddedStore};

    /// Returns the lease's entries afterwards, each with whether it is heard.
    async fn write_for_seconds(
        keeper: &Arc<WriterLeaseKeeper>,
        store: &Arc<EmbeddedStore>,
        address: &str,
        seconds: u32,
    ) -> Vec<(String, bool)> {
        let commands = vec![Command::Events(EventsCommand {
            publisher: Publisher {
                endpoint: Endpoint::new("c", address).unwrap(),
                rank: Rank(0),
            },
            model: "m".to_owned(),
            spaces: Vec::new(),
            messages: Vec::new(),
        })];
        let batch = Batch { commands };
        for _ in 0..seconds {
            keeper.appended(&batch, &(Arc::clone(store) as _));
            sleep(RENEWAL_INTERVAL).await;
        }

        let leases = store.leases();
        let entries = leases[0].publishers.iter().map(|entry| {
            let address = entry.publisher.endpoint.address().to_owned();
            (address, entry.unheard_since.is_none())
        });
        entries.collect()
    }

    #[tokio::test(start_paused = true)]
    async fn writer_lease_hears_only_publishers_with_a_recent_write() {
        let store = Arc::new(EmbeddedStore::in_memory(EmbeddedSettings::default()));
        let keeper = Arc::default();
        let entry = |address: &str, is_heard| (address.to_owned(), is_heard);

        write_for_seconds(&keeper, &store, "a:1", 3).await;
        let soon = write_for_seconds(&keeper, &store, "b:1", 3).await;
        assert_eq!(soon, [entry("a:1", true), entry("b:1", true)]);

        let later = write_for_seconds(&keeper, &store, "b:1", 10).await;
        assert_eq!(later, [entry("a:1", false), entry("b:1", true)]);
    }

    #[tokio::test(start_paused = true)]
    async fn writer_lease_does_not_hear_the_list_of_an_earlier_leader() {
        let store = Arc::new(EmbeddedStore::in_memory(EmbeddedSettings::default()));
        let earlier = Arc::<WriterLeaseKeeper>::default();
        write_for_seconds(&earlier, &store, "a:1", 3).await;
        *earlier.lease.lock() = WriterLease::default();

        let listed = write_for_seconds(&Arc::default(), &store, "b:1", 3).await;

        assert_eq!(
            listed,
            [("a:1".to_owned(), false), ("b:1".to_owned(), true)]
        );
    }
}
