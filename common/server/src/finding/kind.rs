//! The table of all kinds of findings.
//!
//! An entry's name is released: operators silence alerts by it, and other releases read it. Its doc
//! comment is the kind's row in `docs/reference/findings.md`.
//!
//! A fault should keep its kind while it lasts, because the alert waits five minutes for each kind. A
//! state that operators may accept needs another kind than an outage, or one silence would cover both.

use super::{Level, Part};

macro_rules! kinds {
    ($($part:ident { $(#[doc = $meaning:literal] $kind:ident = $name:literal,)+ })+) => {
        /// Identifies a finding, together with its subject.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub enum FindingKind {
            $($(#[doc = $meaning] $kind,)+)+
            /// The finding is from a newer release, which has further kinds.
            Unknown(Part),
        }

        impl FindingKind {
            /// Without [`Self::Unknown`].
            pub const ALL: &[Self] = &[$($(Self::$kind,)+)+];

            #[must_use]
            pub fn as_str(self) -> &'static str {
                match self {
                    $($(Self::$kind => $name,)+)+
                    Self::Unknown(_) => "unknown",
                }
            }

            #[must_use]
            pub fn part(self) -> Part {
                match self {
                    $($(Self::$kind)|+ => Part::$part,)+
                    Self::Unknown(part) => part,
                }
            }

            /// One line of Markdown.
            #[must_use]
            pub fn meaning(self) -> &'static str {
                match self {
                    $($(Self::$kind => $meaning.trim(),)+)+
                    Self::Unknown(_) => "",
                }
            }
        }
    };
}

impl FindingKind {
    /// Reads another process's name for a kind. `part` counts only if the name is unknown.
    #[must_use]
    pub fn named(name: &str, part: Part) -> Self {
        let known = Self::ALL.iter().find(|kind| kind.as_str() == name);
        known.copied().unwrap_or(Self::Unknown(part))
    }

    /// The name to show, which an unknown kind lacks.
    #[must_use]
    pub fn name(self) -> Option<&'static str> {
        (!matches!(self, Self::Unknown(_))).then(|| self.as_str())
    }

    /// The kind for an engine that is not up, by the level of the cause.
    #[must_use]
    pub fn of_engine_outage(level: Level) -> Self {
        match level {
            Level::Warning => FindingKind::EngineNotServing,
            Level::Error => FindingKind::EngineDown,
        }
    }
}

kinds! {
    Setup {
        /// A changed configuration or policy is unusable
        InvalidConfiguration = "invalid_configuration",
        /// A changed setting needs a restart, or is overridden
        SettingNotApplied = "setting_not_applied",
        /// Two nodes of `store.peers` have one address
        StorePeersShareAddress = "store_peers_share_address",
        /// `epp.scorers` lacks `https://` beside a certificate
        PlaintextScorer = "plaintext_scorer",
        /// `access.clients` is set without `store.tls`
        ClientsWithoutStoreTls = "clients_without_store_tls",
        /// A file of endpoints has a mistake
        InvalidEndpointList = "invalid_endpoint_list",
        /// A file of clients or tokens is unusable
        InvalidAccessFile = "invalid_access_file",
        /// `gateway.keys` has a mistake
        InvalidApiKeys = "invalid_api_keys",
        /// A changed TLS file is unusable
        InvalidTlsFile = "invalid_tls_file",
        /// A certificate expires within two weeks
        CertificateExpiring = "certificate_expiring",
        /// A certificate fails verification
        CertificateInvalid = "certificate_invalid",
        /// TLS to a scorer fails
        ScorerTls = "scorer_tls",
        /// Kubernetes does not review tokens
        TokenReviewFailing = "token_review_failing",
        /// A host that no setting names has called
        CallerRefused = "caller_refused",
        /// Log lines are dropped
        LogDropped = "log_dropped",
        /// Spans are dropped
        TracesDropped = "traces_dropped",
        /// Processes differ in `store.blocks`
        StoreBlocksDiffer = "store_blocks_differ",
        /// Redis may evict keys
        RedisEviction = "redis_eviction",
        /// `scorer.shared_tiers` names an unknown engine
        UnknownTierEngine = "unknown_tier_engine",
    }
    Store {
        /// No leader has a majority
        StoreNoMajority = "store_no_majority",
        /// A member does not take part
        StoreNodeAbsent = "store_node_absent",
        /// A node of `store.peers` is no member
        StoreNodeUnjoined = "store_node_unjoined",
        /// A store of several nodes has fewer than three voters
        StoreFewVoters = "store_few_voters",
        /// Two stores name each other's nodes
        StoreSplitBrain = "store_split_brain",
        /// No node answers at a configured address
        StoreAddressUnused = "store_address_unused",
        /// Writes do not reach the leader
        StoreLeaderUnreachable = "store_leader_unreachable",
        /// The leader takes no writes, because the other nodes answer too late
        StoreLeaseExpired = "store_lease_expired",
        /// An fsync takes 200 ms or more
        StoreSlowDisk = "store_slow_disk",
        /// Blocks are left out
        StoreFull = "store_full",
        /// Blocks or memory are near their limit
        StoreNearlyFull = "store_nearly_full",
        /// An engine caches too many adapters
        StoreAdapterLimit = "store_adapter_limit",
        /// Redis has reached `maxmemory`
        RedisFull = "redis_full",
        /// Redis is near `maxmemory`
        RedisNearlyFull = "redis_nearly_full",
        /// Another deployment uses the prefix
        RedisSharedPrefix = "redis_shared_prefix",
    }
    Processes {
        /// A process stopped reporting without a shutdown
        ProcessVanished = "process_vanished",
        /// A process does not answer `doctor`
        ProcessUnreachable = "process_unreachable",
        /// No ingestor reports
        NoIngestor = "no_ingestor",
        /// No ingestor reports for one of `scorer.stores`
        StoreUnreported = "store_unreported",
        /// No scorer is reachable
        NoScorer = "no_scorer",
        /// One of `epp.scorers` is unreachable
        ScorerUnreachable = "scorer_unreachable",
        /// The process is throttled
        CpuLimit = "cpu_limit",
        /// The kernel may soon kill the process
        MemoryLimit = "memory_limit",
        /// Connections may soon be refused
        OpenFilesLimit = "open_files_limit",
        /// The store's volume is nearly full
        DiskSpaceLimit = "disk_space_limit",
    }
    Engines {
        /// An engine is unreachable, failing or stalled
        EngineDown = "engine_down",
        /// An engine is loading, asleep or a worker
        EngineNotServing = "engine_not_serving",
        /// An engine lists no model
        EngineNoModels = "engine_no_models",
        /// An engine's load is unknown
        EngineNoMetrics = "engine_no_metrics",
        /// The engines' API key is missing or wrong
        EngineKeyRefused = "engine_key_refused",
        /// A connected engine has not sent its address
        EngineUnannounced = "engine_unannounced",
        /// One address leads to several engines
        SeveralEngines = "several_engines",
        /// An engine ignores `x-data-parallel-rank`
        RankHeaderIgnored = "rank_header_ignored",
        /// An engine lacks a LoRA adapter
        AdapterMissing = "adapter_missing",
        /// An engine's `/tokenize` fails for `doctor`
        TokenizeFailing = "tokenize_failing",
        /// A pool's definition is unreadable or invalid
        PoolUnreadable = "pool_unreadable",
        /// No engine of a pool takes requests
        PoolRefusesRequests = "pool_refuses_requests",
        /// Pickers see an endpoint in different states
        PickersDisagree = "pickers_disagree",
        /// No engine serves a rewrite's target
        RewriteTargetMissing = "rewrite_target_missing",
        /// An engine is listed in another role
        EngineRoleMismatch = "engine_role_mismatch",
        /// Chosen prefill engines stay idle
        PrefillBypassed = "prefill_bypassed",
        /// A prefill engine is listed with another port
        BootstrapPortMismatch = "bootstrap_port_mismatch",
        /// Prefill and decode weights may differ
        WeightsMismatch = "weights_mismatch",
        /// An engine lacks a usable KV connector
        KvConnectorMismatch = "kv_connector_mismatch",
        /// KV transfers or P2P fetches fail
        KvTransferFailing = "kv_transfer_failing",
        /// A P2P port refuses connections
        P2pPortClosed = "p2p_port_closed",
    }
    Models {
        /// A model has no tokenizer
        TokenizerMissing = "tokenizer_missing",
        /// A tokenizer or chat template fails
        TokenizerError = "tokenizer_error",
        /// Tokens or hits differ from the engine's
        TokensDiffer = "tokens_differ",
        /// One model seems to have two names
        ModelNameMismatch = "model_name_mismatch",
        /// Events arrive under another name than their settings
        ModelSettingsUnused = "model_settings_unused",
        /// A model's engines differ in block size
        BlockSizesDiffer = "block_sizes_differ",
    }
    Peers {
        /// A peer serves no requests
        PeerDown = "peer_down",
        /// A peer's load is unknown
        PeerNoLoad = "peer_no_load",
        /// A peer's keys cannot be read
        PeerSampleLost = "peer_sample_lost",
        /// A peer gets no KV events
        PeerEnginesUnheard = "peer_engines_unheard",
        /// Requests for a peer's model fail
        PeerRequestsFailing = "peer_requests_failing",
        /// A peer reports another region
        PeerRegionMismatch = "peer_region_mismatch",
        /// Gateways forward requests in a circle
        GatewayLoop = "gateway_loop",
    }
    Index {
        /// A scorer has lost its store, or lags
        IndexStale = "index_stale",
        /// `scorer.index_memory` is used up
        IndexFull = "index_full",
        /// A copy differed, and is reloaded
        IndexDiverged = "index_diverged",
    }
    Events {
        /// No engine is known
        NoEngines = "no_engines",
        /// An engine's KV events never arrive
        NoEvents = "no_events",
        /// No ingestor has contact with an indexed engine
        EngineUnheard = "engine_unheard",
        /// The ingestors or the store cannot keep up
        EventsLate = "events_late",
        /// A host's engines publish without their ports
        TopicWithoutPort = "topic_without_port",
        /// Engines are also listed under an earlier `cluster`
        ClusterRenamed = "cluster_renamed",
        /// An engine caches without publishing
        UnreportedBlocks = "unreported_blocks",
        /// A KV-cache group is unknown or missing
        CacheGroupMismatch = "cache_group_mismatch",
        /// LMCache has not announced a prefix
        WaitingChunks = "waiting_chunks",
        /// The index does not learn an engine's cache
        NotLearning = "not_learning",
        /// Blocks wait for an unknown parent
        UnlinkedBlocks = "unlinked_blocks",
        /// The index listed more blocks than fit
        ExcessBlocks = "excess_blocks",
        /// A scorer cannot store its repairs
        ScorerCannotWrite = "scorer_cannot_write",

        // The ingestor's kinds, which are also labels of its counter of findings.
        /// The hash settings do not give an engine's hashes
        HashMismatch = "hash_mismatch",
        /// In the profile `engine`, no hash matches
        OtherHashes = "other_hashes",
        /// Two engines hash one block differently
        HashesDiffer = "hashes_differ",
        /// Blocks have another size than configured
        BlockSize = "block_size",
        /// Messages cannot be decoded
        Unreadable = "unreadable",
        /// A connection's publisher cannot be identified
        UnknownSource = "unknown_source",
        /// Messages were lost, or may have been
        Lost = "lost",
        /// A publisher or its connection is refused
        Refused = "refused",
        /// An engine's clock was set back
        ClockWentBack = "clock_went_back",
        /// Events do not name a block's prefix
        EngineTooOld = "engine_too_old",
        /// A replay socket delivers nothing
        NoReplay = "no_replay",
        /// An engine's snapshot of its cache cannot be used
        NoSnapshot = "no_snapshot",
        /// Nothing publishes at a configured address
        NotConnected = "not_connected",
        /// Two engines have one socket
        SharedSocket = "shared_socket",
        /// Two engines have one name
        SharedName = "shared_name",
        /// Some data-parallel ranks are not heard
        RanksUnheard = "ranks_unheard",
        /// Offloaded blocks expire early, for lack of memory
        ExpiredEarly = "expired_early",
        /// A message exceeds `ingest.message_bytes`
        TooLarge = "too_large",
        /// An offload tier's events are left out
        OddTier = "odd_tier",
    }
    Calls {
        /// More than 5% of `Score` calls fail
        ScoreFailing = "score_failing",
        /// A scorer refuses queries
        ScorerOverload = "scorer_overload",
        /// A picker routes without its overloaded scorers
        ScoreThrottling = "score_throttling",
        /// KV events cannot follow more than a quarter of the prompts
        PartialPrompts = "partial_prompts",
        /// Engines are saturated, or requests wait long
        RequestsWaiting = "requests_waiting",
        /// Conversations evict each other
        CacheThrashing = "cache_thrashing",
    }
    Readiness {
        /// A process is not ready
        NotReady = "not_ready",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_kind_has_a_name_of_its_own_that_needs_no_escaping() {
        for kind in FindingKind::ALL {
            let name = kind.as_str();
            let is_plain = |letter| matches!(letter, 'a'..='z' | '0'..='9' | '_');

            assert_eq!(FindingKind::named(name, Part::Unknown), *kind);
            assert!(name.chars().all(is_plain) && name != "unknown", "{name}");
        }
    }
}
