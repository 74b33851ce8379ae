//! The known publishers, the connections that deliver them, and those with something to append.

mod clashes;
mod connections;
mod cursor_checks;
mod decode_steps;
mod idle;
mod lease;
mod pacer;
mod snapshots;
mod tracked;

use std::collections::{BTreeSet, HashMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use common_server::finding::FindingKind;
use connections::OpenConnection;
pub(crate) use cursor_checks::PendingCursorCheck;
use decode_steps::DECODE_BATCH_INTERVAL;
pub(crate) use idle::IdleCursorCheckResult;
use idle::IdleEngines;
use pacer::{BUSY_BATCH_INTERVAL, Pacer};
use proto_model::{Batch, IngestorId, Outcome, Publisher};
use tokio::time::Instant;
pub use tracked::PublisherStatusSnapshot;
use tracked::TrackedPublisher;

use crate::address::TcpAddress;
use crate::append::BatchLimits;
use crate::findings::FindingText;
use crate::lease::LeaseKeeper;
use crate::order::{ReplayEnd, Work};
use crate::random::HashState;
use crate::receive::queue::{ConnectionId, MessageBurst, PublisherMessages, share_bytes};
use crate::receive::resolver::PublisherStreamDescriptor;
use crate::replay::{ReplayUpdate, ReplayUpdateEnvelope, Replayer};
use crate::settings::{IngestSettings, ModelSettings};
use crate::translate::models::{Models, hash_rules};
use crate::translate::{HashSettingsProbe, TranslateContext, Translator};
use crate::zmtp::MemoryReservation;

/// The subject of findings about the table of publishers itself.
const INGESTOR: &str = "ingestor";

/// Estimated bytes of messages held back while replays run, for all publishers together.
const HELD_BYTES: usize = 64 << 20;

/// Estimated bytes of one publisher in a batch. Others wait while the store applies them.
const COMMAND_BYTES: usize = 256 << 10;

/// Short replays wait for their end only while fewer bytes are pending. The driver must go on reading
/// the replays, so this is well below its limit.
const HELD_REPLAY_BYTES: usize = 8 << 20;

/// Publishers without a connection that are examined when one must be evicted.
const EVICTION_CANDIDATES: usize = 16;

/// All publishers of an ingestor. Only the driver has them.
pub(crate) struct Publishers {
    settings: Arc<IngestSettings>,
    context: TranslateContext,
    models: Models,
    replayer: Replayer,
    known: HashMap<Arc<Publisher>, TrackedPublisher, HashState>,
    connections: HashMap<ConnectionId, OpenConnection>,
    /// The publisher that last named each replay address.
    replays: HashMap<TcpAddress, Arc<Publisher>>,
    /// Publishers without a connection.
    disconnected: BTreeSet<Arc<Publisher>>,
    idle: IdleEngines,
    /// Publishers with something to append, first in, first out.
    ready: VecDeque<Arc<Publisher>>,
    /// When the first of them has waited long enough for a batch.
    due: Option<Instant>,
    last_batch_at: Instant,
    pacer: Pacer,
    lease: LeaseKeeper,
    wants_renewal: bool,
    /// Whether the ingestor is stopping, and has read a connection to its end.
    has_drained: bool,
    /// Publishers whose next command waits for a renewal of the lease.
    waiting: Vec<Arc<Publisher>>,
    /// Whether a publisher has joined `waiting` since the last renewal. It may be back in `ready`.
    is_renewal_awaited: bool,
    pending_bytes: usize,
    held_bytes: usize,
}

/// A limit that one more publisher would exceed.
struct ExceededPublisherLimit {
    /// The subject of the finding.
    subject: String,
    limit: usize,
    /// The words after "publishers" in the finding, which say what the limit applies to.
    whose: &'static str,
}

impl Publishers {
    pub(crate) fn new(
        id: IngestorId,
        settings: Arc<IngestSettings>,
        context: TranslateContext,
        replayer: Replayer,
    ) -> Self {
        Self {
            models: Models::new(&settings.models),
            lease: LeaseKeeper::new(id, settings.is_alone),
            pacer: Pacer::new(share_bytes(&settings), Instant::now()),
            wants_renewal: true,
            has_drained: false,
            waiting: Vec::new(),
            is_renewal_awaited: false,
            settings,
            context,
            replayer,
            known: HashMap::default(),
            connections: HashMap::new(),
            replays: HashMap::new(),
            disconnected: BTreeSet::new(),
            idle: IdleEngines::default(),
            ready: VecDeque::new(),
            due: None,
            last_batch_at: Instant::now(),
            pending_bytes: 0,
            held_bytes: 0,
        }
    }

    /// Estimated bytes of messages that wait to be appended.
    pub(crate) fn pending_bytes(&self) -> usize {
        self.pending_bytes
    }

    pub(crate) fn has_ready(&self) -> bool {
        !self.ready.is_empty()
    }

    /// When the next batch is to be built at the latest.
    pub(crate) fn due(&self) -> Option<Instant> {
        self.due
    }

    /// In order of their names.
    pub(crate) fn views(&self) -> Vec<PublisherStatusSnapshot> {
        // Thousands are sorted every second, and these keys compare much faster than the names.
        let mut sorted: Vec<_> = self.known.iter().collect();
        sorted.sort_by_cached_key(|&(name, _)| {
            (name.endpoint.cluster(), name.endpoint.address(), name.rank)
        });

        sorted
            .into_iter()
            .map(|(name, known)| known.view(name))
            .collect()
    }

    pub(crate) fn live(&mut self, mut burst: MessageBurst) {
        let mut left: usize = burst.runs.iter().map(|run| run.messages.len()).sum();
        for run in burst.runs {
            // A publisher that must wait holds only its own part of a relay's share.
            let share = burst.share.split_off(run.messages.len(), left);
            left -= run.messages.len();
            self.live_run(burst.connection, run, share);
        }
        drop(burst.permit);
    }

    fn live_run(
        &mut self,
        connection: ConnectionId,
        run: PublisherMessages,
        share: MemoryReservation,
    ) {
        let publisher = match self.admit(connection, &run.stream) {
            Ok(publisher) => publisher,
            Err(full) => {
                for _ in &run.messages {
                    self.refuse(&run.stream, &full);
                }
                return;
            }
        };

        // A batch costs an embedded store little.
        let may_wait = !self.settings.is_alone && !self.settings.batch_delay.is_zero();
        let has_capacity = self.held_bytes < HELD_BYTES;
        let now = Instant::now();

        self.pacer.reserve(share.bytes());
        if may_wait && let Some(known) = self.known.get(&publisher) {
            let previous_at = known.heard.map(|(_, heard_at)| heard_at);
            self.pacer.note_sender(previous_at, now);
        }

        self.update(&publisher, |known, context| {
            let alone = known.connections.len() <= 1;
            known.shares.push(share);

            for received in run.messages {
                let sequence = received.sequence;
                known.heard = Some((sequence, now));

                let pending = known.translator.translate(received, context);
                if may_wait {
                    known.decode_steps.note(&pending, now);
                }

                known.sequencer.live(pending, alone, has_capacity);
                clashes::check_shared_name(
                    known,
                    &publisher,
                    connection,
                    sequence,
                    &context.findings,
                );
                known.report_notes(&publisher, context);
            }
        });
    }

    pub(crate) fn replayed(&mut self, replayed: ReplayUpdateEnvelope) {
        let run = replayed.run;
        let publisher = &replayed.publisher;
        if matches!(replayed.update, ReplayUpdate::Absent) {
            return self.found_absent(publisher);
        }

        self.update(publisher, |known, context| match replayed.update {
            ReplayUpdate::Message(received, topic) => {
                if !clashes::check_replayed(known, publisher, topic.as_deref(), &context.findings) {
                    return;
                }

                context.metrics.replay_messages.inc();
                known.replayed = Some(received.sequence);
                let pending = known.translator.translate(*received, context);
                known.sequencer.replayed(run, pending);
            }
            ReplayUpdate::Ended(end) => {
                context.metrics.replays.add(end.label(), 1);
                if end == ReplayEnd::Complete {
                    let subject = publisher.to_string();
                    context.findings.clear(FindingKind::NoReplay, &subject);
                }

                known.sequencer.replay_ended(run, end);
                if end == ReplayEnd::Complete {
                    let model = &known.translator.model().name;
                    known.sequencer.confirm_empty(model, known.is_pooled);
                }
            }
            ReplayUpdate::Snapshot(fetched) => {
                known.snapshot_fetched(publisher, run, *fetched, context);
            }
            ReplayUpdate::Absent => {}
            ReplayUpdate::Paused => known.sequencer.paused(run),
            ReplayUpdate::Answers => {
                known.replay_watch = None;
                known.sequencer.replay_answers();
            }
        });
    }

    /// Takes work from the `ready` publishers in order, up to the limits. A batch has at most one
    /// command per publisher, so that every outcome is about the newest position.
    pub(crate) fn take_batch(
        &mut self,
        limits: BatchLimits,
        will_renew: bool,
    ) -> (Batch, Vec<PublisherWork>) {
        self.due = None;
        self.last_batch_at = Instant::now();
        self.pacer.note_batch();
        let mut left = limits;
        let mut batch = Batch::default();
        let mut works = Vec::new();

        while left.messages > 0 && left.bytes > 0 {
            let Some(publisher) = self.ready.pop_front() else {
                break;
            };
            if !will_renew && self.needs_renewal(&publisher) {
                self.waiting.push(publisher);
                self.is_renewal_awaited = true;
                self.want_renewal();
                continue;
            }

            // The work cannot tell its size, because its changes move into the command.
            let pending_before = self.pending_bytes;
            let taken = self.update(&publisher, |known, _| {
                known.queued = false;
                let name = Publisher::clone(&publisher);
                let model = &known.translator.model().name;
                let bytes = left.bytes.min(COMMAND_BYTES);
                known
                    .sequencer
                    .take_command(name, model, left.messages, bytes)
            });
            let Some((command, work)) = taken.flatten() else {
                continue;
            };

            // A command without messages counts as one message of one byte.
            let messages = work.messages();
            let bytes = pending_before.saturating_sub(self.pending_bytes);
            left.messages = left.messages.saturating_sub(messages.len().max(1));
            left.bytes = left.bytes.saturating_sub(bytes.max(1));

            batch.commands.push(command);
            works.push((publisher, work));
        }

        (batch, works)
    }

    /// The work was appended, with this outcome.
    pub(crate) fn done(&mut self, (publisher, work): PublisherWork, outcome: &Outcome) {
        let messages = &self.context.metrics.messages;
        messages.add("applied", u64::from(outcome.applied));
        messages.add("duplicate", u64::from(outcome.duplicates));
        messages.add("stale", u64::from(outcome.stale));

        self.update(&publisher, |known, context| {
            if outcome.applied > 0 && std::mem::take(&mut known.refused) {
                let subject = publisher.to_string();
                context.findings.clear(FindingKind::Refused, &subject);
            }
            let has_own_messages = work.explains(outcome);
            known.sequencer.done(work, outcome);
            known.note_incarnation(has_own_messages);
        });
    }

    /// The work was not appended.
    pub(crate) fn put_back(&mut self, (publisher, work): PublisherWork) {
        self.update(&publisher, |known, _| known.sequencer.put_back(work));
    }

    /// Returns the stream's publisher, adding it and attaching it to the connection if necessary.
    fn admit(
        &mut self,
        connection: ConnectionId,
        stream: &PublisherStreamDescriptor,
    ) -> Result<Arc<Publisher>, ExceededPublisherLimit> {
        let known = self.known.get_key_value(&stream.publisher);
        let has_same_model = known.is_some_and(|(_, known)| {
            let name = &*known.translator.model().name;
            *name == *stream.model || *self.models.resolve(&stream.model).name == *name
        });
        let is_attached = known.is_some_and(|(_, known)| {
            known
                .connections
                .iter()
                .any(|(other, _)| *other == connection)
        });
        let known = known.map(|(name, _)| Arc::clone(name));

        if !is_attached {
            self.check_connection_limit(connection)?;
        }

        let publisher = match known {
            Some(known) if has_same_model => known,
            Some(known) => {
                self.change_model(&known, &stream.model);
                known
            }
            None => self.add(stream).ok_or_else(|| ExceededPublisherLimit {
                subject: INGESTOR.to_owned(),
                limit: self.settings.publishers,
                whose: "",
            })?,
        };

        if !is_attached {
            self.attach(&publisher, connection, stream);
        }
        Ok(publisher)
    }

    /// Fails if the connection may not deliver one more publisher.
    fn check_connection_limit(
        &self,
        connection: ConnectionId,
    ) -> Result<(), ExceededPublisherLimit> {
        let limit = self.settings.publishers_per_connection();
        let open = self.connections.get(&connection);
        if open.is_some_and(|open| open.publishers.len() >= limit) {
            return Err(ExceededPublisherLimit {
                subject: connection.remote.to_string(),
                limit,
                whose: " of one connection",
            });
        }
        Ok(())
    }

    pub(crate) fn set_models(&mut self, models: &[ModelSettings]) {
        self.models = Models::new(models);
        self.context.probe = Arc::new(HashSettingsProbe::new(hash_rules(models)));

        for known in self.known.values_mut() {
            let model = self.models.resolve(&known.translator.model().name);
            known.translator.set_model(model, &self.context);
        }
    }

    fn change_model(&mut self, publisher: &Arc<Publisher>, model: &str) {
        let model = self.models.resolve(model);
        if let Some(known) = self.known.get_mut(publisher) {
            let from = &known.translator.model().name;
            tracing::warn!(%publisher, %from, to = %model.name, "model changed");
            let translator = Translator::new(Arc::clone(publisher), model);
            known.translator = translator.replacing(&known.translator);
        }
    }

    /// Adds the stream's publisher. `None` if the table is full and no publisher can be evicted.
    fn add(&mut self, stream: &PublisherStreamDescriptor) -> Option<Arc<Publisher>> {
        if self.known.len() >= self.settings.publishers {
            let evicted = self
                .disconnected
                .iter()
                .take(EVICTION_CANDIDATES)
                .find(|name| self.is_idle(name))
                .map(Arc::clone)?;
            self.remove(&evicted);
            self.lease.evicted(&evicted, Instant::now());
        }

        let publisher = Arc::new(stream.publisher.clone());
        let model = self.models.resolve(&stream.model);
        let replay = stream.replay.clone();
        let is_alone = self.settings.is_alone;
        let known = TrackedPublisher::new(Arc::clone(&publisher), model, replay, is_alone);
        self.known.insert(Arc::clone(&publisher), known);

        self.context.metrics.publishers.inc();
        self.context.findings.clear(FindingKind::Refused, INGESTOR);
        Some(publisher)
    }

    /// Forgets a publisher that was removed from the store, unless a connection delivers it.
    pub(crate) fn forget(&mut self, publisher: &Publisher) {
        self.drop_idle_matches(|idle, _| idle == publisher);
        self.forget_if_disconnected(publisher);
        if !self.known.contains_key(publisher) {
            self.lease.forget(publisher);
        }
    }

    /// Its findings go too.
    fn forget_if_disconnected(&mut self, publisher: &Publisher) {
        if self.disconnected.contains(publisher) && self.is_idle(publisher) {
            self.remove(publisher);
        }
    }

    fn is_idle(&self, publisher: &Publisher) -> bool {
        self.known
            .get(publisher)
            .is_some_and(|known| known.sequencer.idle())
    }

    fn remove(&mut self, publisher: &Publisher) {
        self.disconnected.remove(publisher);
        self.known.remove(publisher);
        self.replays.retain(|_, owner| **owner != *publisher);
        self.context.metrics.publishers.dec();
        self.context.forget(publisher);
    }

    /// Reports a full table once for all publishers, because senders choose their names.
    fn refuse(&self, stream: &PublisherStreamDescriptor, full: &ExceededPublisherLimit) {
        let ExceededPublisherLimit { limit, whose, .. } = full;
        self.context.metrics.messages.add("refused", 1);

        let describe = || FindingText {
            seen: format!(
                "no room for {}; {limit} publishers{whose} are known",
                stream.publisher
            ),
            expected: format!("at most {limit} publishers{whose}"),
            fix: "raise ingest.publishers, or restrict access to the port".to_owned(),
        };
        let findings = &self.context.findings;
        findings.add(FindingKind::Refused, &full.subject, describe);
    }

    /// Changes a publisher. Then updates the byte totals, reports the sequencer's notes, starts a
    /// replay if one is needed, and queues the publisher for a batch.
    fn update<R>(
        &mut self,
        publisher: &Arc<Publisher>,
        change: impl FnOnce(&mut TrackedPublisher, &TranslateContext) -> R,
    ) -> Option<R> {
        let known = self.known.get_mut(publisher)?;
        let metrics = &self.context.metrics;

        let ready_before = known.sequencer.ready_bytes();
        let held_before = known.sequencer.held_bytes();
        let was_recovering = known.sequencer.recovering();
        let is_established = self.lease.is_established();
        known.sequencer.set_lease_established(is_established);
        let result = change(known, &self.context);
        self.wants_renewal |= known.has_update_for_lease();

        let ready = known.sequencer.ready_bytes();
        let held = known.sequencer.held_bytes();
        if ready == 0 {
            let released = known.shares.drain(..).map(|share| share.bytes());
            self.pacer.release(released.sum());
        }
        self.pending_bytes = (self.pending_bytes + ready).saturating_sub(ready_before);
        self.held_bytes = (self.held_bytes + held).saturating_sub(held_before);

        let gauge = |bytes| i64::try_from(bytes).unwrap_or(i64::MAX);
        metrics.pending_bytes.set(gauge(self.pending_bytes));
        metrics.held_bytes.set(gauge(self.held_bytes));
        let is_recovering = known.sequencer.recovering();
        if is_recovering && !was_recovering {
            metrics.replaying.inc();
        } else if was_recovering && !is_recovering {
            metrics.replaying.dec();
        }

        known.report_notes(publisher, &self.context);
        start_replay_tasks(known, publisher, &self.replayer);
        known.start_snapshot_task(publisher, &self.replayer);

        let is_held_back = self.pending_bytes < HELD_REPLAY_BYTES && known.awaits_end_of_replay();
        if known.sequencer.has_work() && !is_held_back {
            let interval = match known.sequencer.next_live_sequence() {
                Some(next) if known.decode_steps.may_wait_from(next) => DECODE_BATCH_INTERVAL,
                Some(_) if self.pacer.applies() => BUSY_BATCH_INTERVAL,
                _ => Duration::ZERO,
            };
            let was_queued = std::mem::replace(&mut known.queued, true);
            self.queue_for_batch(publisher, was_queued, interval);
        }
        Some(result)
    }

    /// The publisher's work may wait until `interval` after the last batch. Work that is due sooner
    /// takes it along.
    fn queue_for_batch(
        &mut self,
        publisher: &Arc<Publisher>,
        was_queued: bool,
        interval: Duration,
    ) {
        let earliest = Instant::now() + self.settings.batch_delay;
        let due = earliest.max(self.last_batch_at + interval);

        if let Some(earlier) = self.due {
            self.due = Some(earlier.min(due));
        } else if self.ready.is_empty() && !was_queued {
            self.due = Some(due);
        }
        if !was_queued {
            self.ready.push_back(Arc::clone(publisher));
        }
    }
}

/// Starts the pause or the replay that the sequencer wants, and probes a replay socket that does
/// not answer.
fn start_replay_tasks(
    known: &mut TrackedPublisher,
    publisher: &Arc<Publisher>,
    replayer: &Replayer,
) {
    let pause = known.sequencer.take_pause();
    let request = known.sequencer.take_replay();
    let task = match (pause, request, &known.replay) {
        (Some(run), _, _) => Some(replayer.pause(publisher, run)),
        (None, Some(request), Some(address)) => replayer.start(publisher, address, request),
        _ => None,
    };
    if let Some(task) = task
        && let Some(before) = known.replay_task.replace(task)
    {
        before.abort();
    }

    if known.sequencer.replay_unanswered()
        && known.replay_watch.is_none()
        && !known.connections.is_empty()
        && let Some(address) = &known.replay
    {
        known.replay_watch = Some(replayer.watch(publisher, address));
    }
}

/// One publisher's part of a batch.
pub(crate) type PublisherWork = (Arc<Publisher>, Work);
