//! What is known about an engine, apart from its load and its state.

use std::net::IpAddr;
use std::sync::Arc;

use tokio::sync::watch;

use crate::{CacheSize, EngineLocation, EngineRevision, KvEventSockets, ModelList};

/// The engines of a pool that have been polled at least once. The channel signals a change only if
/// a description differs.
pub type Descriptions = watch::Receiver<Arc<[Arc<EngineDescription>]>>;

#[derive(Debug, Clone, PartialEq)]
pub struct EngineDescription {
    /// The pool's name for the engine.
    pub name: String,
    pub location: EngineLocation,
    pub revision: EngineRevision,
    /// `None` until the engine has listed its models.
    pub models: Option<Arc<ModelList>>,
    /// The data-parallel ranks that take the requests to this address, in order.
    pub ranks: Vec<u32>,
    pub cache_size: CacheSize,
    /// The engine's other nodes, as far as the pool lists them.
    pub nodes: Vec<IpAddr>,
    /// `None`: the engine does not say.
    pub event_sources: Option<Vec<KvEventSockets>>,
    /// Grows with each restart of the engine's process that is seen.
    pub run: u64,
    /// Whether the engine has the label `decode`, and there are prefill engines to compute its prompts.
    pub only_decodes: bool,
}
