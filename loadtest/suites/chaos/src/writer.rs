//! Appends chain messages through the Store API, one at a time, and records the acknowledgements.
//!
//! Like any client of a replicated store, a writer follows leader hints and repeats a batch until
//! it is acknowledged.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::sync::Arc;
use std::time::Duration;

use loadtest_testbed::{Certificates, grpc};
use parking_lot::Mutex;
use proto_api::AppendRequest;
use proto_api::v1::AppendResponse;
use proto_api::v1::store_client::StoreClient;
use tokio::sync::{RwLock, watch};
use tokio::time::Instant;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Request, Status};

use crate::chains::PublisherChainRecords;
use crate::findings::FindingsRecorder;
use crate::revisions::RevisionTimeline;

/// One attempt at one node. After each round of timeouts, the attempts get this much more time.
/// Otherwise a slow store would only collect duplicates.
const ATTEMPT_LIMIT: Duration = Duration::from_secs(1);

/// Between two attempts.
const RETRY_PAUSE: Duration = Duration::from_millis(5);

/// Between two acknowledged messages.
const PACE: Duration = Duration::from_millis(3);

/// The metadata in which a node names the leader.
const LEADER_HINT: &str = "kvatlas-leader";

/// The acknowledgements of all writers.
#[derive(Clone, Default)]
pub(crate) struct SharedAckTracker {
    inner: Arc<Mutex<AckTimes>>,
}

#[derive(Default)]
struct AckTimes {
    /// When the most recently sent of the acknowledged appends was sent and answered.
    newest: Option<(Instant, Instant)>,
    answered: Option<Instant>,
    longest_gap: Duration,
}

impl SharedAckTracker {
    fn record(&self, sent: Instant) {
        let now = Instant::now();
        let mut acks = self.inner.lock();
        if let Some(before) = acks.answered.replace(now) {
            acks.longest_gap = acks.longest_gap.max(now - before);
        }
        if acks.newest.is_none_or(|(before, _)| before < sent) {
            acks.newest = Some((sent, now));
        }
    }

    /// Resets the longest gap.
    pub(crate) fn begin_gap(&self) {
        let mut acks = self.inner.lock();
        acks.answered = Some(Instant::now());
        acks.longest_gap = Duration::ZERO;
    }

    /// The longest time between two acknowledgements.
    pub(crate) fn longest_gap(&self) -> Duration {
        self.inner.lock().longest_gap
    }

    /// Waits until an append sent after `when` is acknowledged. Returns the time from `when` to
    /// that.
    pub(crate) async fn after(&self, when: Instant) -> Duration {
        loop {
            let newest = self.inner.lock().newest;
            if let Some((sent, answered)) = newest
                && sent > when
            {
                return answered - when;
            }
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    }
}

/// Writes one publisher's chains.
pub(crate) struct ChainWriter {
    pub(crate) chains: PublisherChainRecords,
    /// `host:port` of every node.
    pub(crate) addresses: Vec<String>,
    pub(crate) certificates: Option<Certificates>,
    pub(crate) working: watch::Receiver<bool>,
    /// Held for reading while an append is in flight.
    pub(crate) in_flight: Arc<RwLock<()>>,
    pub(crate) last: SharedAckTracker,
    pub(crate) revisions: RevisionTimeline,
    pub(crate) findings: FindingsRecorder,
    pub(crate) pause_factor: u32,
}

#[derive(Default)]
struct Connections {
    open: HashMap<String, StoreClient<Channel>>,
    /// The address to try next.
    target: String,
    round_robin: usize,
}

impl ChainWriter {
    /// Writes until aborted.
    pub(crate) async fn run(mut self) {
        let mut connections = Connections::default();
        connections.target.clone_from(&self.addresses[0]);
        let mut number = self.chains.len();
        while self.working.wait_for(|working| *working).await.is_ok() {
            let _in_flight = self.in_flight.read().await;
            // Writing may have been paused before the lock was taken.
            if *self.working.borrow() {
                number = self.write(number, &mut connections).await;
                tokio::time::sleep(PACE * self.pause_factor).await;
            }
        }
    }

