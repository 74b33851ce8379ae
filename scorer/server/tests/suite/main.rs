//! The scorer as its callers see it.

mod best_holders;
mod common;
mod dialects;
mod engines;
mod errors;
mod fallback;
mod follow;
mod follow_histories;
mod golden;
mod grpc;
mod grpc_connections;
mod grpc_index;
mod http;
mod key_sample;
mod keying;
mod leases;
mod reports;
mod reuse;
mod routes_grpc;
mod routes_names;
mod routes_queue;
mod routes_scored;
mod scoring;
mod stores;
mod stores_listed;
mod tiers;
