//! What a scorer says of an engine's trust and of its misses.

use std::sync::Arc;

use common_server::metrics::Registry;
use proto_api::v1::{self, ScoreResponse};
use proto_api::{Input, PromptCheckpoint, ScoreQuery};
use proto_model::TokenId;
use scorer_server::{InstanceNames, Scorer, http_routes, index_listing};

use super::World;
use super::http::get;

/// Each endpoint's trust and reason, such as `suspect upper_bound`. The answer, the listing and the
/// metrics must agree on them.
pub(crate) fn agreed_trust(scorer: &Scorer, answer: &ScoreResponse) -> Vec<String> {
    let (listing, _) = index_listing(scorer.engines()).expect("listed");
    let mut registry = Registry::default();
    scorer.register(&mut registry);
    let metrics = registry.encode().expect("encoded");

    let mut agreed = Vec::new();
    for scored in &answer.endpoints {
        let listed = listing
            .iter()
            .find(|listed| listed.address == scored.address);
        let listed = listed.map(|listed| (listed.trust(), listed.trust_reason()));
        assert_eq!(listed, Some((scored.trust(), scored.trust_reason())));

        let trust = scored.trust().as_str();
        let reason = match scored.trust_reason().as_str() {
            "unknown" => "none",
            reason => reason,
        };
        let labels = format!(r#"{{trust="{trust}",reason="{reason}"}}"#);
        assert!(metrics.contains(&labels), "{metrics}");
        agreed.push(format!("{trust} {reason}"));
    }
    agreed
}

/// The reason that `kvatlas report` gives if `engine` computes all of this prompt of the model `m`.
pub(crate) async fn reason_of_miss(world: &World, prompt: Vec<TokenId>, engine: &str) -> String {
    let query = ScoreQuery {
        include_trace: true,
        ..ScoreQuery::new("m", Input::Tokens(prompt))
    };
    let answer = world.score(query).await.expect("an answer");
    let own = answer
        .endpoints
        .iter()
        .find(|scored| scored.address == engine);

    world.scorer.report(vec![v1::Decision {
        number: answer.revision,
        decided_at_ms: answer.revision,
        model: "m".to_owned(),
        mode: "tracking".to_owned(),
        prompt_tokens: answer.prompt_tokens,
        endpoints: vec![v1::ConsideredEndpoint {
            address: engine.to_owned(),
            cached_tokens: own.map_or(0, |scored| scored.reusable_tokens),
            ..Default::default()
        }],
        marks: PromptCheckpoint::pack([PromptCheckpoint::default()].into_iter()),
        trace: answer.trace.expect("a trace").encoded(),
        result: Some(v1::DecisionResult {
            served_by: engine.to_owned(),
            status: Some(200),
            cached_tokens: Some(0),
            ..Default::default()
        }),
        ..Default::default()
    }]);

    let routes = http_routes(Arc::clone(&world.scorer), InstanceNames::default());
    let (_, page) = get(&routes, "/v1/decisions").await;
    let reason = page["decisions"][0]["causes"]["reasons"][0].as_str();
    reason.expect("a reason").to_owned()
}
