//! Shared code for talking to inference engines such as vLLM and SGLang: their addresses, an HTTP
//! client, the capabilities of each kind of engine, and parsers for the versions and models that
//! engines report.

mod action;
mod cache_size;
mod client;
mod connector;
mod description;
mod event_names;
mod hybrid_cache;
mod identity;
mod idle;
#[cfg(feature = "in-memory")]
mod in_memory;
mod kind;
mod location;
mod metrics_layout;
mod model_list;
mod rank_header;
mod revision;
mod tcp;
mod tiers;
mod tls;
mod tls_failure;

pub use action::{Action, PauseState};
pub use cache_size::{CacheSize, tokens_in_blocks};
pub use client::{
    EngineApiKey, EngineCallError, EngineClient, EngineResponse, is_denied, is_transient,
};
pub use connector::{ConnectorsSeenInMetrics, KvConnector};
pub use description::{Descriptions, EngineDescription};
pub use event_names::names_in_events;
pub use hybrid_cache::is_hybrid_cache_metric;
pub use hyper::body::Bytes;
pub use identity::{EngineIdentity, Identification, KvEventSockets, RANKS_MAX, TransferRole};
pub use idle::{IdleConnections, send_or_reconnect};
#[cfg(feature = "in-memory")]
pub use in_memory::connect_in_memory;
pub use kind::{EngineCapabilities, EngineKind, MetricNames, PriorityConvention};
pub use location::{BaseUrl, EngineLocation, EngineScheme, EngineStream};
pub use metrics_layout::MetricsLayout;
pub use model_list::{ModelList, ServedModel};
pub use rank_header::{EngineRelease, RankHeaderApiGroup, RankHeaderMinVersions};
pub use revision::{EngineRevision, WeightsMatch, WeightsRevision};
pub use tcp::{DEFAULT_RESPONSE_PATIENCE, UserTimeout};
pub use tiers::OffloadTiers;
pub use tls::is_server_name;
pub use tls_failure::{TlsFailure, TlsFailureKind};
