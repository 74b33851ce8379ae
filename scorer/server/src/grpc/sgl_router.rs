//! sgl-router's `kv_indexer.v1.KVIndexer`. `loadtest/real_engines/predictions/README.md` names the source
//! that this follows.
//!
//! Each data-parallel rank has a match of its own, and the router takes an engine's longest. A
//! request that reaches another rank gets a shorter hit.
//!
//! The dashboard counts these calls, but no matched share, because a call does not give the
//! prompt's length.

use std::sync::Arc;

use parking_lot::Mutex;
use proto_api::sgl_router::kv_indexer_server::KvIndexer;
use proto_api::sgl_router::{
    ExternalKvPrefixMatch, MatchExternalKvPrefixRequest, MatchExternalKvPrefixResponse,
};
use proto_api::{Failure, FailureKind, Input, KeyForm, KeyList, ScoreQuery, limits};
use proto_model::Medium;
use tonic::{Request, Response, Status};

use super::queued::arrival_of;
use crate::error::ScoreError;
use crate::metrics::Rpc;
use crate::resolve::only;
use crate::scorer::Scorer;
use crate::scoring::ScoredEndpoint;

/// Has neither routes nor a store, so it cannot write to the index.
pub(super) struct SglRouterService {
    scorer: Arc<Scorer>,
    last_warning: Mutex<String>,
}

#[tonic::async_trait]
impl KvIndexer for SglRouterService {
    async fn match_external_kv_prefix(
        &self,
        request: Request<MatchExternalKvPrefixRequest>,
    ) -> Result<Response<MatchExternalKvPrefixResponse>, Status> {
        let arrival = arrival_of(&request);
        let keys = key_list(request.into_inner());
        let blocks_read = keys.values.len() as u32;

        let query = self
            .model()
            .map(|model| ScoreQuery::new(model, Input::Keys(keys)));
        let result = self
            .scorer
            .score_arrived(Rpc::SglRouter, query, arrival, None);
        let outcome = result
            .await
            .map_err(|failure| self.make_retryable(failure))?;

        let matches = self.matches(outcome.scored_endpoints);
        Ok(Response::new(MatchExternalKvPrefixResponse {
            best_prefix_blocks: matches.first().map_or(0, |best| best.matched_prefix_blocks),
            matches,
            blocks_read,
        }))
    }
}

impl SglRouterService {
    pub(super) fn new(scorer: Arc<Scorer>) -> Self {
        Self {
            scorer,
            last_warning: Mutex::default(),
        }
    }

    fn model(&self) -> Result<String, ScoreError> {
        if let Some(model) = &self.scorer.settings().sgl_router.model {
            return Ok(model.clone());
        }

        let catalog = self.scorer.models().catalog();
        let of_sglang = catalog.models().filter(|model| model.has_sglang_keys);
        let name = only(of_sglang.map(|model| model.name.as_str()));
        name.map(str::to_owned)
            .ok_or(ScoreError::SglRouterModelMissing)
    }

    /// The router routes by load if the indexer is unavailable, busy or late. After another status it
    /// fails its client's request. It logs no status message, so the scorer logs each new one.
    fn make_retryable(&self, failure: Failure) -> Failure {
        if failure.kind.retryable() {
            return failure;
        }

        let mut last_warning = self.last_warning.lock();
        if *last_warning != failure.message {
            last_warning.clone_from(&failure.message);
            tracing::warn!(%failure, "sgl-router gets no answer, and routes by load");
        }
        Failure::new(FailureKind::Unavailable, failure.message)
    }

    /// One match for each rank, the longest first. One of the router's policies reads only the first match of
    /// an address.
    fn matches(&self, mut scored_endpoints: Vec<ScoredEndpoint>) -> Vec<ExternalKvPrefixMatch> {
        scored_endpoints.retain(|scored| blocks_in_memory(scored) > 0);
        scored_endpoints.sort_by(|a, b| {
            let by_length = blocks_in_memory(b).cmp(&blocks_in_memory(a));
            by_length.then_with(|| a.publisher.cmp(&b.publisher))
        });

        let engines = self.scorer.engines();
        let served = engines.served();
        let as_match = |scored: &ScoredEndpoint| {
            let endpoint = &scored.publisher.endpoint;
            ExternalKvPrefixMatch {
                worker_address: served.urls.get(endpoint.address(), engines.settings.port),
                matched_prefix_blocks: blocks_in_memory(scored),
                worker_id: endpoint.to_string(),
            }
        };
        scored_endpoints.iter().map(as_match).collect()
    }
}

/// The protocol refuses no prompt for its length.
fn key_list(request: MatchExternalKvPrefixRequest) -> KeyList {
    let blocks_max = match request.max_blocks {
        0 => limits::KEYS,
        blocks => limits::KEYS.min(blocks as usize),
    };
    let hashes = request.hashes.into_iter().take(blocks_max);

    KeyList {
        values: hashes.map(|hash| hash as u64).collect(),
        form: KeyForm::EngineHash,
        block_size: None,
        prompt_tokens: None,
    }
}

/// A match names no medium. As in SGLang's own indexer, only GPU and host memory count.
fn blocks_in_memory(scored: &ScoredEndpoint) -> u32 {
    scored.held.within[Medium::Cpu as usize]
}
