//! The server side of the live view, which runs in every scorer. It keeps each process's latest status,
//! tells each picker which other pickers are connected, and relays messages (envelopes) between
//! pickers.

mod drains;
mod outbox;
mod uptime;

use std::collections::BTreeMap;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use bytes::Bytes;
use common_server::access::Caller;
use futures::{Stream, StreamExt};
use parking_lot::Mutex;
use proto_api::v1;
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;
use tonic::Status;

use self::drains::DrainRelay;
pub use self::drains::DrainStore;
use self::outbox::Outbox;
use self::uptime::UnbrokenUptime;
use crate::{SILENCE_MAX, ScorerStream, StatusSections};

const PROCESSES_MAX: usize = 1_024;

/// The statuses of all processes together.
const STATUS_BYTES_MAX: usize = 256 << 20;

/// The sections of one status.
const SECTIONS_MAX: usize = 64;

const HOST_BYTES_MAX: usize = 256;

/// How many processes are remembered after their streams have ended.
const DEPARTED_MAX: usize = 256;

/// How long a process is remembered after its stream has ended. It is long enough for an alert, and a
/// process that was killed on purpose needs no command to be forgotten.
pub const DEPARTED_TTL: Duration = Duration::from_secs(15 * 60);

/// The pause between two messages to one picker, for each picker of its group. Urgent messages have a pause
/// of their own, so a group gets at most 4,000 messages a second.
const PAUSE_PER_PICKER: Duration = Duration::from_micros(500);

type DecisionSink = dyn Fn(Vec<v1::Decision>) + Send + Sync;

pub struct LiveViewHub {
    pub(crate) id: u64,
    uptime: Mutex<UnbrokenUptime>,
    state: Mutex<HubProcessTable>,
    pub(crate) drains: DrainRelay,
    take_decisions: Box<DecisionSink>,
    bytes_received: AtomicU64,
    bytes_sent: AtomicU64,
}

/// A process that has a stream to this scorer, or had one lately.
#[derive(Debug, Clone)]
pub struct KnownProcess {
    /// Random, and new at every start of the process.
    pub id: u64,
    pub host: String,
    /// Who has opened its stream.
    pub caller: Caller,
    /// The latest [`LiveViewMember::set_status`](crate::LiveViewMember::set_status). Empty before the first.
    pub status: StatusSections,
    pub departure: Option<ProcessDeparture>,
}

/// The end of a process's stream. A process that joins again has none.
#[derive(Debug, Clone, Copy)]
pub struct ProcessDeparture {
    pub at: Instant,
    /// The process has said that it leaves. Otherwise it has died, or is cut off.
    pub is_orderly: bool,
    /// The process is a picker that has left only this scorer, as when the scorer has dropped out of DNS.
    pub goes_on_routing: bool,
    /// The stream fell silent. The stream of a process that dies on a working machine is closed instead.
    pub is_silent: bool,
}

/// The content of the envelopes so far, and the pickers at present.
#[derive(Debug, Clone, Copy)]
pub struct HubTraffic {
    pub pickers: usize,
    pub bytes_received: u64,
    pub bytes_sent: u64,
}

#[derive(Default)]
struct HubProcessTable {
    processes: BTreeMap<u64, ProcessEntry>,
    last_epoch: u64,
}

struct ProcessEntry {
    process: KnownProcess,
    /// `None` once the stream has ended.
    outbox: Option<Arc<Outbox>>,
    /// `None` unless the process is a picker with a stream.
    picker: Option<v1::JoinedPicker>,
    /// A picker's last one, which stays after its stream has ended.
    drain_report: Option<v1::DrainReport>,
}

impl std::fmt::Debug for LiveViewHub {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("LiveViewHub").field(&self.id).finish()
    }
}

impl LiveViewHub {
    /// `take_decisions` gets the decisions that pickers report.
    pub fn new(take_decisions: impl Fn(Vec<v1::Decision>) + Send + Sync + 'static) -> Arc<Self> {
        Arc::new(Self {
            id: rand::random(),
            uptime: Mutex::new(UnbrokenUptime::new()),
            state: Mutex::default(),
            drains: DrainRelay::default(),
            take_decisions: Box::new(take_decisions),
            bytes_received: AtomicU64::new(0),
            bytes_sent: AtomicU64::new(0),
        })
    }

