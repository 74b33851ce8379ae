//! Shared by all KVAtlas servers: listeners, TLS, limits on clients, telemetry, configuration,
//! findings and graceful shutdown.
//!
//! This crate imports no other crate of the workspace, so all of them can use it.

pub mod access;
pub mod admin;
pub mod audit;
pub mod backoff;
pub mod cgroup;
pub mod channel;
pub mod config;
pub mod credential_file;
pub mod dns;
pub mod drain;
pub mod escape;
pub mod failed_calls;
pub mod finding;
pub mod guard;
pub mod http;
pub mod http2;
pub mod listener;
pub mod long_waits;
pub mod memory;
pub mod metrics;
pub mod port;
pub mod private_files;
pub mod process_client;
pub mod proxy;
pub mod reload;
pub mod socket;
pub mod telemetry;
pub mod tls;
