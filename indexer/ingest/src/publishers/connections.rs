//! Tracks which connections deliver each publisher, and marks a publisher whose last connection has ended.

use std::net::IpAddr;
use std::sync::Arc;

use common_server::finding::FindingKind;
use proto_model::{Endpoint, Publisher};
use tokio::time::Instant;

use super::Publishers;
use super::tracked::check_port;
use crate::receive::queue::ConnectionId;
use crate::receive::resolver::PublisherStreamDescriptor;

#[derive(Debug, Default)]
pub(super) struct OpenConnection {
    /// The publishers that it has delivered.
    pub(super) publishers: Vec<Arc<Publisher>>,
    pub(super) opened_at: Option<Instant>,
    /// Its newest sign of life.
    pub(super) alive_at: Option<Instant>,
}

impl Publishers {
    /// A connection came up at `time`. It has a `stream` if its publisher is known in advance.
    pub(crate) fn opened(
        &mut self,
        connection: ConnectionId,
        stream: Option<&PublisherStreamDescriptor>,
        time: Instant,
    ) {
        let open = self.connections.entry(connection).or_default();
        open.opened_at = Some(time);
        open.alive_at = Some(time);

        if let Some(stream) = stream
            && let Err(full) = self.admit(connection, stream)
        {
            self.refuse(stream, &full);
        }
    }

    /// The connection has delivered all that its engine had sent at `time`.
    pub(crate) fn alive(&mut self, connection: ConnectionId, time: Instant) {
        let Some(open) = self.connections.get_mut(&connection) else {
            return;
        };

        open.alive_at = Some(time);
        for publisher in &open.publishers {
            if let Some(known) = self.known.get_mut(publisher) {
                known.sequencer.alive(time);
                // Nothing else ends an idle publisher's wait for its next snapshot.
                known.start_snapshot_task(publisher, &self.replayer);
            }
        }
    }

    /// Whether the latest replay of each of the connection's publishers was complete.
    pub(crate) fn does_replay_work(&self, connection: ConnectionId) -> bool {
        let Some(open) = self.connections.get(&connection) else {
            return false;
        };

        open.publishers
            .iter()
            .filter_map(|publisher| self.known.get(publisher))
            .all(|known| known.sequencer.was_replay_complete())
    }

    /// The remote address of each connection that has not named a publisher yet.
    pub(crate) fn silent_hosts(&self) -> Vec<IpAddr> {
        self.connections
            .iter()
            .filter(|(_, open)| open.publishers.is_empty())
            .map(|(connection, _)| connection.remote)
            .collect()
    }

    /// The connection delivers this publisher too.
    pub(super) fn attach(
        &mut self,
        publisher: &Arc<Publisher>,
        connection: ConnectionId,
        stream: &PublisherStreamDescriptor,
    ) {
        let open = self.connections.entry(connection).or_default();
        open.publishers.push(Arc::clone(publisher));
        let alive_at = open.alive_at;
        self.disconnected.remove(publisher);
        let heard_idle_at = self.identify_connection(connection, publisher);

        check_port(publisher, stream, &self.context.findings);
        let shares_replay = self.claim_replay(publisher, stream);

        self.update(publisher, |known, _| {
            known.connections.push((connection, stream.named_by));
            known.connected_at = Some(Instant::now());
            if let Some(watch) = known.absence_watch.take() {
                watch.abort();
            }

            if stream.replay.is_some() && stream.replay != known.replay {
                known.replay.clone_from(&stream.replay);
                known.sequencer.gain_replay();
                if let Some(watch) = known.replay_watch.take() {
                    watch.abort();
                }
            }

            known.topic.clone_from(&stream.topic);
            known.is_pooled = stream.is_pooled;
            known.shares_replay = shares_replay;
            if known.connections.len() <= 1 {
                known.last_sender = None;
            }

            known.is_joining = true;
            known.set_snapshot_socket(stream.snapshot.clone());
            known.sequencer.connected();
            known.sequencer.inherit_confirmation(heard_idle_at);
            if let Some(alive_at) = alive_at {
                known.sequencer.alive(alive_at);
            }
        });
    }

    pub(crate) fn closed(&mut self, connection: ConnectionId, is_drained: bool) {
        self.has_drained |= is_drained;

        // A stopping ingestor's last lease tells its successor which engines it heard to the end.
        let is_silent = self
            .connections
            .get(&connection)
            .is_some_and(|open| open.publishers.is_empty());
        if is_silent && is_drained {
            return;
        }
        self.drop_idle_matches(|_, connections| connections.contains(&connection));

        let closed = self.connections.remove(&connection).unwrap_or_default();
        for publisher in closed.publishers {
            let Some(known) = self.known.get_mut(&publisher) else {
                continue;
            };
            known.connections.retain(|(other, _)| *other != connection);
            known.contradictions = 0;
            known.is_drained = is_drained;

            let findings = &self.context.findings;
            let subject = publisher.to_string();
            findings.clear(FindingKind::SharedName, &subject);
            if known.connections.is_empty() {
                findings.clear(FindingKind::UnknownSource, &subject);
                findings.clear(FindingKind::SharedSocket, &subject);
                findings.clear(FindingKind::NoSnapshot, &subject);
                self.disconnect(publisher);
            }
        }
    }

    /// The publisher has lost its last connection.
    fn disconnect(&mut self, publisher: Arc<Publisher>) {
        let replayer = self.replayer.clone();

        let is_lost = self.update(&publisher, |known, _| {
            known.set_snapshot_socket(None);
            if let Some(watch) = known.replay_watch.take() {
                watch.abort();
            }
            if replayer.is_stopping() {
                return false;
            }
            let Some(address) = known.replay.clone() else {
                return true;
            };

            let watch = replayer.await_absence(&publisher, address);
            known.absence_watch = Some(watch);

            // The sockets that a pooled engine named hold for one connection only.
            if known.is_pooled {
                known.lose_replay();
            }
            false
        });

        // Without a replay, whatever the engine sends from now on is lost to this ingestor.
        if is_lost == Some(true) {
            self.found_absent(&publisher);
        }
        self.disconnected.insert(publisher);
    }

    /// The publisher's engine has ended, or cannot be heard again without a loss.
    pub(super) fn found_absent(&mut self, publisher: &Arc<Publisher>) {
        self.wants_renewal = true;

        self.update(publisher, |known, _| {
            if known.connections.is_empty() {
                known.sequencer.gone();
            }
        });
    }

    /// Ends the blocks of a publisher whose messages and replay were another one's.
    pub(crate) fn misnamed(&mut self, publisher: Publisher) {
        self.update(&Arc::new(publisher), |known, _| {
            known.lose_replay();
            known.sequencer.replaced();
        });
    }

    /// Ends the blocks of an endpoint whose process was replaced.
    ///
    /// The news may come late, so an incarnation stays unless its process is known to have started
    /// by `earlier_run_seen_at`. So does a publisher with an open connection whose replay or messages
    /// show a restart by themselves.
    pub(crate) fn replaced(&mut self, endpoint: &Endpoint, earlier_run_seen_at: Option<Instant>) {
        let ranks = self.known.keys().filter(|name| name.endpoint == *endpoint);
        for publisher in ranks.cloned().collect::<Vec<_>>() {
            self.update(&publisher, |known, _| {
                let shows_restart = !known.connections.is_empty()
                    && (known.replay.is_some() || known.last_sender.is_some());
                let is_outdated = earlier_run_seen_at.is_none_or(|time| known.had_started_at(time));
                if is_outdated && !shows_restart {
                    known.sequencer.replaced();
                }
            });
        }
    }
}
