//! Holds a lease on behalf of ingestors of 0.1.0 (Raft 4) and before, which know no leases. A
//! lease tells scorers that an engine's KV events are still being received.
//!
//! A publisher that a newer ingestor has named once needs a lease from then on. Without this one it
//! would be `suspect` for good when only an older ingestor hears it. An older ingestor appends at
//! least every few seconds, if only an empty batch, and that renews the lease.
//!
//! The store cannot know which idle engines an older ingestor hears. So the lease begins with all
//! publishers of the store, and gains those that an older ingestor writes to later.

use std::collections::BTreeSet;
use std::sync::Arc;

use parking_lot::Mutex;
use proto_model::{
    Batch, Command, IngestorId, Lease, LeaseRenewal, LeaseTable, LeaseTerm, LeasedPublisher,
    Publisher, RouteRecorded,
};
use tokio::time::Instant;

use crate::clocks::clock;
use crate::seam::{IndexWriter, RENEWAL_INTERVAL};

#[derive(Debug, Default)]
pub(super) struct OlderIngestorLeaseKeeper {
    state: Mutex<OlderIngestorLease>,
}

#[derive(Debug, Default)]
struct OlderIngestorLease {
    /// The publishers that older ingestors have written to.
    publishers: BTreeSet<Publisher>,
    weight: usize,
    /// The version of the store's list, while that has all of `publishers`.
    stored_version: Option<u64>,
    /// Whether `publishers` has those that an earlier leader listed.
    has_read_store: bool,
    renewed_at: Option<Instant>,
}

impl OlderIngestorLeaseKeeper {
    /// Notes a batch that the store has taken from a writer without leases, and renews the lease in
    /// the background if that is due.
    pub(super) fn appended(self: &Arc<Self>, batch: &Batch, writer: &Arc<dyn IndexWriter>) {
        let Some(renewal) = self.state.lock().note(batch) else {
            return;
        };

        let older = Arc::clone(self);
        let writer = Arc::clone(writer);
        tokio::spawn(async move {
            let commands = vec![Command::RenewLease(renewal)];
            // A store of an older format refuses leases, and needs none.
            if let Ok(appended) = writer.append(&Batch { commands }).await
                && let Some(table) = appended.leases
            {
                let has_lease = stored_lease(&table).is_some();
                let earlier = if has_lease {
                    Vec::new()
                } else {
                    writer.publishers()
                };

                let mut written = older.state.lock();
                for publisher in &earlier {
                    written.add(publisher);
                }
                written.read(&table);
            }
        });
    }
}

impl OlderIngestorLease {
    fn note(&mut self, batch: &Batch) -> Option<LeaseRenewal> {
        // Scorers write routes, which say nothing about ingestors.
        let mut is_from_ingestor = batch.commands.is_empty();
        for command in &batch.commands {
            match command {
                Command::Events(events) => {
                    is_from_ingestor = true;
                    self.add(&events.publisher);
                }
                Command::EndpointRemoved { endpoint, rank } => self.retain(|publisher| {
                    publisher.endpoint != *endpoint
                        || rank.is_some_and(|rank| rank != publisher.rank)
                }),
                _ => {}
            }
        }

        let is_due = self
            .renewed_at
            .is_none_or(|renewed_at| renewed_at.elapsed() >= RENEWAL_INTERVAL);
        (is_from_ingestor && is_due).then(|| self.renewal())
    }

    fn add(&mut self, publisher: &Publisher) {
        if self.publishers.contains(publisher) {
            return;
        }

        let weight = self.weight + heard(publisher).weight();
        if weight <= LeasedPublisher::WEIGHT_MAX {
            self.publishers.insert(publisher.clone());
            self.weight = weight;
            self.stored_version = None;
        }
    }

    fn retain(&mut self, is_kept: impl Fn(&Publisher) -> bool) {
        self.publishers.retain(is_kept);
        let weights = self.publishers.iter().map(|kept| heard(kept).weight());
        self.weight = weights.sum();
    }

    /// The first renewal has no effect, and only reads the list that an earlier leader stored.
    fn renewal(&mut self) -> LeaseRenewal {
        self.renewed_at = Some(Instant::now());

        // Several nodes hold this lease in turn, so the clock numbers its renewals.
        let number = clock().0;
        let sends_list = self.has_read_store && self.stored_version.is_none();
        LeaseRenewal {
            term: LeaseTerm {
                ingestor: IngestorId::OLDER,
                number,
                version: self.stored_version.unwrap_or(number),
                renewed_at: RouteRecorded::BY_STORE,
                heard_at: RouteRecorded::BY_STORE,
                is_leaving: false,
            },
            publishers: sends_list.then(|| self.publishers.iter().map(heard).collect()),
            ended: Vec::new(),
        }
    }

    fn read(&mut self, table: &LeaseTable) {
        let stored = stored_lease(table);
        if let Some(stored) = stored
            && self.stored_version != Some(stored.term.version)
        {
            for entry in stored.publishers.iter() {
                self.add(&entry.publisher);
            }
        }
        if !std::mem::replace(&mut self.has_read_store, true) {
            self.renewed_at = None;
        }

        // Every stored publisher is in `publishers` now, so a list that is no shorter has them all.
        let has_all = stored.filter(|stored| stored.publishers.len() >= self.publishers.len());
        self.stored_version = has_all.map(|stored| stored.term.version);
    }
}

fn stored_lease(table: &LeaseTable) -> Option<&Lease> {
    let mut leases = table.leases.iter();
    leases.find(|lease| lease.term.ingestor == IngestorId::OLDER)
}

fn heard(publisher: &Publisher) -> LeasedPublisher {
    LeasedPublisher {
        publisher: publisher.clone(),
        unheard_since: None,
    }
}
