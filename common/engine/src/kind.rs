//! What differs between kinds of engines, as one row for each kind.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::{EngineRelease, RankHeaderApiGroup, RankHeaderMinVersions};

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum EngineKind {
    Vllm,
    Sglang,
    TensorrtLlm,
    LlamaServer,
    Ollama,
    /// Any other server of OpenAI's API.
    #[default]
    Unknown,
}

#[derive(Debug)]
pub struct EngineCapabilities {
    pub name: &'static str,
    /// `owned_by` in its list of models.
    pub owner: Option<&'static str>,
    /// Whether it is known to refuse a request for a model that it does not have.
    pub checks_model_name: bool,
    /// A cheap route that answers 5xx while the engine takes no work.
    pub health: Option<&'static str>,
    /// Whether 503 at `health` means a pause or a shutdown rather than a failure.
    pub unhealthy_is_paused: bool,
    /// A route that answers 200 only if the engine can run its model. It may take 20 s. An older
    /// version answers 404.
    pub generation_check: Option<&'static str>,
    /// A route that answers `{"is_paused": ...}`.
    pub paused: Option<&'static str>,
    /// Routes that tell the version, newest first, and the field that has it.
    pub version: (&'static [&'static str], &'static str),
    pub metrics: Option<MetricNames>,
    pub priority: Option<PriorityConvention>,
    /// `None`: no release is known to ignore `x-data-parallel-rank`.
    pub rank_header: Option<RankHeaderMinVersions>,
    /// Whether it has a key for administration beside its API key.
    pub has_admin_key: bool,
    /// The segments that make a path of its API administration, such as `set_lora` in
    /// `/v1/set_lora`. Routes outside the API need no entry, because the gateway closes them all.
    pub administration: &'static [&'static str],
    /// Paths of its API that are administration with all below them, where the same segment is
    /// harmless in other paths.
    pub administration_paths: &'static [&'static str],
    /// Its routes below `/api` that are not administration.
    pub below_api: &'static [&'static str],
}

/// How a request states its priority: in a header, or in the field `priority` of its body.
#[derive(Debug)]
pub struct PriorityConvention {
    /// 1 if a higher number is earlier, -1 if a lower one is.
    pub earlier: i64,
    /// Takes precedence over the field on the routes that read this header.
    pub header: &'static str,
    /// Whether chats, completions, messages and responses read the header, without a setting.
    pub generation_reads_header: bool,
}

/// The metrics that are read. Names lack the prefix; an empty name is a metric that does not exist.
#[derive(Debug)]
pub struct MetricNames {
    pub path: &'static str,
    pub prefix: &'static str,
    pub waiting: &'static str,
    /// Further queues, of requests that wait for a KV transfer between prefill and decode.
    pub also_waiting: &'static [&'static str],
    pub running: &'static str,
    /// The share of the KV cache in use, newest name first.
    pub usage: [&'static str; 2],
    /// The counter of prompt tokens that came from a cache, newest name first.
    pub cached_tokens: [&'static str; 2],
    /// Whether a counter is listed only from its first use.
    pub omits_unused_counters: bool,
    /// Numbers that change while the engine computes, beside `usage`.
    pub work: &'static [&'static str],
    /// Whether a metric in `work` changes with every few tokens, and not only when a request ends.
    pub counts_tokens: bool,
}

const UNKNOWN: EngineCapabilities = EngineCapabilities {
    name: "unknown",
    owner: None,
    checks_model_name: false,
    health: Some("/health"),
    unhealthy_is_paused: false,
    generation_check: None,
    paused: None,
    version: (&[], ""),
    metrics: None,
    priority: None,
    rank_header: None,
    has_admin_key: false,
    administration: &[],
    administration_paths: &[],
    below_api: &[],
};

const VLLM: EngineCapabilities = EngineCapabilities {
    name: "vllm",
    owner: Some("vllm"),
    checks_model_name: true,
    generation_check: Some("/health_generate"),
    paused: Some("/is_paused"),
    priority: Some(PriorityConvention {
        earlier: -1,
        header: "x-vllm-priority",
        generation_reads_header: true,
    }),
    rank_header: Some(RankHeaderMinVersions {
        responses: EngineRelease(0, 33, 0),
        other: EngineRelease(0, 11, 1),
    }),
    administration: &[
        "abort_requests",
        "fault_tolerance",
        "load_lora_adapter",
        "unload_lora_adapter",
    ],
    version: (&["/version"], "version"),
    metrics: Some(MetricNames {
        path: "/metrics",
        prefix: "vllm:",
        also_waiting: &[],
        waiting: "num_requests_waiting",
        running: "num_requests_running",
        usage: ["kv_cache_usage_perc", "gpu_cache_usage_perc"],
        cached_tokens: ["prompt_tokens_cached_total", "prefix_cache_hits_total"],
        omits_unused_counters: false,
        work: &[
            "generation_tokens_total",
            "prompt_tokens_total",
            "iteration_tokens_total_count",
        ],
        counts_tokens: true,
    }),
    ..UNKNOWN
};

