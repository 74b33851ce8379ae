//! What all gRPC services of a scorer share.

use std::sync::Arc;

use indexer_store::IndexWatch;
use tokio_util::sync::CancellationToken;

use crate::reports::Reports;
use crate::routes::Routes;
use crate::scorer::Scorer;

/// Implements all services but sgl-router's, one per file.
pub(super) struct GrpcService {
    pub(super) scorer: Arc<Scorer>,
    pub(super) routes: Arc<Routes>,
    pub(super) reports: Arc<Reports>,
    /// In the order of the scorer's replicas.
    pub(super) stores: Vec<Arc<dyn IndexWatch>>,
    pub(super) stop: CancellationToken,
}
