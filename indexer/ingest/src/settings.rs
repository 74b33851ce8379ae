//! The settings of an ingestor. Plain values; the binary maps its file to them.

use std::num::{NonZeroU32, NonZeroUsize};
use std::time::Duration;

use indexer_store::Backoff;
use proto_model::engine::HashRules;
use proto_model::{Lora, Medium, Profile};

use crate::TcpAddress;

#[derive(Debug, Clone)]
pub struct IngestSettings {
    pub bind: Vec<BindSettings>,
    pub connect: Vec<ConnectSettings>,
    /// The cluster of endpoints whose configuration names none.
    pub cluster: String,
    /// A model that is not listed gets the defaults of [`ModelSettings::new`].
    pub models: Vec<ModelSettings>,
    pub lifetimes: MediumLifetimes,
    /// Leave out key spaces that the first release cannot read.
    pub older_readers: bool,
    /// Whether no other ingestor writes to the store. An engine that it does not hear is then
    /// heard by nobody.
    pub is_alone: bool,
    pub batching: BatchingSettings,
    pub bounds: Bounds,
    pub backoff: Backoff,
    pub replay: ReplaySettings,
}

/// A SUB socket that engines connect to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BindSettings {
    /// Where rank 0 connects, for example `tcp://*:5557`; port 0 lets the
    /// system choose.
    pub address: TcpAddress,
    /// How many ports to bind, one per data-parallel rank from `address` up.
    pub ranks: NonZeroU32,
    /// The publisher of messages with an empty topic. Without it such messages are refused and
    /// counted.
    pub identity: Option<Identity>,
    /// The topic prefix to subscribe to; empty means all topics.
    pub topic_prefix: String,
    /// The port of rank 0's replay socket, on the host that the topic names. Rank r uses this port
    /// + r.
    pub replay_port: Option<u16>,
    /// Refuse messages whose topic names another IP address than the one they
    /// come from. Off by default, since address translation breaks it.
    pub require_source_address: bool,
}

/// An engine that the ingestor connects to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ConnectSettings {
    /// The engine's PUB socket of rank 0.
    pub address: TcpAddress,
    /// The engine's replay ROUTER of rank 0.
    pub replay: Option<TcpAddress>,
    /// The engine's identity, which overrides the topic. Without it the topic must name the
    /// endpoint, and a replay can be requested only after the first message.
    pub identity: Option<Identity>,
    /// How many ranks publish, on ports counted up from both addresses.
    pub ranks: NonZeroU32,
    /// The topic prefix to subscribe to; empty means all topics.
    pub topic_prefix: String,
}

/// The endpoint and model of the engine that publishes on a socket.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Identity {
    /// The cluster; `None` for [`IngestSettings::cluster`].
    pub cluster: Option<String>,
    /// `ip` or `ip:port`, as requests are routed to it.
    pub address: String,
    pub model: String,
}

/// The settings of one base model.
#[derive(Debug, Clone)]
pub struct ModelSettings {
    pub name: String,
    /// Other names under which engines announce it.
    pub aliases: Vec<String>,
    /// How its block keys are derived.
    pub profile: Profile,
    /// Tokens per block, if the engines' setting is known: another size is
    /// reported as a finding.
    pub block_size: Option<u32>,
    /// How its engines hash blocks, if known: then every block whose parent is
    /// known is checked.
    pub hash: Option<HashRules>,
    /// LoRA adapters, for checking their hashes: vLLM 0.31 and later hash the
    /// path, which events never carry.
    pub adapters: Vec<Lora>,
    /// What `AllBlocksCleared` without a medium clears.
    pub engine: EngineKind,
    /// Whether engines announce a block again when a request reuses it. If so, a block counts as
    /// one copy, however often it is announced.
    pub reports_reuse: bool,
    /// Index only blocks on the GPU. For engines that do not report evictions from other media,
    /// where copies would otherwise accumulate.
    pub gpu_only: bool,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum EngineKind {
    /// `AllBlocksCleared` without a medium empties the GPU's pool only.
    #[default]
    Vllm,
    /// `AllBlocksCleared` without a medium empties every medium.
    Sglang,
}

/// The TTL of offloaded blocks whose eviction the engine never reports. It counts from the block's
/// last announcement on any medium. Zero: until the engine restarts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MediumLifetimes {
    pub cpu: Duration,
    pub disk: Duration,
    pub remote: Duration,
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

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BatchingSettings {
    /// Most messages in one batch.
    pub messages: NonZeroUsize,
    /// The longest wait for more messages when an append could already begin.
    pub delay: Duration,
}

/// Limits on queues and on what peers may do.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Bounds {
    /// Messages between the sockets and the sequencers. When full, sockets are
    /// not read.
    pub queue_messages: NonZeroUsize,
    /// Payload bytes of these messages. Messages above 128 KiB that are still being received have a
    /// separate budget of the same size, and so do replayed messages.
    pub queue_bytes: NonZeroUsize,
    /// Bytes of one message on the wire; a peer that announces more is cut off.
    pub message_bytes: NonZeroUsize,
    /// Connections of one bound socket.
    pub connections: NonZeroUsize,
    /// The most publishers at a time. Messages of further publishers are refused.
    pub publishers: NonZeroUsize,
    /// Memory for the hashes of blocks with a TTL, 64 bytes each. Each tier of each publisher has
    /// an equal share, beyond which its oldest blocks expire early.
    pub offloaded_bytes: NonZeroUsize,
}

