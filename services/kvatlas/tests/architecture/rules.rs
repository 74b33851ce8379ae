//! The rules, as tables. A new crate or library gets its row here first.

/// Crates without a runtime, sockets or clocks.
pub(crate) const SYNC_CORES: [&str; 6] = [
    "proto-model",
    "indexer-state",
    "scorer-index",
    "scorer-prompt",
    "pool-load",
    "router-cost",
];

/// What would make a sync core asynchronous.
pub(crate) const ASYNC_LIBRARIES: [&str; 10] = [
    "async-trait",
    "axum",
    "futures",
    "hyper",
    "reqwest",
    "tokio",
    "tokio-stream",
    "tokio-util",
    "tonic",
    "zeromq",
];

/// TLS libraries and providers beside rustls with ring.
pub(crate) const FOREIGN_TLS: [&str; 5] = [
    "aws-lc-rs",
    "aws-lc-sys",
    "native-tls",
    "openssl",
    "openssl-sys",
];

/// The modules of `router/decision` that are the steps of a decision, in their order.
pub(crate) const DECISION_STEPS: [&str; 5] = ["admit", "filter", "prefix", "choose", "commit"];

/// The modules of `services/kvatlas/src/roles` that the index's roles consist of.
pub(crate) const INDEX_ROLES: [&str; 8] = [
    "ingestor",
    "no_picker",
    "open_store",
    "pool",
    "process",
    "scorer",
    "store",
    "warm_up",
];

/// A crate's `src`, or a module's folder, whose modules import each other in one direction.
pub(crate) struct ModuleOrder {
    pub(crate) folder: &'static str,
    /// Each imports only those before it, and nothing that their parent defines or re-exports.
    pub(crate) modules: &'static [&'static str],
}

