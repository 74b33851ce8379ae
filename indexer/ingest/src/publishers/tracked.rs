//! What the ingestor knows of one publisher.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use common_server::finding::FindingKind;
use proto_model::{Cursor, Incarnation, Publisher, Trust};
use tokio::task::AbortHandle;
use tokio::time::Instant;

use super::decode_steps::DecodeStepDetector;
use crate::address::TcpAddress;
use crate::decode::unclear_port;
use crate::findings::{FindingText, Findings};
use crate::order::{Sequencer, SequencerDiagnosticEvent, SequencerSettings};
use crate::receive::queue::ConnectionId;
use crate::receive::resolver::PublisherStreamDescriptor;
use crate::translate::models::ModelRules;
use crate::translate::{TranslateContext, Translator};
use crate::zmtp::MemoryReservation;

/// Tries of a replay before the missing messages are given up as lost.
const REPLAY_ATTEMPTS: u32 = 4;

/// Live messages held back while a replay runs. The newest beyond are dropped and fetched by
/// another replay.
const HELD_MESSAGES: usize = 4096;

/// One publisher at this moment.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PublisherStatusSnapshot {
    pub publisher: Publisher,
    pub model: String,
    /// Open connections that deliver its messages.
    pub connections: usize,
    /// For each connection, its remote address if a topic named the endpoint; `None` if the
    /// configuration named it.
    pub named_by: Vec<Option<IpAddr>>,
    /// Time since its last live message; `None` before the first.
    pub silent_for: Option<Duration>,
    /// The newest live sequence.
    pub heard: Option<u64>,
    /// The last sequence that a replay has brought.
    pub replayed: Option<u64>,
    /// Its position, as the store last reported it.
    pub cursor: Option<Cursor>,
    /// Whether a replay is wanted or runs, or a snapshot is on its way.
    pub replaying: bool,
    /// Whether it has a replay address.
    pub replayable: bool,
    /// Whether the ingestor connected to it as an engine of its pool.
    pub is_pooled: bool,
    pub restarts: u64,
    /// Messages given up as lost.
    pub lost: u64,
    /// Messages that could not be read, in whole or in part.
    pub unreadable: u64,
}

impl PublisherStatusSnapshot {
    /// Messages received but not yet in the store.
    #[must_use]
    pub fn lag(&self) -> u64 {
        let next = self.cursor.map_or(0, |cursor| cursor.next);
        self.heard
            .map_or(0, |heard| heard.saturating_add(1).saturating_sub(next))
    }
}

pub(crate) struct TrackedPublisher {
    pub(crate) sequencer: Sequencer,
    pub(crate) translator: Translator,
    /// Each with its [`PublisherStreamDescriptor::named_by`].
    pub(crate) connections: Vec<(ConnectionId, Option<IpAddr>)>,
    /// Its messages' reservations in their connections' shares. They are released when no message
    /// waits for a batch.
    pub(crate) shares: Vec<MemoryReservation>,
    /// Whether it waits for a batch.
    pub(crate) queued: bool,
    pub(crate) decode_steps: DecodeStepDetector,
    /// Whether the store has a lease of this ingestor that names it.
    pub(crate) is_leased: bool,
    /// Whether the lease has yet to say that its newest connection is up to date.
    pub(crate) is_joining: bool,
    /// The engine's replay socket.
    pub(crate) replay: Option<TcpAddress>,
    pub(crate) replay_task: Option<AbortHandle>,
    /// The task that probes an unresponsive replay socket.
    pub(crate) replay_watch: Option<AbortHandle>,
    /// The engine's snapshot socket, while it is connected.
    pub(crate) snapshot: Option<TcpAddress>,
    pub(crate) snapshot_task: Option<AbortHandle>,
    /// The reservations of the snapshot that is being loaded.
    pub(crate) snapshot_memory: Vec<MemoryReservation>,
    /// The task that waits for a publisher without a connection to be absent.
    pub(crate) absence_watch: Option<AbortHandle>,
    /// Its newest connection's [`PublisherStreamDescriptor::topic`].
    pub(crate) topic: Option<Arc<str>>,
    /// Its newest connection's [`PublisherStreamDescriptor::is_pooled`].
    pub(crate) is_pooled: bool,
    /// Whether another engine has the same replay address.
    pub(crate) shares_replay: bool,
    /// The connection and sequence of the newest message that was no duplicate, unless a
    /// connection has come since.
    pub(crate) last_sender: Option<(ConnectionId, u64)>,
    /// How often its connections have contradicted each other.
    pub(crate) contradictions: u32,
    /// The newest live sequence, and when it came.
    pub(crate) heard: Option<(u64, Instant)>,
    pub(crate) replayed: Option<u64>,
    /// Whether the store refused it when it was last asked.
    pub(crate) refused: bool,
    /// Whether a stopping ingestor has read its last connection to the end.
    pub(crate) is_drained: bool,
    /// When its newest connection named it. An engine that connects to the ingestor does so with its
    /// first message.
    pub(crate) connected_at: Option<Instant>,
    /// The store's incarnation if it has messages, and the earliest time at which their process is
    /// known to have run.
    running_since: Option<(Incarnation, Instant)>,
    /// Whether a replay address was given up.
    had_replay: bool,
    restarts: u64,
    lost: u64,
}

