//! A scorer for which the P2P sources hold most of every prompt, and other engines nothing.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use common_live::LiveViewHub;
use proto_api::{Failure, v1};
use router_decision::{ScorerApi, ScorerRequest};

use crate::fleet::Fleet;
use crate::recordings::PROMPT_TOKENS;

pub(crate) const HELD_TOKENS: u32 = 800;
const BLOCK_TOKENS: u32 = 16;

pub(crate) struct FixedScorer {
    answer: v1::ScoreResponse,
    pub(crate) hub: Option<Arc<LiveViewHub>>,
}

impl FixedScorer {
    pub(crate) fn new(fleet: &Fleet, cluster: usize) -> Self {
        let sources = fleet
            .engines_of(cluster)
            .filter(|engine| engine.is_p2p_source());
        let scores = sources.map(|source| v1::EndpointScore {
            cluster: "default".to_owned(),
            address: source.address().to_string(),
            matched_blocks: HELD_TOKENS / BLOCK_TOKENS,
            reusable_tokens: HELD_TOKENS,
            servable_tokens: HELD_TOKENS,
            score: f64::from(HELD_TOKENS) / f64::from(PROMPT_TOKENS),
            block_size: BLOCK_TOKENS,
            profile: v1::Profile::Content.into(),
            ..Default::default()
        });

        let answer = v1::ScoreResponse {
            prompt_tokens: PROMPT_TOKENS,
            endpoints: scores.collect(),
            unlisted_blocks: Some(0),
            ..Default::default()
        };
        Self { answer, hub: None }
    }
}

#[async_trait]
impl ScorerApi for FixedScorer {
    async fn score(&self, _: &ScorerRequest, _: Duration) -> Result<v1::ScoreResponse, Failure> {
        Ok(self.answer.clone())
    }

    fn hub(&self) -> Option<Arc<LiveViewHub>> {
        self.hub.clone()
    }

    async fn is_serving(&self) -> bool {
        true
    }

    async fn record(&self, _: v1::RecordRouteRequest, _: Duration) -> Result<(), Failure> {
        Ok(())
    }

    async fn remove_endpoint(
        &self,
        _: v1::RemoveEndpointRequest,
        _: Duration,
    ) -> Result<(), Failure> {
        Ok(())
    }
}
