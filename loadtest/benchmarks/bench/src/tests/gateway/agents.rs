//! Tests that a coding agent's turns go to the engine that has its conversation cached.

use std::collections::BTreeSet;

use futures::future::try_join_all;
use loadtest_testbed::{Port, Role, Server, Testbed, eventually};
use serde_json::json;
use simulator::engine::VllmVersion;

use crate::gateway::{
    EnvoyClusterKind, EnvoyWithPicker, Fleet, GatewaySetup, Manifests, PickingMode, TOKENIZER,
    caught_up, post,
};
use crate::tests::gateway::agent::{Agent, AgentApi, RequestCompression};
use crate::tests::gateway::bench::{CHAT, HOST, programs};
use crate::tests::gateway::rounds::MODEL;

/// Unlike that of `start_index`, this index does not expect the block hashes of vLLM 0.10.
async fn index() -> Server {
    let bed = Testbed::new(&programs().kvatlas).unwrap();
    let mut index = bed.server("index", Role::Standalone).await.unwrap();
    index.set(json!({"models": [{"name": MODEL, "source": TOKENIZER}]}));
    index.start().await.unwrap();
    index
}

/// Before three engines, of which each is so much faster than a real one; 0: at once.
async fn gateway(index: &Server, speed: f64) -> (EnvoyWithPicker, Fleet) {
    let fleet = Fleet::start(3, MODEL, index, |config| {
        config.speed = speed;
        // The scorer would render messages and responses for vLLM 0.10, which the simulator cannot.
        config.engine.generation = VllmVersion::V0_32;
    });
    let fleet = fleet.await.unwrap();

    let manifests = Manifests::new(&fleet.addresses(), PickingMode::Tracking);
    let mut setup = GatewaySetup::new(EnvoyClusterKind::OriginalDst, manifests).patient();
    setup.scorers = vec![index.address(Port::Grpc)];

    // A sample would show such an engine as busy long after its request has ended.
    if speed == 0.0 {
        let rarely = ["epp.scrape.interval=5m", "epp.scrape.stale_after=10m"];
        setup.settings.extend(rarely.map(str::to_owned));
    }

    (
        EnvoyWithPicker::start(programs(), &setup).await.unwrap(),
        fleet,
    )
}

/// Two agents for each interface, of which the second has a screenshot.
fn agents() -> Vec<Agent> {
    let interfaces = AgentApi::ALL.into_iter().cycle().take(8);
    let agent = |(number, interface)| {
        let mut agent = Agent::new(interface, MODEL, number, number >= 4);
        agent.coding = match (interface, number) {
            (AgentApi::Messages, 0..4) => Some(RequestCompression::Gzip),
            (AgentApi::Responses, _) => Some(RequestCompression::Zstd),
            _ => None,
        };
        agent
    };
    (0..).zip(interfaces).map(agent).collect()
}

async fn idle(picker: &Server) {
    let is_idle = async || {
        let metrics = picker.metrics().await?;
        let in_flight = metrics.value("kvatlas_epp_requests_in_flight");
        Ok((in_flight == Some(0.0)).then_some(()))
    };
    eventually("no request in flight", is_idle).await.unwrap();
}

#[tokio::test]
async fn an_agent_stays_with_its_engine_over_every_interface() {
    let index = index().await;
    let (gateway, fleet) = gateway(&index, 0.0).await;
    let envoy = gateway.envoy.inference;
    let mut agents = agents();

    // The first turns overlap, so that several engines get the system prompt.
    let first_turns = agents.iter_mut().map(|agent| agent.turn(envoy, HOST));
    try_join_all(first_turns).await.unwrap();

    // Later turns do not, because a short conversation rightly leaves an engine that is busy.
    for _ in 1..20 {
        // A real agent's tools take longer than its engine's events.
        caught_up(&index, fleet.engines()).await.unwrap();

        for agent in &mut agents {
            idle(&gateway.picker).await;
            agent.turn(envoy, HOST).await.unwrap();
        }
    }

    for agent in agents {
        if let Some(request_id) = agent.moved() {
            panic!("moved: {}", gateway.handled(&request_id).await.unwrap());
        }
    }
}

#[tokio::test]
async fn concurrent_requests_with_the_same_new_prefix_go_to_one_engine() {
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