impl Drop for TrackedPublisher {
    fn drop(&mut self) {
        for task in self
            .replay_task
            .iter()
            .chain(&self.replay_watch)
            .chain(&self.snapshot_task)
            .chain(&self.absence_watch)
        {
            task.abort();
        }
    }
}

impl TrackedPublisher {
    pub(crate) fn new(
        name: Arc<Publisher>,
        model: Arc<ModelRules>,
        replay: Option<TcpAddress>,
        is_alone: bool,
    ) -> Self {
        Self {
            sequencer: Sequencer::new(SequencerSettings {
                replayable: replay.is_some(),
                attempts: REPLAY_ATTEMPTS,
                held_messages: HELD_MESSAGES,
                is_alone,
            }),
            translator: Translator::new(name, model),
            connections: Vec::new(),
            shares: Vec::new(),
            queued: false,
            decode_steps: DecodeStepDetector::default(),
            is_leased: false,
            is_joining: false,
            replay,
            replay_task: None,
            replay_watch: None,
            snapshot: None,
            snapshot_task: None,
            snapshot_memory: Vec::new(),
            absence_watch: None,
            topic: None,
            is_pooled: false,
            shares_replay: false,
            last_sender: None,
            contradictions: 0,
            heard: None,
            replayed: None,
            refused: false,
            is_drained: false,
            connected_at: None,
            running_since: None,
            had_replay: false,
            restarts: 0,
            lost: 0,
        }
    }

    /// Whether two processes publish under its name. One contradiction is a restart.
    pub(crate) fn has_shared_name(&self) -> bool {
        self.contradictions > 1
    }

    /// Must follow each outcome. `has_own_messages` says that this ingestor has just delivered
    /// messages of the store's incarnation.
    pub(crate) fn note_incarnation(&mut self, has_own_messages: bool) {
        let with_messages = self.sequencer.cursor().filter(|cursor| cursor.next > 0);
        let incarnation = with_messages.map(|cursor| cursor.incarnation);

        if self.running_since.map(|(known, _)| known) != incarnation {
            self.running_since = incarnation.map(|new| (new, Instant::now()));
        }

        // A connection reaches only the process that ran when it was opened. A replay has
        // connections of its own, and may have reached a later process. So may a relay: if it
        // disconnects between a new run's first message and the next scrape, that run's blocks are lost.
        let came_live = has_own_messages && self.replay.is_none() && !self.had_replay;
        if came_live
            && let Some(connected_at) = self.connected_at
            && let Some((_, since)) = &mut self.running_since
        {
            *since = connected_at.min(*since);
        }
    }

    /// Whether the store's messages are known to be from a process that had started by that time.
    pub(crate) fn had_started_at(&self, time: Instant) -> bool {
        self.running_since.is_some_and(|(_, since)| since <= time)
    }

