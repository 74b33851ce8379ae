//! What follows for publishers when connections come and go, and when engines are replaced.

use std::net::IpAddr;
use std::sync::Arc;

use proto_model::{Endpoint, Publisher};

use super::Publishers;
use super::tracked::check_port;
use crate::findings::FindingKind;
use crate::receive::queue::ConnectionId;
use crate::receive::resolver::Stream;

impl Publishers {
    /// A connection came up. It has a `stream` if its publisher is known in advance.
    pub(crate) fn opened(&mut self, connection: ConnectionId, stream: Option<&Stream>) {
        self.connections.entry(connection).or_default();
        if let Some(stream) = stream
            && let Err(full) = self.admit(connection, stream)
        {
            self.refuse(stream, &full);
        }
    }

    /// The remote address of each connection that has not named a publisher yet.
    pub(crate) fn silent_hosts(&self) -> Vec<IpAddr> {
        self.connections
            .iter()
            .filter(|(_, publishers)| publishers.is_empty())
            .map(|(connection, _)| connection.remote)
            .collect()
    }

    /// The connection delivers this publisher too.
    pub(super) fn attach(
        &mut self,
        publisher: &Arc<Publisher>,
        connection: ConnectionId,
        stream: &Stream,
    ) {
        let delivered = self.connections.entry(connection).or_default();
        delivered.push(Arc::clone(publisher));
        self.disconnected.remove(publisher);

        check_port(publisher, stream, &self.context.findings);
        let shares_replay = self.claim_replay(publisher, stream);

        self.update(publisher, |known, _| {
            known.connections.push((connection, stream.named_by));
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
            known.sequencer.connected();
        });
    }

    pub(crate) fn closed(&mut self, connection: ConnectionId) {
        for publisher in self.connections.remove(&connection).unwrap_or_default() {
            let Some(known) = self.known.get_mut(&publisher) else {
                continue;
            };
            known.connections.retain(|(other, _)| *other != connection);
            known.contradictions = 0;

            let findings = &self.context.findings;
            let subject = publisher.to_string();
            findings.clear(FindingKind::SharedName, &subject);
            if known.connections.is_empty() {
                findings.clear(FindingKind::UnknownSource, &subject);
                findings.clear(FindingKind::SharedSocket, &subject);
                self.disconnect(publisher);
            }
        }
    }

    /// The publisher has lost its last connection.
    fn disconnect(&mut self, publisher: Arc<Publisher>) {
        let replayer = self.replayer.clone();
        let is_alone = self.settings.is_alone;

        self.update(&publisher, |known, _| {
            if let Some(watch) = known.replay_watch.take() {
                watch.abort();
            }
            if replayer.is_stopping() {
                return;
            }

            match known.replay.clone() {
                Some(address) => {
                    let watch = replayer.await_absence(&publisher, address, is_alone);
                    known.absence_watch = Some(watch);
                }
                None if is_alone => known.sequencer.absent(),
                None => {}
            }

            // The sockets that a pooled engine named hold for one connection only.
            if known.is_pooled {
                known.lose_replay();
            }
        });

        self.disconnected.insert(publisher);
    }

    /// Checks every publisher's cursor, because the store may have lost batches.
    pub(crate) fn verify(&mut self) {
        for publisher in self.known.keys().cloned().collect::<Vec<_>>() {
            self.update(&publisher, |known, _| {
                known.sequencer.verify(!known.connections.is_empty());
            });
        }
    }

    /// Ends the blocks of an endpoint whose process was replaced. A connection that is open is one
    /// to the new process, whose replay or messages show the restart without losing its blocks.
    pub(crate) fn replaced(&mut self, endpoint: &Endpoint) {
        let ranks = self.known.keys().filter(|name| name.endpoint == *endpoint);
        for publisher in ranks.cloned().collect::<Vec<_>>() {
            self.update(&publisher, |known, _| {
                let shows_restart = known.replay.is_some() || known.last_sender.is_some();
                if known.connections.is_empty() || !shows_restart {
                    known.sequencer.replaced();
                }
            });
        }
    }
}
