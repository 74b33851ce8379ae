//! The scorer as a service.
//!
//! The path of a query, by file:
//!
//! | step | file |
//! |---|---|
//! | receive | `grpc`, `http` |
//! | admit, choose a thread, keep the deadline | `scorer` |
//! | resolve the model and the candidates | `scoring/resolve` |
//! | read, render, tokenize | `tokenize`, with `scorer-prompt` |
//! | key | `scoring/keys` |
//! | look up | `scoring/lookup`, with `scorer-index` |
//! | answer | `scoring/answer`, with `trust` |
//!
//! `replica` keeps the index current from a store. `routes` records where requests went. An answer
//! waits for the network only if `engines` is set to ask an engine for token ids. `key_sample` is
//! kept for peers. The live view is in `common-live`, and pickers' decisions go to `scorer-analytics`.
//! `linking` finds the blocks whose events the index has missed in the prompts of queries.

mod collectors;
mod compat;
mod drains;
mod engines;
mod grpc;
mod http;
mod key_sample;
mod linking;
mod listing;
mod metrics;
mod missed_hits;
mod models;
mod panics;
mod peer_sync;
mod query_totals;

mod routes;
mod runtime;
mod scorer;
mod scoring;
mod settings;
mod sweeping;
mod tokenize;
mod trust;

pub use engines::{AdapterPaths, OTHER_HITS, Probe, TokenizeError, adapter_paths};
pub use grpc::{GrpcError, GrpcSettings, MoreServices, serve as serve_grpc};
pub use http::{InstanceNames, json, record_route, routes as http_routes};
pub use key_sample::KeySampler;
pub use linking::link_blocks;
pub use listing::{index_listing, stats as index_stats};
pub use metrics::{Rpc, ScorerMetrics};
pub use models::{ModelCatalog, ModelSettings, ModelsSettings};
pub use peer_sync::{PeerGateways, follow_peer};
pub use query_totals::QueryTotals;
pub use routes::{RouteWriting, Routes};
pub use runtime::ScoringRuntime;
pub use scorer::Scorer;
pub use scorer_replica::{
    Content, Directory, FollowSettings, KnownPublisher, Replica, Replicas, ReplicasError,
    RevisionWentBack,
};
pub use scoring::{KeyCache, KeyCacheStats, Outcome, Row, ScoreError, Scoring, Weights};
pub use scoring::{PeerSample, PeerSamples, SharedTierSettings};
pub use settings::{EngineSettings, ScorerSettings};
pub use sweeping::sweep_ghosts;
pub use tokenize::{Prompts, PromptsError};
