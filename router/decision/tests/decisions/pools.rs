//! One decider for several pools.

use std::sync::Arc;

use common_openai::RefusedKind;
use pool_discovery::{PoolView, Strategy};
use router_decision::Decide;

use crate::pool::{Picker, chat, patient, pool};
use crate::scorer_double::{Does, ScorerDouble};

#[tokio::test]
async fn each_pool_has_its_own_engines_and_rules() {
    let scorer = ScorerDouble::start(Does::Answer(Box::default())).await;
    let engines = ["10.0.0.1:80", "10.0.0.2:80", "10.0.0.3:80"];
    let pools = [
        pool(Strategy::Tracking(Default::default()), &engines[..2]),
        pool(Strategy::LoadOnly, &engines[2..]),
        pool(Strategy::LoadOnly, &[]),
    ];
    let all = PoolView {
        pools: pools.map(Arc::new).into(),
        ..pool(Strategy::LoadOnly, &engines)
    };
    let decider = Arc::new(Picker::with(all, &[&scorer], patient()).decider);
    let [tracked, by_load, empty] = [0, 1, 2].map(|at| decider.for_pool(at));
    let first = async |pool: &Arc<dyn Decide>| {
        pool.decide(chat()).await.ok().unwrap().endpoints[0].to_string()
    };

    for _ in 0..20 {
        assert_ne!(first(&tracked).await, engines[2]);
        assert_eq!(first(&by_load).await, engines[2]);
    }

    let named: Vec<_> = scorer.asked().into_iter().map(|it| it.candidates).collect();
    assert_eq!(named, [&engines[..2]; 20]);

    let refused = empty.decide(chat()).await.err().unwrap();
    assert_eq!(refused.kind, RefusedKind::NoEndpoint);
}