    /// As [`join_from`](Self::join_from), for a stream that has come through no port.
    pub fn join(
        self: &Arc<Self>,
        incoming: impl Stream<Item = Result<v1::ProcessMessage, Status>> + Send + 'static,
        stop: &CancellationToken,
    ) -> ScorerStream {
        self.join_from(Caller::default(), incoming, stop)
    }

    /// Serves one process until it leaves or falls silent, or until `stop`.
    pub fn join_from(
        self: &Arc<Self>,
        caller: Caller,
        incoming: impl Stream<Item = Result<v1::ProcessMessage, Status>> + Send + 'static,
        stop: &CancellationToken,
    ) -> ScorerStream {
        let outbox = Arc::new(Outbox::new(stop.child_token()));
        tokio::spawn(Arc::clone(self).serve(caller, incoming, Arc::clone(&outbox)));

        let greeting = v1::ScorerMessage {
            scorer: self.id,
            started_at_ms: self.uptime.lock().unbroken_since_ms(),
            ..v1::ScorerMessage::default()
        };
        outbox.into_stream(greeting)
    }

    /// In the order of their ids.
    #[must_use]
    pub fn processes(&self) -> Vec<KnownProcess> {
        let mut state = self.state.lock();
        state.forget_departed();

        let entries = state.processes.values();
        entries.map(|entry| entry.process.clone()).collect()
    }

    #[must_use]
    pub fn traffic(&self) -> HubTraffic {
        HubTraffic {
            pickers: self.state.lock().pickers().count(),
            bytes_received: self.bytes_received.load(Relaxed),
            bytes_sent: self.bytes_sent.load(Relaxed),
        }
    }

    async fn serve(
        self: Arc<Self>,
        caller: Caller,
        incoming: impl Stream<Item = Result<v1::ProcessMessage, Status>>,
        outbox: Arc<Outbox>,
    ) {
        let mut incoming = pin!(incoming);
        let mut sender = None;
        let mut is_leaving = false;
        let mut goes_on_routing = false;
        let mut is_silent = false;

        while !is_leaving {
            let next = timeout(SILENCE_MAX, incoming.next());
            let next = outbox.closed.run_until_cancelled(next).await;
            is_silent = matches!(next, Some(Err(_)));
            let Some(Ok(Some(Ok(message)))) = next else {
                break;
            };

            is_leaving = message.leaving;
            goes_on_routing = is_leaving && message.drains.is_some();
            if let Err(refusal) = self.receive(&mut sender, &caller, &outbox, message) {
                outbox.refuse(refusal);
            }
        }

        if let Some(id) = sender {
            let departure = ProcessDeparture {
                at: Instant::now(),
                is_orderly: is_leaving,
                goes_on_routing,
                is_silent,
            };
            self.state.lock().depart(id, &outbox, departure);
        }
        outbox.closed.cancel();
    }

    /// `sender` is the stream's process, once its first message has named it.
    fn receive(
        &self,
        sender: &mut Option<u64>,
        caller: &Caller,
        outbox: &Arc<Outbox>,
        message: v1::ProcessMessage,
    ) -> Result<(), Status> {
        let mut state = self.state.lock();
        let id = match *sender {
            Some(id) => id,
            None => *sender.insert(state.admit(message.identity, caller, outbox)?),
        };
        let Some(entry) = state.entry_of(id, outbox) else {
            return Err(Status::aborted("the process has opened another stream"));
        };

        if let Some(report) = message.drains {
            drains::check_report(&report)?;
            entry.drain_report = Some(report);
            self.drains.notifier.notify_one();
        }

        if !message.status.is_empty() {
            state.set_status(id, message.status)?;
        }
        if let Some(group) = message.group {
            state.set_group(id, group);
        }
        for envelope in message.envelopes {
            self.pass_on(&state, id, envelope);
        }
        drop(state);

        if !message.decisions.is_empty() {
            match v1::Decision::decode_all(message.decisions) {
                Ok(decisions) => (self.take_decisions)(decisions),
                Err(failure) => tracing::debug!(%failure, "decisions were not taken"),
            }
        }
        Ok(())
    }