/// SGLang's `/health` generates a token, so `/ready` is asked instead.
const SGLANG: EngineCapabilities = EngineCapabilities {
    name: "sglang",
    owner: Some("sglang"),
    checks_model_name: false,
    health: Some("/ready"),
    unhealthy_is_paused: true,
    generation_check: Some("/health_generate"),
    priority: Some(PriorityConvention {
        earlier: 1,
        header: "x-override-priority",
        generation_reads_header: false,
    }),
    rank_header: Some(RankHeaderMinVersions {
        responses: EngineRelease(0, 5, 20),
        other: EngineRelease(0, 5, 10),
    }),
    has_admin_key: true,
    paused: None,
    administration: &["merge_lora_weights", "set_lora", "unmerge_lora_weights"],
    administration_paths: &[],
    below_api: &["chat", "generate", "show", "tags"],
    version: (&["/server_info", "/get_server_info"], "version"),
    metrics: Some(MetricNames {
        path: "/metrics",
        prefix: "sglang:",
        waiting: "num_queue_reqs",
        also_waiting: &[
            "num_decode_prealloc_queue_reqs",
            "num_decode_transfer_queue_reqs",
            "num_prefill_bootstrap_queue_reqs",
        ],
        running: "num_running_reqs",
        usage: ["token_usage", ""],
        cached_tokens: ["cached_tokens_total", ""],
        omits_unused_counters: true,
        work: &[
            "generation_tokens_total",
            "prompt_tokens_total",
            "realtime_tokens_total",
        ],
        counts_tokens: true,
    }),
};

const TENSORRT_LLM: EngineCapabilities = EngineCapabilities {
    name: "tensorrt-llm",
    owner: Some("tensorrt_llm"),
    administration: &["data_transceiver_state"],
    version: (&["/version"], "version"),
    metrics: Some(MetricNames {
        path: "/prometheus/metrics",
        prefix: "trtllm_",
        also_waiting: &[],
        waiting: "num_requests_waiting",
        running: "num_requests_running",
        usage: ["kv_cache_utilization", ""],
        cached_tokens: ["", ""],
        omits_unused_counters: false,
        work: &["request_success_total"],
        counts_tokens: false,
    }),
    ..UNKNOWN
};

const LLAMA_SERVER: EngineCapabilities = EngineCapabilities {
    name: "llama-server",
    owner: Some("llamacpp"),
    // These replay, end or steer the reply to another request, whoever has sent it.
    administration_paths: &["v1/chat/completions/control", "v1/stream", "v1/streams"],
    version: (&["/props"], "build_info"),
    metrics: Some(MetricNames {
        path: "/metrics",
        prefix: "llamacpp:",
        also_waiting: &[],
        waiting: "requests_deferred",
        running: "requests_processing",
        usage: ["kv_cache_usage_ratio", ""],
        cached_tokens: ["", ""],
        omits_unused_counters: false,
        work: &["n_decode_total", "tokens_predicted_total"],
        counts_tokens: false,
    }),
    ..UNKNOWN
};

const OLLAMA: EngineCapabilities = EngineCapabilities {
    name: "ollama",
    owner: Some("library"),
    checks_model_name: true,
    health: None,
    version: (&["/api/version"], "version"),
    below_api: &[
        "chat",
        "embed",
        "embeddings",
        "generate",
        "ps",
        "show",
        "tags",
        "version",
    ],
    ..UNKNOWN
};

impl EngineKind {
    pub const KNOWN: [Self; 5] = [
        Self::Vllm,
        Self::Sglang,
        Self::TensorrtLlm,
        Self::LlamaServer,
        Self::Ollama,
    ];

    #[must_use]
    pub fn traits(self) -> &'static EngineCapabilities {
        match self {
            Self::Vllm => &VLLM,
            Self::Sglang => &SGLANG,
            Self::TensorrtLlm => &TENSORRT_LLM,
            Self::LlamaServer => &LLAMA_SERVER,
            Self::Ollama => &OLLAMA,
            Self::Unknown => &UNKNOWN,
        }
    }

    /// Whether engines of this kind may have KV events that an ingestor reads.
    #[must_use]
    pub fn can_publish_events(self) -> bool {
        !matches!(self, Self::TensorrtLlm | Self::LlamaServer | Self::Ollama)
    }

    /// The first release that obeys the header on `route`, if `version` is known to be older.
    #[must_use]
    pub fn upgrade_for_ranks(
        self,
        version: &str,
        route: RankHeaderApiGroup,
    ) -> Option<EngineRelease> {
        let since = self.traits().rank_header.as_ref()?;
        let first = match route {
            RankHeaderApiGroup::Responses => since.responses,
            RankHeaderApiGroup::Other => since.other,
        };
        (EngineRelease::of(version)? < first).then_some(first)
    }
}

impl fmt::Display for EngineKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.traits().name)
    }
}
