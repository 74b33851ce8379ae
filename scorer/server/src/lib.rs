//! The scorer service: takes a prompt over gRPC or HTTP, and answers how much of it each engine has
//! cached.
//!
//! A module imports only those in earlier rows, and those before it in its own row. The architecture
//! test checks this order, and those inside the modules' folders.
//!
//! | layer | modules |
//! |---|---|
//! | settings and tools | `runtime`, `settings`, `query_totals`, `metrics`, `panics` |
//! | the models | `models`, `error` |
//! | the index, from `scorer-replica` | `view`, `candidates`, `drains` |
//! | other clusters | `peers` |
//! | the engines | `engines`, `upper_bound`, `silence`, `trust`, `listing` |
//! | one query | `resolve`, `inbox`, `prepare`, `prompt_text`, `scoring`, `engine_tokens`, `tickets` |
//! | pickers' decisions | `reported_hits`, `missed_hits` |
//! | all queries | `collectors`, `admission`, `scorer` |
//! | writing to the stores | `routes`, `reports`, `linking`, `sweeping`, `unleased` |
//! | front ends | `grpc`, `http` |
//!
//! The path of a query:
//!
//! | step | module |
//! |---|---|
//! | receive | `grpc`, `http` |
//! | wait for CPU time, or be refused | `admission` |
//! | choose a thread, keep the deadline | `scorer` |
//! | run the steps below | `scoring` |
//! | read, resolve the model, render, tokenize | `prepare`, with `resolve` and `models/tokenize` |
//! | key | `scoring/keys` |
//! | look up | `scoring/lookup`, with `candidates` and `scorer-index` |
//! | answer | `scoring/answer`, with `trust` |
//! | add estimates and a ticket | `scoring/estimates` with `prompt_text`, and `tickets` |
//!
//! A query waits for the network only if `engine_tokens` asks an engine for token ids.
//!
//! Queries also repair the index after missed KV events. `scoring` leaves each prompt in the `inbox`,
//! `linking` searches it for the parent blocks that a store asks for, and `routes` appends what was
//! found to that store.

mod admission;
mod candidates;
mod collectors;
mod drains;
mod engine_tokens;
mod engines;
mod error;
mod grpc;
mod http;
mod inbox;
mod linking;
mod listing;
mod metrics;
mod missed_hits;
mod models;
mod panics;
mod peers;
mod prepare;
mod prompt_text;
mod query_totals;
mod reported_hits;
mod reports;
mod resolve;
mod routes;
mod runtime;
mod scorer;
mod scoring;
mod settings;
mod silence;
mod sweeping;
mod tickets;
mod token_list;
mod trust;
mod unleased;
mod upper_bound;
mod view;
mod workers;

pub use engines::{
    AdapterPaths, Engines, OTHER_HITS, PoolMembership, Probe, TokenizeError, adapter_paths,
};
pub use error::{OverloadCause, ScoreError};
pub use grpc::{
    ExtraServices, GrpcSettings, GrpcSetupError, serve as serve_grpc, serve_sgl_router,
};
pub use http::{InstanceNames, json, record_route, routes as http_routes};
pub use linking::link_blocks;
pub use listing::{index_listing, stats as index_stats};
pub use metrics::{Rpc, ScorerMetrics};
pub use models::{
    ModelCatalog, ModelSettings, Models, ModelsSettings, PromptTokenizers, PromptsError,
};
pub use peers::{
    GatewaySampleSource, KeySampler, PeerGateways, PeerSample, PeerSamples, SampleFailure,
    SampleSource, ScorerSampleSource, SilentAndDepartedEngines, follow_peer,
};
pub use query_totals::{QueryTotals, TypicalFailure};
pub use reports::Reports;
pub use routes::{RouteWriterTask, Routes};
pub use runtime::ScoringRuntime;
pub use scorer::Scorer;
pub use scorer_replica::{
    FollowSettings, KnownPublisher, PublisherDirectory, Replica, ReplicaContent, ReplicaListError,
    Replicas, RevisionWentBack,
};
pub use scoring::{KeyCache, KeyCacheStats, ScoredEndpoint, Scoring, UnencodedScoreResponse};
pub use settings::{
    EngineSettings, PeerScorerSettings, ScorerSettings, SglRouterSettings, SharedTierSettings,
    Weights,
};
pub use silence::{CacheCounters, EngineCacheCounterSample, SilenceCheck};
pub use sweeping::sweep_stale_entries;
pub use unleased::report_unleased;