    /// Stops using the replay socket.
    pub(crate) fn lose_replay(&mut self) {
        self.had_replay |= self.replay.take().is_some();
        let tasks = [self.replay_task.take(), self.replay_watch.take()];
        for task in tasks.into_iter().flatten() {
            task.abort();
        }
        self.sequencer.lose_replay(!self.connections.is_empty());
    }

    /// Counts and reports what the sequencer noticed.
    pub(crate) fn report_notes(&mut self, publisher: &Publisher, context: &TranslateContext) {
        for note in self.sequencer.take_notes() {
            self.note(note, publisher, context);
        }
    }

    fn note(
        &mut self,
        note: SequencerDiagnosticEvent,
        publisher: &Publisher,
        context: &TranslateContext,
    ) {
        let metrics = &context.metrics;
        let findings = &context.findings;
        let subject = || publisher.to_string();

        match note {
            SequencerDiagnosticEvent::LiveDuplicate => metrics.messages.add("duplicate", 1),
            SequencerDiagnosticEvent::HeldDropped => metrics.messages.add("held_dropped", 1),
            SequencerDiagnosticEvent::GapFound(count) => metrics.gaps.add("found", count.max(1)),
            SequencerDiagnosticEvent::GapGivenUp(count) => {
                metrics.gaps.add("lost", count.max(1));
                self.lost = self.lost.saturating_add(count);
                // A shared name causes gaps, and has a finding of its own.
                if !self.has_shared_name() {
                    findings.add(FindingKind::Lost, &subject(), || self.describe_loss(count));
                }
            }
            SequencerDiagnosticEvent::JoinedLate(count) => {
                metrics.gaps.add("before_start", count);
                tracing::info!(%publisher, earlier_messages = count, "joined a running engine");
            }
            SequencerDiagnosticEvent::Revalidated => clear_findings_of_loss(&subject(), findings),
            SequencerDiagnosticEvent::SnapshotLoaded => {
                metrics.snapshots.add("loaded", 1);
                tracing::info!(%publisher, "loaded the engine's snapshot");
                let cursor = self.sequencer.cursor();
                if cursor.is_some_and(|cursor| cursor.trust == Trust::Exact) {
                    clear_findings_of_loss(&subject(), findings);
                }
            }
            SequencerDiagnosticEvent::Restarted => {
                self.restarts += 1;
                metrics.restarts.add("state", 1);
                clear_findings_of_past_engine(&subject(), context);
                findings.clear(FindingKind::ClockWentBack, &subject());
            }
            SequencerDiagnosticEvent::ResetNeeded => {
                self.restarts += 1;
                metrics.restarts.add("ingestor", 1);
                clear_findings_of_past_engine(&subject(), context);
            }
            // The messages of two processes under one name look like that too.
            SequencerDiagnosticEvent::ClockWentBack if self.has_shared_name() => {}
            SequencerDiagnosticEvent::ClockWentBack => {
                findings.add(FindingKind::ClockWentBack, &subject(), describe_clock);
            }
            SequencerDiagnosticEvent::MarkedSuspect => metrics.gaps.add("doubted", 1),
            SequencerDiagnosticEvent::EndMark => metrics.messages.add("rejected", 1),
            SequencerDiagnosticEvent::ReplayGivenUp
            | SequencerDiagnosticEvent::ReplayUnanswered => {
                metrics.replays.add("given_up", 1);
                findings.add(FindingKind::NoReplay, &subject(), || {
                    self.describe_missing_replay()
                });
            }
            SequencerDiagnosticEvent::Refused => {
                self.refused = true;
                metrics.messages.add("refused", 1);
                findings.add(FindingKind::Refused, &subject(), describe_refusal);
            }
        }
    }