pub(crate) const MODULE_ORDERS: &[ModuleOrder] = &[
    ModuleOrder {
        folder: "common/server/src",
        modules: &[
            "backoff",
            "cgroup",
            "memory",
            "escape",
            "audit",
            "dns",
            "long_waits",
            "reload",
            "http2",
            "socket",
            "config",
            "credential_file",
            "private_files",
            "metrics",
            "finding",
            "telemetry",
            "drain",
            "tls",
            "channel",
            "listener",
            "http",
            "failed_calls",
            "guard",
            "access",
            "admin",
            "port",
            "process_client",
            "proxy",
        ],
    },
    // The indexer.
    ModuleOrder {
        folder: "indexer/state/src",
        modules: &[
            "limits",
            "order",
            "slot_index",
            "table",
            "groups",
            "parked",
            "block_sizes",
            "learning_state",
            "deltas",
            "publisher",
            "shared_publisher",
            "routes",
            "changes",
            "stored",
            "messages",
            "tiers",
            "spaces",
            "parking",
            "layout",
            "learning",
            "drains",
            "leases",
            "state",
            "shares",
            "configure",
            "view",
            "image",
            "restore",
        ],
    },
    ModuleOrder {
        folder: "indexer/store/src",
        modules: &[
            "clocks",
            "fsync",
            "batch",
            "seam",
            "capacity",
            "agreement",
            "source",
            "settings",
            "watched_state",
            "disk",
            "embedded",
            "backup_http",
            "monitored_writer",
            "grpc",
            "conformance",
        ],
    },
    ModuleOrder {
        folder: "indexer/store-raft/src",
        modules: &[
            "runtime",
            "types",
            "disk",
            "settings",
            "host",
            "health",
            "status",
            "metrics",
            "state_machine",
            "rpc",
            "replay",
            "cluster",
            "proposals",
            "watch",
            "leadership",
            "membership",
            "admin",
            "node",
            "service",
            "tasks",
            "store",
            "bootstrap",
            "http",
            "remote_status",
            "followed_store",
            "member_findings",
            "recovery",
            "golden",
            "simulation",
        ],
    },
    ModuleOrder {
        folder: "indexer/store-redis/src",
        modules: &[
            "error",
            "expiry",
            "settings",
            "stored",
            "stream",
            "connection",
            "master",
            "link",
            "leases",
            "epoch",
            "budget",
            "memory",
            "metrics",
            "checkpoint",
            "follow",
            "negotiation",
            "group_commit",
            "commit",
            "store",
            "lazy",
        ],
    },
    ModuleOrder {
        folder: "indexer/ingest/src",
        modules: &[
            "address",
            "network",
            "random",
            "metrics",
            "decode",
            "settings",
            "findings",
            "zmtp",
            "translate",
            "order",
            "append",
            "lease",
            "pool_engine",
            "receive",
            "replay",
            "publishers",
            "driver",
            "monitor",
            "pool",
            "expiry",
            "report",
            "http",
            "warm_up",
            "ingestor",
            "simulation",
        ],
    },
    // The scorer.
    ModuleOrder {
        folder: "scorer/replica/src",
        modules: &[
            "settings",
            "freshness",
            "memory",
            "hosts",
            "leases",
            "groups",
            "directory",
            "layouts",
            "drains",
            "questions",
            "since_loss",
            "content",
            "observed",
            "replica",
            "replicas",
            "overflow",
            "lag_log",
            "follow",
        ],
    },
    ModuleOrder {
        folder: "scorer/server/src",
        modules: &[
            "runtime",
            "settings",
            "query_totals",
            "metrics",
            "panics",
            "token_list",
            "models",
            "error",
            "view",
            "candidates",
            "drains",
            "peers",
            "engines",
            "upper_bound",
            "silence",
            "trust",
            "listing",
            "resolve",
            "inbox",
            "prepare",
            "prompt_text",
            "scoring",
            "engine_tokens",
            "tickets",
            "missed_hits",
            "reported_hits",
            "collectors",
            "admission",
            "workers",
            "scorer",
            "routes",
            "reports",
            "linking",
            "sweeping",
            "unleased",
            "grpc",
            "http",
        ],
    },
    ModuleOrder {
        folder: "scorer/server/src/engines",
        modules: &[
            "render",
            "call",
            "probes",
            "template",
            "names",
            "renderings",
            "clients",
            "publisher_clients",
            "latency",
            "answers",
            "comparisons",
            "agreement",
            "probe_record",
            "described",
            "model_engine",
            "adapters",
            "replaced_adapters",
            "aliases",
            "urls",
            "other_hashes",
            "cache_sizes",
            "hybrid_caches",
            "unreported",
            "served",
            "registry",
            "pool_facts",
            "watch",
        ],
    },
    ModuleOrder {
        folder: "scorer/server/src/peers",
        modules: &[
            "density",
            "key_sample",
            "sampler",
            "key_set",
            "samples",
            "sync",
        ],
    },
    ModuleOrder {
        folder: "scorer/server/src/peers/sync",
        modules: &["source", "gateways", "scorers"],
    },
    ModuleOrder {
        folder: "scorer/server/src/engines/watch",
        modules: &["probe_series", "probing"],
    },
    ModuleOrder {
        folder: "scorer/server/src/scoring",
        modules: &[
            "keys",
            "lookup",
            "answer",
            "tiers",
            "peers",
            "estimates",
            "text_blocks",
            "mixed_pool",
        ],
    },
    ModuleOrder {
        folder: "scorer/server/src/scoring/lookup",
        modules: &[
            "index_query",
            "reuse",
            "markers",
            "layout",
            "matches",
            "gaps",
            "trace",
            "best_holders",
        ],
    },
    ModuleOrder {
        folder: "scorer/server/src/scoring/answer",
        modules: &[
            "matched",
            "scored_endpoint",
            "doubtful_blocks",
            "shared_names",
        ],
    },
    ModuleOrder {
        folder: "scorer/server/src/engine_tokens",
        modules: &["budget", "publishers", "selection", "asking", "compare"],
    },
    ModuleOrder {
        folder: "scorer/server/src/routes",
        modules: &["error", "names", "queue"],
    },
    ModuleOrder {
        folder: "scorer/server/src/linking",
        modules: &["budget", "recent", "search", "findings"],
    },
    ModuleOrder {
        folder: "scorer/server/src/grpc",
        modules: &[
            "settings",
            "failures",
            "headers",
            "counting",
            "health",
            "port",
            "extra_services",
            "service",
            "queued",
            "score_stream",
            "scorer",
            "pods",
            "sgl_router",
            "index",
            "routes",
            "drains",
            "live_view",
        ],
    },
    ModuleOrder {
        folder: "scorer/server/src/admission",
        modules: &[
            "arrival",
            "lane",
            "bytes",
            "body",
            "overload",
            "queue",
            "large_prompts",
        ],
    },
    ModuleOrder {
        folder: "scorer/server/src/http",
        modules: &[
            "advice",
            "json",
            "instances",
            "state",
            "answer",
            "score",
            "record",
            "listing",
            "dialects",
        ],
    },
    ModuleOrder {
        folder: "scorer/prompt/src",
        modules: &[
            "budget",
            "causes",
            "engine",
            "json",
            "limits",
            "long_texts",
            "values",
            "reasoning",
            "serving",
            "token_cache",
            "read",
            "conversation",
            "render",
            "harmony",
            "prompt",
            "model",
            "hub",
            "library",
        ],
    },
    ModuleOrder {
        folder: "scorer/analytics/src",
        modules: &[
            "counters",
            "observed_index",
            "seen_blocks",
            "savings",
            "decisions",
            "history",
        ],
    },
    // The services.
    ModuleOrder {
        folder: "services/overview/src",
        modules: &[
            "onsets",
            "names",
            "trust",
            "learning",
            "cluster",
            "coverage",
            "findings",
            "history",
            "index_history",
            "comparison",
            "fleet",
            "store_nodes",
            "overview",
            "publish",
            "relay",
            "dashboard",
        ],
    },
];