    fn pass_on(&self, state: &HubProcessTable, from: u64, mut envelope: v1::Envelope) {
        let mut recipients = std::mem::take(&mut envelope.to);
        recipients.sort_unstable();
        recipients.dedup();
        envelope.from = from;

        // An outbox counts only the content, and a slice would keep its whole message.
        envelope.content = Bytes::copy_from_slice(&envelope.content);

        let bytes = envelope.content.len() as u64;
        self.bytes_received.fetch_add(bytes, Relaxed);

        for recipient in recipients {
            if let Some(entry) = state.processes.get(&recipient)
                && let Some(outbox) = &entry.outbox
                && entry.picker.is_some()
            {
                outbox.push(envelope.clone());
                self.bytes_sent.fetch_add(bytes, Relaxed);
            }
        }
    }
}

fn size(status: &StatusSections) -> usize {
    let sections = status.iter();
    sections
        .map(|(name, content)| name.len() + content.len())
        .sum()
}

impl HubProcessTable {
    /// Returns the process's id. A process that joins again replaces its old stream.
    fn admit(
        &mut self,
        identity: Option<v1::ProcessIdentity>,
        caller: &Caller,
        outbox: &Arc<Outbox>,
    ) -> Result<u64, Status> {
        let Some(v1::ProcessIdentity { id, host }) = identity else {
            return Err(Status::invalid_argument(
                "the first message of a stream must have the process's identity",
            ));
        };
        if host.len() > HOST_BYTES_MAX {
            let text = format!("a host name may have at most {HOST_BYTES_MAX} bytes");
            return Err(Status::invalid_argument(text));
        }

        self.forget_departed();
        let entries = self.processes.values();
        let joined = entries.filter(|entry| entry.outbox.is_some()).count();
        if joined >= PROCESSES_MAX && !self.processes.contains_key(&id) {
            let text = format!("{PROCESSES_MAX} processes have joined, which is a scorer's limit");
            return Err(Status::resource_exhausted(text));
        }

        let entry = ProcessEntry {
            process: KnownProcess {
                id,
                host,
                caller: caller.clone(),
                status: StatusSections::new(),
                departure: None,
            },
            outbox: Some(Arc::clone(outbox)),
            picker: None,
            drain_report: None,
        };
        if let Some(old) = self.processes.insert(id, entry) {
            if let Some(old_outbox) = old.outbox {
                old_outbox.closed.cancel();
            }
            if old.picker.is_some() {
                self.announce_pickers();
            }
        }
        Ok(id)
    }

    /// The process's entry, unless a newer stream has replaced the one with this outbox.
    fn entry_of(&mut self, id: u64, outbox: &Arc<Outbox>) -> Option<&mut ProcessEntry> {
        let entry = self.processes.get_mut(&id)?;
        Arc::ptr_eq(entry.outbox.as_ref()?, outbox).then_some(entry)
    }

    fn set_status(
        &mut self,
        id: u64,
        changes: impl IntoIterator<Item = (String, Bytes)>,
    ) -> Result<(), Status> {
        let Some(entry) = self.processes.get(&id) else {
            return Ok(());
        };

        // Copies, because a slice would keep the whole buffer in which it arrived.
        let mut status = entry.process.status.clone();
        for (name, content) in changes {
            status.insert(name, Bytes::copy_from_slice(&content));
        }

        if status.len() > SECTIONS_MAX {
            let text = format!("a status may have at most {SECTIONS_MAX} sections");
            return Err(Status::invalid_argument(text));
        }
        self.make_room(id, size(&status))?;

        if let Some(entry) = self.processes.get_mut(&id) {
            entry.process.status = status;
        }
        Ok(())
    }

    /// Forgets departed processes, the earliest first, until a status of process `id` fits. Otherwise a
    /// process that crashes again and again would keep the living ones out.
    fn make_room(&mut self, id: u64, status_bytes: usize) -> Result<(), Status> {
        let others = self.processes.values().map(|entry| &entry.process);
        let living = others.filter(|other| other.id != id && other.departure.is_none());
        let living_bytes: usize = living.map(|other| size(&other.status)).sum();

        let mut total_bytes = living_bytes + status_bytes;
        if total_bytes > STATUS_BYTES_MAX {
            let text = format!("the statuses of all processes exceed {STATUS_BYTES_MAX} bytes");
            return Err(Status::resource_exhausted(text));
        }

        for (_, departed_id) in self.departed().into_iter().rev() {
            total_bytes += size(&self.processes[&departed_id].process.status);
            if total_bytes > STATUS_BYTES_MAX {
                self.processes.remove(&departed_id);
            }
        }
        Ok(())
    }

