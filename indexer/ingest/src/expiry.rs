//! Expires the endpoints of engines that have stopped.
//!
//! The only sign of a stopped engine is that no connection delivers its messages. After
//! `ingest.forget_after` its entries are removed from the store. If the engine returns, its replay
//! or its next events rebuild them.
//!
//! An ingestor removes the publishers that it has seen or adopted, while no other ingestor hears
//! them. A publisher also stays if its position in the store has moved meanwhile, because another
//! writer may not have leased it yet.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use indexer_store::{AppendError, IndexWriter};
use proto_model::{Batch, Command, Cursor, Incarnation, Publisher};
use tokio::time::Instant;

use crate::append::cursors;
use crate::monitor::IngestorMonitor;

/// Lists the publishers in the store that have had a connection.
pub type StoredPublishers = Box<dyn Fn() -> Vec<Publisher> + Send + Sync>;

/// A publisher's incarnation and next sequence in the store; `None` if it is unknown there.
type KnownPosition = Option<(Incarnation, u64)>;

struct PublisherAbsence {
    since: Instant,
    /// The position in the store at that time.
    position: KnownPosition,
}

/// Tracks how long publishers have been without a connection.
pub struct ExpiryTracker {
    /// Set if no other process writes to the store. All its publishers may then be removed, not
    /// only those that this ingestor has seen.
    stored: Option<StoredPublishers>,
    after: Duration,
    absent: BTreeMap<Publisher, PublisherAbsence>,
}

impl ExpiryTracker {
    pub fn new(after: Duration, stored: Option<StoredPublishers>) -> Self {
        Self {
            stored,
            after,
            absent: BTreeMap::new(),
        }
    }

    /// Removes the publishers that have been without a connection for long enough.
    pub async fn remove_expired(&mut self, monitor: &IngestorMonitor, store: &dyn IndexWriter) {
        let absent = self.absent_now(monitor).await;
        let Ok(absent) = self.with_positions(absent, store).await else {
            return;
        };

        for publisher in self.due(absent, Instant::now()) {
            let may_be_heard = monitor.may_be_heard_elsewhere(&publisher);
            match self.forget(&publisher, store, may_be_heard).await {
                Ok(true) => monitor.forget(publisher).await,
                Ok(false) => {}
                Err(error) => {
                    tracing::warn!(%publisher, %error, "a disconnected engine could not be \
                                                        removed from the index; retrying later");
                }
            }
        }
    }

    async fn absent_now(&self, monitor: &IngestorMonitor) -> BTreeSet<Publisher> {
        let mut absent = BTreeSet::from_iter(monitor.absent().await);
        if let Some(stored) = &self.stored {
            absent.extend(stored());
            for view in monitor.publishers().await {
                if view.connections > 0 {
                    absent.remove(&view.publisher);
                }
            }
        }

        for publisher in monitor.heard_idle_publishers().await {
            absent.remove(&publisher);
        }
        absent
    }

    /// Reads the positions of those publishers whose absence begins.
    async fn with_positions(
        &self,
        absent: BTreeSet<Publisher>,
        store: &dyn IndexWriter,
    ) -> Result<BTreeMap<Publisher, KnownPosition>, AppendError> {
        let is_new = |publisher: &&Publisher| !self.absent.contains_key(publisher);
        let new: Vec<_> = absent.iter().filter(is_new).cloned().collect();
        let mut positions: BTreeMap<_, _> = absent.into_iter().map(|name| (name, None)).collect();

        if self.stored.is_none() && !new.is_empty() {
            let cursors = cursors(new.clone(), store).await?;
            let read = cursors.into_iter().map(|cursor| cursor.map(position));
            positions.extend(new.into_iter().zip(read));
        }
        Ok(positions)
    }

    /// The publishers that have been absent for long enough. Restarts their timers.
    fn due(&mut self, absent: BTreeMap<Publisher, KnownPosition>, now: Instant) -> Vec<Publisher> {
        self.absent.retain(|known, _| absent.contains_key(known));
        for (publisher, position) in absent {
            let absence = PublisherAbsence {
                since: now,
                position,
            };
            self.absent.entry(publisher).or_insert(absence);
        }

        let mut due = Vec::new();
        for (publisher, absence) in &mut self.absent {
            if now - absence.since >= self.after {
                absence.since = now;
                due.push(publisher.clone());
            }
        }
        due
    }

