//! llm-d's `indexer.v1.IndexerService`.

use std::collections::BTreeMap;

use proto_api::llmd::indexer_service_server::IndexerService;
use proto_api::llmd::{GetPodScoresRequest, GetPodScoresResponse, PodScore};
use proto_api::v1::ScoreRequest;
use proto_api::v1::score_request::Input;
use proto_api::{Candidate, ScoreQuery};
use proto_model::Medium;
use tonic::{Request, Response, Status};

use super::queued::arrival_of;
use super::service::GrpcService;
use crate::candidates::CandidateSet;
use crate::metrics::Rpc;
use crate::scoring::{ScoredEndpoint, SharedAddresses, UnencodedScoreResponse};
use crate::settings::Weights;
use crate::view::IndexReadView;

#[tonic::async_trait]
impl IndexerService for GrpcService {
    async fn get_pod_scores(
        &self,
        request: Request<GetPodScoresRequest>,
    ) -> Result<Response<GetPodScoresResponse>, Status> {
        let arrival = arrival_of(&request);
        let request = request.into_inner();
        let query = ScoreQuery::try_from(ScoreRequest {
            model: request.model_name,
            input: Some(Input::Text(request.prompt)),
            candidates: request.pod_identifiers,
            ..Default::default()
        });
        let scoring = self.scorer.scoring();
        let query = query.and_then(|mut query| {
            scoring.engines().resolve_aliases(&mut query.candidates)?;
            Ok(query)
        });
        let candidates = query
            .as_ref()
            .map(|query| query.candidates.clone())
            .unwrap_or_default();

        let query = query.map_err(Into::into);
        let outcome = self
            .scorer
            .score_arrived(Rpc::GetPodScores, query, arrival, None)
            .await?;

        let listed = outcome
            .scored_endpoints
            .iter()
            .map(|scored| &scored.publisher.endpoint);
        let view = IndexReadView::of(scoring.replicas());
        let shared = SharedAddresses::among(&view.directories(), listed);
        let scores = pod_scores(&outcome, &candidates, scoring.weights(), &shared);
        Ok(Response::new(GetPodScoresResponse { scores }))
    }
}

/// llm-d's score: the sum of the best medium's weight over the matched prefix blocks. Pods without
/// the first block are left out. A pod has the name that the request uses, or else its address,
/// with the cluster if several clusters have that address. A pod with several ranks gets the best
/// rank's score.
fn pod_scores(
    outcome: &UnencodedScoreResponse,
    candidates: &[Candidate],
    weights: &Weights,
    shared: &SharedAddresses,
) -> Vec<PodScore> {
    let set = CandidateSet::new(candidates);
    let mut scores: BTreeMap<String, f64> = BTreeMap::new();
    let mut add = |pod: String, score: f64| {
        let best = scores.entry(pod).or_default();
        *best = best.max(score);
    };

    for scored in outcome
        .scored_endpoints
        .iter()
        .filter(|scored| scored.held.matched > 0)
    {
        let score = weighted_blocks(scored, weights);
        if set.is_all() {
            add(shared.name(&scored.publisher.endpoint).into_owned(), score);
        }
        for index in set.matching(&scored.publisher) {
            add(candidates[index].to_string(), score);
        }
    }

    scores
        .into_iter()
        .map(|(pod, score)| PodScore { pod, score })
        .collect()
}

fn weighted_blocks(scored: &ScoredEndpoint, weights: &Weights) -> f64 {
    let weighted = |medium| weights.get(medium) * f64::from(scored.held.on[medium as usize]);
    Medium::ALL.into_iter().map(weighted).sum()
}
