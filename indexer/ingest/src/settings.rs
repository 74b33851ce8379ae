//! Section `ingest` of the configuration. Users cannot set the fields that serde skips.

mod model;
mod sockets;

use std::time::Duration;

use common_server::access::Allowlist;
use common_server::config::{ByteSize, ListenAddress, ValidationErrors, byte_size, human_duration};
use common_server::memory;
use indexer_store::Backoff;
pub use model::{EngineKind, ModelSettings};
use proto_model::Medium;
use serde::{Deserialize, Serialize};
pub use sockets::{BindSettings, ConnectSettings};

#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct IngestSettings {
    pub bind: Vec<BindSettings>,
    pub connect: Vec<ConnectSettings>,
    /// The replay port of engines that connect to KVAtlas. Rank N uses this port plus N. If unset,
    /// lost messages cannot be recovered, and a loss makes the engine's trust `suspect`.
    pub replay_port: Option<u16>,
    /// Reject a message if the IP address in its topic differs from its source address, also from
    /// this machine and the hosts of `access.networks.events`. Leave it off behind NAT.
    pub require_source_address: bool,
    /// Subscribe only to topics with this prefix.
    pub topic_prefix: String,
    /// How long an engine may be disconnected from all ingestors before its blocks are removed from
    /// the index.
    #[serde(with = "human_duration")]
    pub forget_after: Duration,
    pub medium_lifetimes: MediumLifetimes,
    /// The maximum size of an event message. A sender that exceeds it is disconnected.
    #[serde(with = "byte_size")]
    pub message_bytes: usize,
    /// The maximum number of connections to each socket in `ingest.bind`.
    pub connections: usize,
    /// The maximum number of publishers (one for each data-parallel rank of each engine). Messages
    /// from further publishers are rejected.
    pub publishers: usize,
    /// The maximum number of messages waiting to be processed. While the queue is full, the
    /// ingestor stops reading its sockets.
    pub queue_messages: usize,
    /// The maximum total size of messages waiting to be processed. Partly received messages,
    /// replays and snapshots each have a separate budget of the same size. Default: 1/32 of memory.
    pub queue_bytes: Option<ByteSize>,
    /// The memory for tracking the blocks that `medium_lifetimes` expires, at 64 bytes per block.
    /// Each cache tier of each engine gets an equal share. When a share is full, its oldest blocks
    /// expire early. Default: 1/8 of memory.
    pub offloaded_bytes: Option<ByteSize>,
    /// How long a message may wait to be batched with others. With Raft or Redis, messages may wait
    /// for up to 25 ms while many engines send, and the small messages of decode steps for up to 50 ms,
    /// unless this setting is `0s`.
    #[serde(with = "human_duration")]
    pub batch_delay: Duration,
    /// How long a replay socket may send nothing before the replay is abandoned.
    ///
    /// An attempt that delivers less than 100 messages or 1 MiB a second gets this much time in
    /// total, and no attempt gets more than ten times as much. If the first attempt gets no answer
    /// at all, live messages stop waiting for replays.
    #[serde(with = "human_duration")]
    pub replay_timeout: Duration,
    /// The listen address of `kvatlas ingestor` for metrics, health checks and operator commands.
    /// `kvatlas standalone` uses `scorer.http` instead.
    pub http: ListenAddress,
    /// The hosts that may send events for any engine.
    #[serde(skip)]
    pub senders: Allowlist,
    /// How long a sender may wait for the pool to list it, before it is reported as refused.
    #[serde(skip)]
    pub joining_time: Duration,
    /// The cluster of all endpoints.
    #[serde(skip)]
    pub cluster: String,
    /// A model that is not listed gets the defaults of [`ModelSettings::new`].
    #[serde(skip)]
    pub models: Vec<ModelSettings>,
    /// Whether no other ingestor writes to the store. An engine that it does not hear is then
    /// heard by nobody.
    #[serde(skip)]
    pub is_alone: bool,
    /// Whether the operator has declared the medium `cpu` of all engines as one shared tier.
    #[serde(skip)]
    pub is_cpu_tier_shared: bool,
    /// Whether the process answers `Score` on other threads, to which the ingestor's threads must
    /// offer their cores during a flood of events.
    #[serde(skip)]
    pub yields_to_queries: bool,
    /// Most messages in one batch.
    #[serde(skip)]
    pub batch_messages: usize,
    #[serde(skip)]
    pub backoff: Backoff,
    /// Concurrent replays, at most one per host. 16 times as many replay connections may be open or
    /// connecting.
    #[serde(skip)]
    pub parallel_replays: usize,
    /// The longest pause before a replay; the shortest is half of it. If several ingestors write to
    /// one store, make it longer than a replay takes to begin. Then only one ingestor requests the
    /// replay, and the others see its messages in the store.
    #[serde(skip)]
    pub replay_pause: Duration,
}

