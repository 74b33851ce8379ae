//! [`ScoreAnswer`] to `ScoreResponse`.

use proto_model::Medium;

use crate::{EndpointScore, RouteKeys, ScoreAnswer, StoreStanding, v1};

impl ScoreAnswer {
    /// The answer as a message; `request_id` is the request's.
    #[must_use]
    pub fn into_response(self, request_id: String) -> v1::ScoreResponse {
        let mut sizes = self.endpoints.iter().map(|endpoint| endpoint.block_size);
        let first = sizes.next().unwrap_or(0);
        let block_size = if sizes.all(|size| size == first) {
            first
        } else {
            0
        };
        v1::ScoreResponse {
            request_id,
            model: self.model,
            lora: self.lora,
            prompt_tokens: self.prompt_tokens.unwrap_or(0),
            block_size,
            endpoints: self.endpoints.iter().map(Into::into).collect(),
            revision: self.revision.0,
            age_ms: self.age_ms,
            state: v1::ReplicaState::from(self.state).into(),
            warnings: self.warnings,
            unknown_candidates: self.unknown_candidates,
            error: None,
            token_ids: self.token_ids,
            stores: self.stores.iter().map(Into::into).collect(),
            route_keys: self.route_keys.into_iter().map(Into::into).collect(),
            prompt_blocks: self.prompt_blocks,
            prompt_tokens_estimated: self.prompt_tokens_estimated,
            prompt_extent: v1::PromptExtent::from(self.prompt_extent).into(),
        }
    }
}

impl From<RouteKeys> for v1::RouteKeys {
    fn from(list: RouteKeys) -> Self {
        Self {
            profile: v1::Profile::from(list.profile).into(),
            block_size: list.block_size,
            // Reuses the allocation.
            keys: list.keys.into_iter().map(|key| key.0).collect(),
        }
    }
}

impl From<&StoreStanding> for v1::StoreStanding {
    fn from(standing: &StoreStanding) -> Self {
        Self {
            cluster: standing.cluster.clone(),
            revision: standing.revision.0,
            age_ms: standing.age_ms,
            state: v1::ReplicaState::from(standing.state).into(),
        }
    }
}

impl From<&EndpointScore> for v1::EndpointScore {
    fn from(score: &EndpointScore) -> Self {
        Self {
            cluster: score.publisher.endpoint.cluster().to_owned(),
            address: score.publisher.endpoint.address().to_owned(),
            rank: score.publisher.rank.0,
            matched_blocks: score.matched_blocks,
            matched_tokens: score.matched_tokens(),
            reusable_tokens: score.reusable_tokens,
            by_medium: Some(v1::MediumTokens {
                gpu: score.on(Medium::Gpu),
                cpu: score.on(Medium::Cpu),
                disk: score.on(Medium::Disk),
                remote: score.on(Medium::Remote),
            }),
            score: score.score,
            trust: v1::Trust::from(score.trust).into(),
            incarnation: score.incarnation.0,
            block_size: score.block_size,
            profile: v1::Profile::from(score.profile).into(),
            last_event_us: score.last_event.0,
            speculative_tokens: score.speculative_tokens,
        }
    }
}
