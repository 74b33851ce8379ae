//! What every test starts: engines that echo, a picker, an Envoy.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::OnceLock;

use http::Request;
use loadtest_testbed::{Role, Server, Testbed, free_port, loopback};
use serde_json::{Value, json};

pub(crate) use crate::gateway::with_header;
use crate::gateway::{
    Body, CompleteResponse, EchoEngine, EnvoyClusterKind, EnvoyWithPicker, GatewaySetup, Manifests,
    PickingMode, Programs, RequestAtEngine, post,
};
use crate::tests::KVATLAS;

pub(crate) const CHAT: &str = "/v1/chat/completions";

/// A host that no virtual host of its own has.
pub(crate) const HOST: &str = "gateway.test";

/// The programs: `kvatlas` as `KVATLAS_BINARY` names it, or built as it is now,
/// beside the suite's own.
pub(crate) fn programs() -> &'static Programs {
    static FOUND: OnceLock<Programs> = OnceLock::new();
    FOUND.get_or_init(|| {
        let envoy = std::env::var_os("KVATLAS_ENVOY").map(PathBuf::from);
        Programs::find(Some(&KVATLAS), envoy.as_deref()).unwrap()
    })
}

pub(crate) fn testbed() -> Testbed {
    Testbed::new(&KVATLAS).unwrap()
}

/// Prepares a gateway that decides by load, because nothing listens at its scorer's address.
pub(crate) async fn gateway_by_load(bed: &Testbed) -> Server {
    let mut gateway = bed
        .server("gateway", Role::GatewayWithoutIndex)
        .await
        .unwrap();
    gateway.flags("--scorer", [loopback(free_port().await.unwrap())]);
    gateway
}

/// Engines, picker and Envoy of one test.
pub(crate) struct TestBench {
    pub(crate) engines: Vec<EchoEngine>,
    pub(crate) gateway: EnvoyWithPicker,
}

impl TestBench {
    /// Two engines on 127.0.0.1, picked by load.
    pub(crate) async fn start(pool: EnvoyClusterKind) -> Self {
        Self::with(pool, 2, |_| {}).await
    }

    /// So many engines; the rest as the change says.
    pub(crate) async fn with(
        pool: EnvoyClusterKind,
        engines: usize,
        change: impl FnOnce(&mut GatewaySetup),
    ) -> Self {
        let engines = echoes(&vec!["127.0.0.1:0"; engines]).await;
        Self::before(engines, pool, change).await
    }

    /// These engines.
    pub(crate) async fn before(
        engines: Vec<EchoEngine>,
        pool: EnvoyClusterKind,
        change: impl FnOnce(&mut GatewaySetup),
    ) -> Self {
        let manifests = Manifests::new(&addresses(&engines), PickingMode::Load);
        let mut setup = GatewaySetup::new(pool, manifests);
        change(&mut setup);
        let gateway = EnvoyWithPicker::start(programs(), &setup).await.unwrap();
        Self { engines, gateway }
    }

    pub(crate) fn addresses(&self) -> Vec<SocketAddr> {
        addresses(&self.engines)
    }

    pub(crate) async fn ask(&self, request: Request<Body>) -> CompleteResponse {
        self.gateway.ask(request).await.unwrap()
    }

    /// The engine that answered.
    pub(crate) fn engine_of(&self, engine: &str) -> &EchoEngine {
        let index = engine.strip_prefix("engine-").expect("an engine's answer");
        &self.engines[index.parse::<usize>().unwrap()]
    }

    /// What the engine that answered was sent.
    pub(crate) fn seen(&self, answer: &CompleteResponse, test: &str) -> RequestAtEngine {
        let engine = self.engine_of(answer.header("x-engine"));
        engine.seen(test).expect("the engine saw the request")
    }

    /// The request went to one engine of these, and is what it was told of.
    pub(crate) fn assert_served(&self, answer: &CompleteResponse, test: &str) -> RequestAtEngine {
        assert_eq!(answer.status, 200, "{test}: {}", answer.text());
        let seen = self.seen(answer, test);
        let told: Vec<_> = seen
            .headers
            .get_all("x-gateway-destination-endpoint")
            .iter()
            .collect();
        let address = self.engine_of(answer.header("x-engine")).address();
        assert_eq!(told, [address.to_string().as_str()], "{test}");
        seen
    }
}

/// Engines on these addresses, called by their place in the list.
pub(crate) async fn echoes(addresses: &[&str]) -> Vec<EchoEngine> {
    let mut engines = Vec::new();
    for (index, address) in addresses.iter().enumerate() {
        let name = format!("engine-{index}");
        let address = address.parse().unwrap();
        engines.push(EchoEngine::start(&name, address).await.unwrap());
    }
    engines
}

pub(crate) fn addresses(engines: &[EchoEngine]) -> Vec<SocketAddr> {
    engines.iter().map(EchoEngine::address).collect()
}

/// A chat request that can be found again.
pub(crate) fn chat(test: &'static str) -> Request<Body> {
    marked(post(HOST, CHAT, &said("hello")), test)
}

pub(crate) fn said(content: &str) -> Value {
    json!({"model": "m", "messages": [{"role": "user", "content": content}]})
}

pub(crate) fn marked(request: Request<Body>, test: &'static str) -> Request<Body> {
    with_header(request, "x-test", test)
}