impl Bounds {
    /// One connection may deliver a sixteenth of all publishers, but at least 64. So one client
    /// cannot fill the table by changing topics, and a relay can still carry a fleet.
    pub(crate) fn publishers_per_connection(&self) -> usize {
        (self.publishers.get() / 16).max(64)
    }

    /// Findings of one kind that are listed one by one: twice as many as one connection can cause.
    pub(crate) fn findings_per_kind(&self) -> usize {
        2 * self.publishers_per_connection()
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReplaySettings {
    /// Concurrent replays, at most one per host. 16 times as many replay connections may be open or
    /// connecting.
    pub parallel: NonZeroUsize,
    /// The longest pause before a replay; the shortest is half of it. If several ingestors write to
    /// one store, make it longer than a replay takes to begin. Then only one ingestor requests the
    /// replay, and the others see its messages in the store.
    pub pause: Duration,
    /// The longest time to connect, and the longest silence of the replay socket, before an attempt
    /// fails. An attempt that delivers less than 100 messages or 1 MiB a second gets this much time
    /// in total, and no attempt gets more than ten times as much. If the first attempt gets no
    /// answer at all, live messages stop waiting for replays.
    pub timeout: Duration,
}

impl IngestSettings {
    /// The hash rules of all models; empty if no hashes are checked.
    pub(crate) fn hash_rules(&self) -> Vec<HashRules> {
        let rules = self.models.iter().filter_map(|model| model.hash.clone());
        rules.collect()
    }
}

impl Default for IngestSettings {
    fn default() -> Self {
        Self {
            bind: Vec::new(),
            connect: Vec::new(),
            cluster: "default".to_owned(),
            models: Vec::new(),
            lifetimes: MediumLifetimes::default(),
            older_readers: false,
            is_alone: false,
            batching: BatchingSettings::default(),
            bounds: Bounds::default(),
            backoff: Backoff::default(),
            replay: ReplaySettings::default(),
        }
    }
}

impl BindSettings {
    /// A socket for one rank, every topic, no replay.
    #[must_use]
    pub fn new(address: TcpAddress) -> Self {
        Self {
            address,
            ranks: NonZeroU32::MIN,
            identity: None,
            topic_prefix: String::new(),
            replay_port: None,
            require_source_address: false,
        }
    }
}

impl ConnectSettings {
    /// One rank, every topic, no replay.
    #[must_use]
    pub fn new(address: TcpAddress) -> Self {
        Self {
            address,
            replay: None,
            identity: None,
            ranks: NonZeroU32::MIN,
            topic_prefix: String::new(),
        }
    }
}

impl ModelSettings {
    #[must_use]
    pub fn new(name: &str) -> Self {
        Self {
            name: name.to_owned(),
            aliases: Vec::new(),
            profile: Profile::Content,
            block_size: None,
            hash: None,
            adapters: Vec::new(),
            engine: EngineKind::Vllm,
            reports_reuse: false,
            gpu_only: false,
        }
    }
}

const fn size(value: usize) -> NonZeroUsize {
    NonZeroUsize::MIN.saturating_add(value - 1)
}

impl Default for MediumLifetimes {
    /// Two hours in host memory, a day elsewhere.
    fn default() -> Self {
        let hours = |hours: u64| Duration::from_secs(hours * 3600);
        Self {
            cpu: hours(2),
            disk: hours(24),
            remote: hours(24),
        }
    }
}

impl Default for BatchingSettings {
    /// 1,024 messages or 2 ms.
    fn default() -> Self {
        Self {
            messages: size(1024),
            delay: Duration::from_millis(2),
        }
    }
}

impl Default for Bounds {
    fn default() -> Self {
        Self {
            queue_messages: size(8192),
            queue_bytes: size(64 << 20),
            message_bytes: size(16 << 20),
            connections: size(4096),
            publishers: size(16_384),
            offloaded_bytes: size(1 << 30),
        }
    }
}

impl Default for ReplaySettings {
    /// 16 at once, a pause of 400 ms, 5 s of silence.
    fn default() -> Self {
        Self {
            parallel: size(16),
            pause: Duration::from_millis(400),
            timeout: Duration::from_secs(5),
        }
    }
}