    /// Returns `false` if another ingestor may still receive the publisher's messages.
    async fn forget(
        &mut self,
        publisher: &Publisher,
        store: &dyn IndexWriter,
        may_be_heard_elsewhere: impl Future<Output = bool>,
    ) -> Result<bool, AppendError> {
        if self.stored.is_none() {
            let cursors = cursors(vec![publisher.clone()], store).await?;
            let current = cursors.into_iter().next().flatten().map(position);
            let Some(absence) = self.absent.get_mut(publisher) else {
                return Ok(false);
            };

            let before = std::mem::replace(&mut absence.position, current);
            if current.is_none() {
                // The store has nothing to remove.
                return Ok(true);
            }

            // Asked only now, because reading the cursor may have outlasted a partition. An idle
            // engine's position does not show that another ingestor has taken it over meanwhile.
            if current != before || may_be_heard_elsewhere.await {
                return Ok(false);
            }
        }

        let removal = Command::EndpointRemoved {
            endpoint: publisher.endpoint.clone(),
            rank: Some(publisher.rank),
        };
        let commands = vec![removal];
        store.append(&Batch { commands }).await?;
        tracing::info!(%publisher, "disconnected for longer than ingest.forget_after: removed from the index");
        Ok(true)
    }
}

fn position(cursor: Cursor) -> (Incarnation, u64) {
    (cursor.incarnation, cursor.next)
}

#[cfg(test)]
mod tests {
    use std::future::ready;

    use indexer_store::{EmbeddedSettings, EmbeddedStore};
    use proto_model::{Endpoint, EventsCommand, Message, Rank, Timestamp};

    use super::*;

    fn named(address: &str) -> Publisher {
        Publisher {
            endpoint: Endpoint::new("c", address).unwrap(),
            rank: Rank(0),
        }
    }

    async fn publish(store: &EmbeddedStore, publisher: &Publisher, sequence: u64) -> KnownPosition {
        let message = Message {
            sequence,
            timestamp: Timestamp(1_000_000 + sequence),
            stream: None,
            changes: Vec::new(),
        };
        let command = Command::Events(EventsCommand {
            publisher: publisher.clone(),
            model: "m".to_owned(),
            spaces: Vec::new(),
            messages: vec![message],
        });
        let commands = vec![command];
        let appended = store.append(&Batch { commands }).await.unwrap();
        appended.outcomes[0].cursor.map(position)
    }

    #[tokio::test]
    async fn expiry_keeps_publisher_that_another_ingestor_advances() {
        let store = EmbeddedStore::in_memory(EmbeddedSettings::default());
        let engine = named("10.0.0.1:8000");
        let heard_here = publish(&store, &engine, 0).await;
        let mut expiry = ExpiryTracker::new(Duration::ZERO, None);
        let absent = BTreeMap::from([(engine.clone(), heard_here)]);
        assert_eq!(expiry.due(absent, Instant::now()).len(), 1);

        // Another ingestor goes on.
        publish(&store, &engine, 1).await;
        assert!(!expiry.forget(&engine, &store, ready(false)).await.unwrap());
        assert!(store.cursor(&engine).is_some());

        // Nobody goes on.
        assert!(expiry.forget(&engine, &store, ready(false)).await.unwrap());
        assert_eq!(store.cursor(&engine), None);
        assert!(
            expiry.forget(&engine, &store, ready(false)).await.unwrap(),
            "unknown"
        );
    }

    #[tokio::test]
    async fn cursor_query_returns_the_stored_cursor_without_moving_it() {
        let store = EmbeddedStore::in_memory(EmbeddedSettings::default());
        let engine = named("10.0.0.1:8000");
        let asked = || cursors(vec![engine.clone()], &store);
        assert_eq!(asked().await.unwrap(), [None]);
        publish(&store, &engine, 0).await;
        let before = store.cursor(&engine);
        assert_eq!(asked().await.unwrap(), [before]);
        assert_eq!(store.cursor(&engine), before);
    }

    #[test]
    fn expiry_is_due_only_after_uninterrupted_absence() {
        let mut expiry = ExpiryTracker::new(Duration::from_secs(10), None);
        let (a, b) = (named("a"), named("b"));
        let start = Instant::now();
        let mut due = |absent: &[&Publisher], seconds| {
            let absent = absent.iter().map(|absent| (Publisher::clone(absent), None));
            expiry.due(absent.collect(), start + Duration::from_secs(seconds))
        };

        assert_eq!(due(&[&a], 0), []);
        assert_eq!(due(&[&a], 9), []);

        // Back in time: the count begins anew.
        assert_eq!(due(&[], 9), []);
        assert_eq!(due(&[&a, &b], 12), []);
        assert_eq!(due(&[&a, &b], 22), [a.clone(), b.clone()]);

        assert_eq!(due(&[&a], 31), [], "tried again later");
        assert_eq!(due(&[&a], 32), [a]);
    }
}