    fn describe_loss(&self, count: u64) -> FindingText {
        let fix = match self.replay {
            Some(_) if self.sequencer.does_replay_answer() => {
                "the engine's replay buffer is probably too short for them: raise its buffer_steps"
            }
            Some(_) => "the replay failed: check that KVAtlas can reach the engine's replay port",
            None if self.had_replay => "check that the engine's replay port is open and its own",
            None if self.is_pooled => "start the engine with a replay_endpoint",
            None => {
                "start the engine with replay_endpoint tcp://*:5558 and KVAtlas with \
                 --replay-port 5558, or replay=tcp://IP:5558 in --connect"
            }
        };
        FindingText {
            seen: format!("{count} messages missing"),
            expected: "consecutive messages".to_owned(),
            fix: fix.to_owned(),
        }
    }

    fn describe_missing_replay(&self) -> FindingText {
        let address = self.replay.as_ref().map(ToString::to_string);
        FindingText {
            seen: format!("no replay from {}", address.unwrap_or_default()),
            expected: "a response from the engine's replay socket".to_owned(),
            fix: "check that the engine listens for replays on this port, and that no firewall \
                     or network policy blocks it"
                .to_owned(),
        }
    }

    pub(crate) fn view(&self, publisher: &Publisher) -> PublisherStatusSnapshot {
        PublisherStatusSnapshot {
            publisher: publisher.clone(),
            model: self.translator.model().name.to_string(),
            connections: self.connections.len(),
            named_by: self.connections.iter().map(|(_, remote)| *remote).collect(),
            silent_for: self.heard.map(|(_, received_at)| received_at.elapsed()),
            heard: self.heard.map(|(sequence, _)| sequence),
            replayed: self.replayed,
            cursor: self.sequencer.cursor(),
            replaying: self.sequencer.recovering() || self.sequencer.is_fetching_snapshot(),
            replayable: self.replay.is_some(),
            is_pooled: self.is_pooled,
            restarts: self.restarts,
            lost: self.lost,
            unreadable: self.translator.unreadable(),
        }
    }
}

fn describe_clock() -> FindingText {
    FindingText {
        seen: "messages in order that are older than those before them".to_owned(),
        expected: "an engine clock that goes forward".to_owned(),
        fix: "the engine's clock was probably set back: let NTP adjust it gradually instead of in steps"
            .to_owned(),
    }
}

fn describe_refusal() -> FindingText {
    FindingText {
        seen: "the store rejected the publisher's messages".to_owned(),
        expected: "fewer publishers than the store's limit".to_owned(),
        fix: "the store probably has too many publishers: remove endpoints that are gone with \
                 `kvatlas forget CLUSTER/ADDRESS --http URL`, with this process's URL. If the engine has \
              served about 1,000 adapters, let the store switch to its newest format"
            .to_owned(),
    }
}

/// Reports an IPv6 address whose last group may be meant as a port.
pub(crate) fn check_port(
    publisher: &Publisher,
    stream: &PublisherStreamDescriptor,
    findings: &Findings,
) {
    let address = publisher.endpoint.address();
    let port = stream
        .named_by
        .and_then(|remote| unclear_port(address, remote));
    let Some(port) = port else { return };

    let describe = || FindingText {
        seen: format!("an IPv6 address without a port: {address}, where {port} may be the port"),
        expected: "[ip]:port, if requests go to a port".to_owned(),
        fix: "if its last group is the port, set the engine's topic to kv@[IP]:PORT@MODEL"
            .to_owned(),
    };
    findings.add(FindingKind::UnknownSource, &publisher.to_string(), describe);
}

fn clear_findings_of_loss(subject: &str, findings: &Findings) {
    for kind in [
        FindingKind::Lost,
        FindingKind::Unreadable,
        FindingKind::ClockWentBack,
    ] {
        findings.clear(kind, subject);
    }
}

/// The new engine may have other settings. Findings that still apply return with its next event.
/// `OtherHashes` lowers the trust, so only a matching block clears it.
fn clear_findings_of_past_engine(subject: &str, context: &TranslateContext) {
    for kind in [
        FindingKind::Unreadable,
        FindingKind::Lost,
        FindingKind::BlockSize,
        FindingKind::HashMismatch,
        FindingKind::HashesDiffer,
        FindingKind::EngineTooOld,
    ] {
        context.findings.clear(kind, subject);
    }
}
