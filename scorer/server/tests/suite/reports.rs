//! The sums of the decisions that pickers report.

use std::sync::Arc;

use parking_lot::Mutex;
use proto_api::v1::{ConsideredEndpoint, Decision, DecisionResult};
use proto_api::{DecisionCounter, PromptCheckpoint};
use proto_model::Medium;
use scorer_server::{InstanceNames, http_routes};

use crate::common::http::get;
use crate::common::{World, publisher, space, stored, tokens};

fn ended(number: u64, model: &str) -> Decision {
    Decision {
        number,
        model: model.to_owned(),
        prompt_tokens: 100,
        endpoints: vec![ConsideredEndpoint::default()],
        marks: PromptCheckpoint::pack([PromptCheckpoint::default()].into_iter()),
        result: Some(DecisionResult {
            status: Some(200),
            ..Default::default()
        }),
        ..Default::default()
    }
}

/// Requests, and results.
#[derive(Debug, Default)]
struct Counted(Mutex<(u32, u32)>);

impl DecisionCounter for Counted {
    fn count(&self, decision: &Decision, is_new: bool) {
        let (requests, results) = &mut *self.0.lock();
        *requests += u32::from(is_new);
        *results += u32::from(decision.result.is_some());
    }
}

#[tokio::test]
async fn duplicate_decision_reports_count_as_one_request() {
    let (world, counted) = (World::new().await, Arc::<Counted>::default());
    world.scorer.counter.set(Arc::clone(&counted) as _).unwrap();
    let begun = Decision {
        result: None,
        ..ended(1, "m")
    };

    for report in [begun, ended(1, "m"), ended(1, "m")] {
        world.scorer.report(vec![report]);
    }

    assert_eq!(*counted.0.lock(), (1, 1));
}

#[tokio::test]
async fn savings_count_adapter_requests_under_their_base_model() {
    let world = World::new().await;
    for number in 0..70 {
        let (adapter, engine) = (format!("a{number}"), format!("10.0.0.{number}"));
        let space = space("m", Some(&adapter), 16);
        let changes = vec![stored(&space, &tokens(1, 16), Medium::Gpu)];
        world.publish(&publisher(&engine, 0), &space, changes).await;
        world.scorer.report(vec![ended(number, &adapter)]);
    }

    let routes = http_routes(Arc::clone(&world.scorer), InstanceNames::default());
    let (_, savings) = get(&routes, "/v1/savings").await;
    let models = savings["models"].as_array().unwrap();
    assert_eq!(models.len(), 1, "{savings}");
    assert!(
        models[0]["model"] == "m" && models[0]["requests"] == 70,
        "{savings}"
    );
}
