//! Coding agents, whose conversations are worth most where they were before.

use std::collections::BTreeSet;
use std::sync::Arc;

use loadtest_testbed::{Port, Server};
use serde_json::json;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;

use crate::gateway::{Fleet, Gateway, GatewaySetup, Manifests, Mode, Pool, post};
use crate::tests::gateway::agent::{Agent, Coding, Interface};
use crate::tests::gateway::bench::{CHAT, HOST, programs};
use crate::tests::gateway::rounds::{MODEL, index};

/// Before three engines, of which each is so much faster than a real one; 0: at once.
async fn gateway(index: &Server, speed: f64) -> (Gateway, Fleet) {
    let fleet = Fleet::start(3, MODEL, index, |config| config.speed = speed);
    let fleet = fleet.await.unwrap();
    let manifests = Manifests::new(&fleet.addresses(), Mode::Tracking);
    let mut setup = GatewaySetup::new(Pool::OriginalDst, manifests).patient();
    setup.scorers = vec![index.address(Port::Grpc)];
    let gateway = Gateway::start(programs(), &setup).await.unwrap();
    (gateway, fleet)
}

#[tokio::test]
async fn an_agent_stays_with_its_engine_over_every_interface() {
    let index = index().await;
    let (gateway, _fleet) = gateway(&index, 0.0).await;
    // One for each engine, so that all have room.
    let turns_at_once = Arc::new(Semaphore::new(3));
    let mut working = JoinSet::new();
    for (number, interface) in (0..).zip(Interface::ALL.into_iter().cycle().take(8)) {
        let mut agent = Agent::new(interface, MODEL, number, number >= 4);
        agent.coding = match (interface, number) {
            (Interface::Messages, 0..4) => Some(Coding::Gzip),
            (Interface::Responses, _) => Some(Coding::Zstd),
            _ => None,
        };
        let gateway = gateway.envoy.inference;
        let turns_at_once = Arc::clone(&turns_at_once);
        working.spawn(async move {
            let worked = agent.work(gateway, HOST, 20, &turns_at_once).await;
            worked.unwrap();
            agent
        });
    }
    for agent in working.join_all().await {
        assert_eq!(agent.moved(), None);
    }
}

#[tokio::test]
async fn questions_about_the_same_new_text_go_to_one_engine() {
    let index = index().await;
    let (gateway, _fleet) = gateway(&index, 10.0).await;
    // To compute it again costs more than to wait for it and to decode beside the others.
    let text: String = (0..8_000).map(|line| format!("{line} ")).collect();
    let ask = async |question: &str| {
        let content = format!("{text}{question}");
        let messages = json!([{"role": "user", "content": content}]);
        let body = json!({"model": MODEL, "max_tokens": 1, "messages": messages});
        let answer = gateway.ask(post(HOST, CHAT, &body)).await.unwrap();
        assert_eq!(answer.status, 200, "{}", answer.text());
        answer.header("x-engine").to_owned()
    };
    let (one, two, three) = tokio::join!(ask("Who?"), ask("When?"), ask("Where?"));
    assert_eq!(BTreeSet::from([one, two, three]).len(), 1);
}
