//! A publisher's KV-cache groups.

use std::collections::VecDeque;
use std::sync::Arc;

use proto_model::{CacheLayout, EngineHash, KeySpace};
use tokio::time::Instant;

/// What a publisher's current holder has announced of its KV-cache groups.
#[derive(Debug, Clone, Default)]
pub(crate) struct AnnouncedGroups {
    /// Its spaces of markers.
    pub(crate) spaces: Vec<KeySpace>,
    /// The model and the layout of `spaces`. Publishers with equal layouts share one.
    pub(crate) layout: Option<(String, Arc<CacheLayout>)>,
    /// Its open questions in inner spaces, oldest first.
    pub(crate) questions: VecDeque<(EngineHash, Instant)>,
}