/// Which packages of ours a package may import.
pub(crate) struct Allowed {
    normal: &'static [&'static str],
    /// In tests also these.
    tests: &'static [&'static str],
}

/// Stands for every package.
const ANYTHING: &[&str] = &["*"];
const MODEL: &[&str] = &["proto-model"];
/// For every server of ours.
const SERVER: &str = "common-server";
/// For all that take part in the live view.
const OPENAI: &str = "common-openai";
const LIVE: &str = "common-live";
/// For all that talk to engines.
const ENGINE: &str = "common-engine";
/// For the tests that need an engine.
const SCRIPTED_ENGINE: &str = "loadtest-scripted-engine";
/// For all that start `kvatlas` processes.
const TESTBED: &str = "loadtest-testbed";

impl Allowed {
    pub(crate) fn normal(&self, name: &str) -> bool {
        covers(self.normal, name)
    }

    pub(crate) fn in_tests(&self, name: &str) -> bool {
        self.normal(name) || covers(self.tests, name)
    }
}

fn covers(names: &[&str], name: &str) -> bool {
    names.contains(&"*") || names.contains(&name)
}

/// The rule of a package; `None` if it has none yet.
pub(crate) fn imports_of(package: &str) -> Option<Allowed> {
    let (normal, tests): (&[&str], &[&str]) = match package {
        "proto-model" => (&[], &[]),
        "proto-api" => (MODEL, &[]),
        "indexer-state" | "scorer-index" | "scorer-prompt" => (MODEL, &[]),
        // Its tests switch on a feature of its own.
        "indexer-store" => (
            &["proto-model", "proto-api", "indexer-state", SERVER],
            &["indexer-store"],
        ),
        // It declares section `ingest`; `indexer-store` brings `common-server` along anyway.
        "indexer-ingest" => (
            &["proto-model", "indexer-store", SERVER],
            &["indexer-state", "scorer-index", "simulator"],
        ),
        "indexer-store-raft" => (
            &[
                "proto-model",
                "proto-api",
                "indexer-state",
                "indexer-store",
                SERVER,
            ],
            &["simulator"],
        ),
        "indexer-store-redis" => (
            &[
                "proto-model",
                "indexer-state",
                "indexer-store",
                "common-server",
            ],
            &["simulator"],
        ),
        // It sees a replica only through a trait.
        "scorer-analytics" => (&["proto-model", "proto-api", SERVER], &["scorer-index"]),
        "scorer-replica" => (
            &[
                "proto-model",
                "proto-api",
                "indexer-store",
                "scorer-analytics",
                "scorer-index",
            ],
            &[],
        ),
        "scorer-server" => (
            &[
                "proto-model",
                "proto-api",
                "indexer-store",
                "scorer-analytics",
                "scorer-index",
                "scorer-prompt",
                "scorer-replica",
                OPENAI,
                LIVE,
                SERVER,
                ENGINE,
            ],
            &["indexer-state"],
        ),
        OPENAI => (&["proto-api"], &[]),
        "pool-load" => (&[], &[]),
        "pool-discovery" => (&["proto-model", SERVER, ENGINE], &["simulator"]),
        "pool-monitor" => (
            &["pool-load", "pool-discovery", SERVER, ENGINE],
            &[SCRIPTED_ENGINE],
        ),
        "router-cost" => (&["proto-model", "pool-load"], &[]),
        // Its tests of P2P sources also go through `Pick`, with the same double of a scorer.
        "router-decision" => (
            &[
                "proto-api",
                "router-cost",
                "pool-load",
                "pool-discovery",
                "pool-monitor",
                OPENAI,
                LIVE,
                SERVER,
                ENGINE,
            ],
            &["router-pick-api", "simulator"],
        ),
        "router-ext-proc" => (
            &["router-decision", "pool-monitor", OPENAI, SERVER],
            &[ENGINE],
        ),
        "router-gateway" => (
            &[
                "router-decision",
                "pool-discovery",
                "pool-monitor",
                OPENAI,
                SERVER,
                ENGINE,
            ],
            &["proto-api", LIVE, SCRIPTED_ENGINE],
        ),
        "router-pick-api" => (
            &[
                "proto-api",
                "router-decision",
                "pool-discovery",
                "pool-monitor",
                OPENAI,
                SERVER,
            ],
            &[ENGINE],
        ),
        "router-admin" => (
            &[
                "proto-model",
                "proto-api",
                "router-cost",
                "pool-load",
                "router-decision",
                "pool-discovery",
                "pool-monitor",
                LIVE,
                SERVER,
                ENGINE,
            ],
            &[],
        ),
        SERVER => (&[], &[]),
        ENGINE => (&[SERVER], &[ENGINE]),
        LIVE => (&["proto-api", SERVER], &[]),
        "services-config" => (
            &[
                "proto-api",
                "proto-model",
                "indexer-ingest",
                "indexer-store",
                "indexer-store-raft",
                "indexer-store-redis",
                "router-decision",
                "pool-discovery",
                "router-gateway",
                "scorer-prompt",
                "scorer-server",
                SERVER,
            ],
            &[ENGINE],
        ),
        // It is given the parts of a process, and knows neither roles nor the configuration.
        "services-overview" => (
            &[
                "proto-api",
                "indexer-ingest",
                "indexer-store",
                "indexer-store-raft",
                "router-admin",
                "router-decision",
                "pool-monitor",
                "scorer-analytics",
                "scorer-server",
                ENGINE,
                LIVE,
                SERVER,
            ],
            &[],
        ),
        "services-commands" => (
            &[
                "proto-api",
                "proto-model",
                "indexer-ingest",
                "indexer-store-raft",
                "router-admin",
                "router-decision",
                "pool-discovery",
                "router-gateway",
                "pool-monitor",
                OPENAI,
                "scorer-analytics",
                "scorer-prompt",
                "scorer-server",
                "services-config",
                "services-overview",
                ENGINE,
                SERVER,
            ],
            &["indexer-store"],
        ),
        "kvatlas" => (ANYTHING, &[]),
        // Engines know the wires only.
        "simulator" | SCRIPTED_ENGINE => (&[], &[]),
        "loadtest-engines" => (&["simulator"], &[TESTBED]),
        // It knows the program only from outside, so that it also starts other releases.
        TESTBED => (&["simulator"], &[]),
        "loadtest-chaos" => (
            &[
                "proto-api",
                "proto-model",
                "loadtest-engines",
                "simulator",
                TESTBED,
            ],
            &[],
        ),
        // Steps of the product are measured one by one, and run in virtual time.
        "loadtest-bench" => (ANYTHING, &[]),
        _ => return None,
    };
    Some(Allowed { normal, tests })
}

