//! What all HTTP handlers of a scorer share.

use std::sync::Arc;

use super::instances::InstanceNames;
use crate::scorer::Scorer;

#[derive(Debug, Clone)]
pub(super) struct ScorerHttpState {
    pub(super) scorer: Arc<Scorer>,
    pub(super) instances: Arc<InstanceNames>,
}