    /// Writes one message until it is acknowledged. Returns the next number.
    async fn write(&self, number: u64, connections: &mut Connections) -> u64 {
        let request = self.chains.begin(number);
        let mut retried = false;
        let mut timeouts = 0;
        loop {
            let limit = ATTEMPT_LIMIT * (1 + timeouts / self.addresses.len() as u32);
            let sent = Instant::now();
            let status = match self.append(&request, limit, connections).await {
                Ok(response) => {
                    let next = self.check(number, &response);
                    self.last.record(sent);
                    self.revisions.seen(response.revision, Instant::now());
                    return next;
                }
                Err(status) => status,
            };
            if status.code() == Code::InvalidArgument {
                self.findings.violation("append", status.to_string());
                return number;
            }
            if !std::mem::replace(&mut retried, true) {
                let line = format!("append: {:?} {}", status.code(), status.message());
                self.findings.log(&line);
            }
            timeouts += u32::from(sent.elapsed() >= limit);
            self.findings.count("append_retries", 1);
            self.next_target(&status, connections);
            tokio::time::sleep(RETRY_PAUSE * self.pause_factor).await;
        }
    }

    async fn append(
        &self,
        request: &AppendRequest,
        limit: Duration,
        connections: &mut Connections,
    ) -> Result<AppendResponse, Status> {
        let client = match connections.open.entry(connections.target.clone()) {
            Entry::Occupied(open) => open.into_mut(),
            Entry::Vacant(vacant) => {
                let endpoint = self.endpoint(vacant.key());
                let endpoint = endpoint.map_err(|error| Status::internal(error.to_string()))?;
                let channel = endpoint.connect_timeout(ATTEMPT_LIMIT).connect_lazy();
                vacant.insert(StoreClient::new(channel))
            }
        };
        let mut request = Request::new(request.clone());
        request.set_timeout(limit);
        Ok(client.append(request).await?.into_inner())
    }

    fn endpoint(&self, address: &str) -> anyhow::Result<Endpoint> {
        grpc::store_endpoint(address.parse()?, self.certificates.as_ref())
    }

    /// Follows the leader hint if it names another node. Otherwise takes the next node.
    fn next_target(&self, status: &Status, connections: &mut Connections) {
        if self.certificates.is_some() {
            // The certificates may have been renewed.
            connections.open.remove(&connections.target);
        }
        let hint = status.metadata().get(LEADER_HINT);
        connections.target = match hint.and_then(|hint| hint.to_str().ok()) {
            Some(leader) if leader != connections.target => leader.to_owned(),
            _ => {
                connections.round_robin += 1;
                self.addresses[connections.round_robin % self.addresses.len()].clone()
            }
        };
    }

    /// Checks I7 on every append: the store must have all earlier messages, because it acknowledged
    /// them. Returns the next number.
    fn check(&self, number: u64, response: &AppendResponse) -> u64 {
        let (address, outcome) = (self.chains.address(), response.outcomes.first());
        let gap = outcome.and_then(|outcome| outcome.gap.as_ref());
        if let Some(gap) = gap {
            let (expected, lost) = (gap.expected, self.chains.acknowledged_from(gap.expected));
            let what = format!(
                "the store has lost {lost} acknowledged messages of {address}: it expects \
                 {expected}, and {number} is due"
            );
            self.findings.violation("I7", what);
            return expected;
        }
        let cursor = outcome.and_then(|outcome| outcome.cursor.as_ref());
        let next = cursor.map(|cursor| cursor.next);
        if next != Some(number + 1) {
            let what = format!(
                "message {number} of {address} was acknowledged, but the store expects {next:?} \
                 next: {outcome:?}"
            );
            self.findings.violation("I2", what);
        }
        self.chains.acknowledged(number, response.revision);
        self.findings.count("acknowledged", 1);
        number + 1
    }
}
