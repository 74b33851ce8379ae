//! The methods of a scorer's gRPC services, as direct calls of the picker in its process.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use common_live::LiveViewHub;
use proto_api::{Failure, ScoreQuery, v1};
use router_decision::{ScorerApi, ScorerRequest};
use scorer_server::{Routes, Rpc, Scorer};

use crate::roles::scorer::ScorerRole;

pub(super) struct InProcessScorer {
    /// Otherwise the index may have the routes of other pickers and of earlier processes.
    is_index_in_memory: bool,
    scorer: Arc<Scorer>,
    routes: Arc<Routes>,
}

impl InProcessScorer {
    pub(super) fn new(role: &ScorerRole, is_index_in_memory: bool) -> Self {
        Self {
            is_index_in_memory,
            scorer: Arc::clone(&role.scorer),
            routes: Arc::clone(&role.routes),
        }
    }
}

#[async_trait]
impl ScorerApi for InProcessScorer {
    async fn score(
        &self,
        request: &ScorerRequest,
        timeout: Duration,
    ) -> Result<v1::ScoreResponse, Failure> {
        let query = ScoreQuery::try_from(request.request.clone()).map(|query| ScoreQuery {
            candidates: request.candidates.clone(),
            document: request.document.clone(),
            ..query
        });

        let outcome = self
            .scorer
            .score(Rpc::Score, query.map_err(Into::into), Some(timeout))
            .await?;
        Ok(outcome.into_response(String::new()))
    }

    fn knows_only_own_routes(&self, model: &str) -> bool {
        self.is_index_in_memory && self.scorer.scoring().has_only_routes(model)
    }

    async fn record(
        &self,
        request: v1::RecordRouteRequest,
        timeout: Duration,
    ) -> Result<(), Failure> {
        self.routes
            .record(request.try_into(), Some(timeout))
            .await?;
        Ok(())
    }

    async fn remove_endpoint(
        &self,
        request: v1::RemoveEndpointRequest,
        timeout: Duration,
    ) -> Result<(), Failure> {
        self.routes
            .remove(request.try_into(), Some(timeout))
            .await?;
        Ok(())
    }

    async fn sample_keys(
        &self,
        request: v1::SampleKeysRequest,
        _: Duration,
    ) -> Result<v1::KeySample, Failure> {
        self.scorer.sample_keys(request)
    }

    fn hub(&self) -> Option<Arc<LiveViewHub>> {
        Some(Arc::clone(self.scorer.hub()))
    }

    async fn is_serving(&self) -> bool {
        let mut replicas = self.scorer.scoring().replicas().iter();
        replicas.all(|replica| replica.is_complete())
    }
}
