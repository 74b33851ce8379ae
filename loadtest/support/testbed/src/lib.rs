//! Starts deployments of real processes for tests, benchmarks and the failure suite.
//!
//! A [`Testbed`] has what the processes of a deployment share: the program, a folder and common
//! settings. It prepares a [`Server`] for each process, on free ports of 127.0.0.1. The caller adds
//! settings and flags, starts the server, and then asks, signals or restarts it. A server is killed when
//! it is dropped, and the folder goes with the last server.
//!
//! `docs/contributing/testing.md` has examples. The crate knows `kvatlas` only by its command line
//! and its ports, so it also starts other releases.

pub mod blocking;
mod certificates;
mod cgroup;
mod credentials;
mod folder;
pub mod grpc;
mod harness;
pub mod http;
mod log;
mod memory;
mod metrics;
mod role;
mod server;
mod stores;
mod testbed;
mod wait;

pub use certificates::Certificates;
pub use cgroup::Cgroup;
pub use credentials::Credentials;
pub use harness::{kvatlas_for_tests, until_interrupted};
pub use log::Log;
pub use memory::ResidentMemory;
pub use metrics::Metrics;
pub use role::{Port, Role};
pub use rustix::process::Signal;
pub use server::{Server, start_all};
pub use simulator::process::{free_port, free_ports, loopback};
pub use stores::{bootstrap, raft_store, redis_store};
pub use testbed::Testbed;
pub use wait::{LIMIT, eventually, retry, retry_promptly};
