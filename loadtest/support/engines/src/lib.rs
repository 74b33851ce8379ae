//! Simulated engines with real caches and real sockets, and a proxy that injects network faults.
//!
//! An [`Engine`] runs prompts through a [`Cache`] and publishes the changes as vLLM does, replay
//! socket included. Its cache is the ground truth that an index is compared with. This crate shares
//! no code with the index.
//!
//! [`simulator`] has whole vLLM servers without a model, with scheduler, HTTP interface and
//! metrics; `loadtest-engine-sim` runs them as a process.

mod cache;
mod engine;
mod feed;
mod payload;
mod prompts;
mod proxy;

pub use cache::Cache;
pub use engine::{Engine, Ports};
pub use feed::{Feed, FeedConnection};
pub use payload::{payload, stamp};
pub use prompts::{BLOCK_SIZE, Population, Prompt, local_hashes};
pub use proxy::{LinkQuality, Proxy};