    fn set_group(&mut self, id: u64, group: u64) {
        self.last_epoch += 1;
        let epoch = self.last_epoch;
        if let Some(entry) = self.processes.get_mut(&id) {
            entry.picker = Some(v1::JoinedPicker { id, group, epoch });
        }
        self.announce_pickers();
    }

    fn depart(&mut self, id: u64, outbox: &Arc<Outbox>, departure: ProcessDeparture) {
        let Some(entry) = self.entry_of(id, outbox) else {
            return;
        };

        entry.outbox = None;
        entry.process.departure = Some(departure);
        if entry.picker.take().is_some() {
            self.announce_pickers();
        }
    }

    fn pickers(&self) -> impl Iterator<Item = &ProcessEntry> {
        let entries = self.processes.values();
        entries.filter(|entry| entry.picker.is_some())
    }

    fn announce_pickers(&self) {
        let pickers: Vec<_> = self.pickers().filter_map(|entry| entry.picker).collect();
        let mut groups = BTreeMap::<u64, u32>::new();
        for picker in &pickers {
            *groups.entry(picker.group).or_default() += 1;
        }

        let list = v1::PickerList { pickers };
        for entry in self.processes.values() {
            if let Some(picker) = &entry.picker
                && let Some(outbox) = &entry.outbox
            {
                outbox.set_pickers(list.clone(), PAUSE_PER_PICKER * groups[&picker.group]);
            }
        }
    }

    /// The time and the id of each departure, the earliest first.
    fn departed(&self) -> Vec<(Instant, u64)> {
        let departure =
            |(id, entry): (&u64, &ProcessEntry)| Some((entry.process.departure?.at, *id));
        let mut departed: Vec<_> = self.processes.iter().filter_map(departure).collect();
        departed.sort_unstable();
        departed
    }

    fn forget_departed(&mut self) {
        let departed = self.departed();
        let surplus = departed.len().saturating_sub(DEPARTED_MAX);
        for (position, (departed_at, id)) in departed.into_iter().enumerate() {
            if position < surplus || departed_at.elapsed() > DEPARTED_TTL {
                self.processes.remove(&id);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Two processes with two fifths of the limit each, and process 3 without a status.
    fn nearly_full(have_departed: bool) -> HubProcessTable {
        let large = Bytes::from(vec![0; STATUS_BYTES_MAX / 5 * 2]);
        let mut state = HubProcessTable::default();

        for id in 1..=3 {
            let mut process = KnownProcess {
                id,
                host: String::new(),
                caller: Caller::default(),
                status: StatusSections::new(),
                departure: None,
            };
            if id < 3 {
                process.status.insert("pools".to_owned(), large.clone());
                process.departure = have_departed.then(|| ProcessDeparture {
                    at: Instant::now() + Duration::from_secs(id),
                    is_orderly: false,
                    goes_on_routing: false,
                    is_silent: false,
                });
            }

            let entry = ProcessEntry {
                process,
                outbox: None,
                picker: None,
                drain_report: None,
            };
            state.processes.insert(id, entry);
        }
        state
    }

    #[test]
    fn full_hub_evicts_oldest_departed_process_but_no_live_one() {
        let mut state = nearly_full(true);
        state.make_room(3, 1).unwrap();
        assert_eq!(state.processes.len(), 3);

        state.make_room(3, STATUS_BYTES_MAX / 2).unwrap();
        assert_eq!(Vec::from_iter(state.processes.into_keys()), [2, 3]);

        let mut state = nearly_full(false);
        let refusal = state.make_room(3, STATUS_BYTES_MAX / 2).unwrap_err();
        assert_eq!(refusal.code(), tonic::Code::ResourceExhausted);
        assert_eq!(state.processes.len(), 3);
    }
}