/// The packages that may use a library; `None` if all may.
pub(crate) fn owners_of(library: &str) -> Option<&'static [&'static str]> {
    Some(match library {
        "zeromq" => &["indexer-ingest", "kvatlas"],
        "rmp" | "rmp-serde" | "rmpv" => &["indexer-ingest"],
        "bitcannon" | "tokenizers" => &["scorer-prompt"],
        "minijinja" | "minijinja-contrib" => &["scorer-prompt"],
        // The hub's files, the operator's commands, and the demo's users.
        "ureq" => &["scorer-prompt", "services-commands", "kvatlas"],
        // The picker reads Envoy's messages in bounds of its own.
        "prost" | "prost-types" => &["proto-api", "router-ext-proc"],
        "protox" | "tonic-prost" | "tonic-prost-build" => &["proto-api"],
        // Stored formats, and the readings that pickers share.
        "postcard" => &[
            "indexer-store",
            "indexer-store-raft",
            "indexer-store-redis",
            "pool-monitor",
        ],
        "serde-saphyr" => &["common-server"],
        // Servers with limits of their own; engines asked.
        "hyper" | "hyper-util" => &["common-engine", "common-server", "router-gateway"],
        "tracing-subscriber"
        | "opentelemetry"
        | "opentelemetry_sdk"
        | "opentelemetry-otlp"
        | "tracing-opentelemetry" => &["common-server"],
        // The configuration declares `--config`, `--set` and the values of `--role`.
        "clap" => &["services-commands", "services-config"],
        "clap_complete" => &["services-commands"],
        "envoy-types" => &["router-ext-proc"],
        // Metrics are declared at its `Registry`. The simulator shows those of vLLM.
        "prometheus-client" => &["common-server", "simulator"],
        "shlex" | "x509-parser" => &["common-server"],
        "rcgen" => &["common-server", "router-ext-proc"],
        "openraft" | "openraft-rt-tokio" | "sled" => &["indexer-store-raft"],
        "redis" => &["indexer-store-redis"],
        "kube" | "k8s-openapi" => &["pool-discovery"],
        _ => return None,
    })
}