impl Default for IngestSettings {
    fn default() -> Self {
        Self {
            bind: vec![BindSettings {
                is_default: true,
                ..BindSettings::new("tcp://*:5557")
            }],
            connect: Vec::new(),
            replay_port: None,
            require_source_address: false,
            topic_prefix: String::new(),
            forget_after: Duration::from_secs(15 * 60),
            medium_lifetimes: MediumLifetimes::default(),
            message_bytes: 16 << 20,
            connections: 4096,
            publishers: 16_384,
            queue_messages: 65_536,
            queue_bytes: None,
            offloaded_bytes: None,
            batch_delay: Duration::from_millis(2),
            replay_timeout: Duration::from_secs(5),
            http: ListenAddress::any(7501),
            senders: Allowlist::EVERYBODY,
            joining_time: Duration::from_secs(3),
            cluster: "default".to_owned(),
            models: Vec::new(),
            is_alone: false,
            is_cpu_tier_shared: false,
            yields_to_queries: false,
            batch_messages: 1024,
            backoff: Backoff::default(),
            parallel_replays: 16,
            replay_pause: Duration::from_millis(400),
        }
    }
}

impl IngestSettings {
    /// `runs` is whether this process ingests events. One file may serve all roles, so the others
    /// check only the form of each value.
    pub fn validate(&self, runs: bool, errors: &mut ValidationErrors) {
        sockets::validate(self, runs, errors);

        errors.at_least_one(&[
            ("queue_messages", self.queue_messages),
            ("connections", self.connections),
            ("publishers", self.publishers),
        ]);

        let message = ByteSize(self.message_bytes as u64);
        if self.message_bytes < 64 << 10 {
            errors.push("message_bytes", message, "at least 64KiB");
        }
        if let Some(size) = self.offloaded_bytes.filter(|size| *size < ByteSize::mib(1)) {
            errors.push("offloaded_bytes", size, "at least 1MiB");
        }

        // A semaphore counts the queue's bytes in KiB.
        let most = ByteSize(1 << 40);
        match self.queue_bytes {
            Some(size) if size < ByteSize::mib(1) => {
                errors.push("queue_bytes", size, "at least 1MiB");
            }
            Some(size) if runs && !(message..=most).contains(&size) => {
                let want = format!("ingest.message_bytes ({message}) to {most}");
                errors.push("queue_bytes", size, want);
            }
            None if runs && message > most => {
                errors.push("message_bytes", message, format!("at most {most}"));
            }
            _ => {}
        }
    }

    /// `offloaded_bytes`, or its default on this machine.
    pub(crate) fn offloaded_budget(&self) -> usize {
        self.offloaded_bytes
            .map_or_else(|| memory::share(8), ByteSize::as_usize)
    }

    /// `queue_bytes`, or its default on this machine.
    pub(crate) fn queue_budget(&self) -> usize {
        let configured = self.queue_bytes.map(ByteSize::as_usize);
        configured.unwrap_or_else(|| memory::share(32).max(self.message_bytes))
    }

    /// One connection may deliver a sixteenth of all publishers, but at least 64. So one client
    /// cannot fill the table by changing topics, and a relay can still carry a fleet.
    pub(crate) fn publishers_per_connection(&self) -> usize {
        (self.publishers / 16).max(64)
    }

    /// Findings of one kind that are listed one by one: twice as many as one connection can cause.
    pub(crate) fn findings_per_kind(&self) -> usize {
        2 * self.publishers_per_connection()
    }
}

/// The TTL of offloaded blocks whose eviction the engine never reports. It counts from the block's
/// last announcement on any medium.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct MediumLifetimes {
    /// After how long a block in the CPU tier may expire if its engine [never reports
    /// evictions](kv-events.md#known-gaps). Each event that stores the block restarts the
    /// timer. `0s` keeps the block until the engine restarts.
    #[serde(with = "human_duration")]
    pub cpu: Duration,
    /// Like `cpu`, for blocks on a local disk.
    #[serde(with = "human_duration")]
    pub disk: Duration,
    /// Like `cpu`, for blocks in remote storage.
    #[serde(with = "human_duration")]
    pub remote: Duration,
}

impl Default for MediumLifetimes {
    fn default() -> Self {
        let hours = |hours: u64| Duration::from_secs(hours * 3600);
        Self {
            cpu: hours(2),
            disk: hours(24),
            remote: hours(24),
        }
    }
}

impl MediumLifetimes {
    pub(crate) fn of(&self, medium: Medium) -> Duration {
        match medium {
            Medium::Gpu => Duration::ZERO,
            Medium::Cpu => self.cpu,
            Medium::Disk => self.disk,
            Medium::Remote => self.remote,
        }
    }
}