/// A `clippy.toml` below the root's, which it replaces for its crates.
pub(crate) struct ClippyFile {
    pub(crate) file: &'static str,
    /// Bans of the root that need not hold here.
    pub(crate) may_lift: &'static [&'static str],
    /// Bans that must hold here beside the root's.
    pub(crate) must_ban: &'static [&'static str],
}

const ENVIRONMENT: &[&str] = &["\"std::env::var\"", "\"std::env::vars\""];
const CLOCKS: &[&str] = &["std::time::SystemTime::now", "std::time::Instant::now"];

/// `scorer-prompt` is not among them: chat templates may ask for the date.
pub(crate) const CLIPPY_FILES: [ClippyFile; 8] = [
    ClippyFile {
        file: "common/server/clippy.toml",
        may_lift: ENVIRONMENT,
        must_ban: &[],
    },
    ClippyFile {
        file: "services/clippy.toml",
        may_lift: ENVIRONMENT,
        must_ban: &[],
    },
    // Its build script gets its folder from cargo's variables.
    ClippyFile {
        file: "proto/api/clippy.toml",
        may_lift: ENVIRONMENT,
        must_ban: &[],
    },
    sync_core("proto/model/clippy.toml"),
    sync_core("scorer/index/clippy.toml"),
    sync_core("pool/load/clippy.toml"),
    sync_core("router/cost/clippy.toml"),
    ClippyFile {
        file: "indexer/state/clippy.toml",
        may_lift: &[],
        must_ban: &[
            "std::time::SystemTime::now",
            "std::time::Instant::now",
            "std::collections::HashMap",
            "hashbrown::HashMap::iter",
        ],
    },
];

const fn sync_core(file: &'static str) -> ClippyFile {
    ClippyFile {
        file,
        may_lift: &[],
        must_ban: CLOCKS,
    }
}
