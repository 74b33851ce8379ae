//! What most commands start: engines that echo, an index, a gateway.

use std::net::SocketAddr;

use anyhow::{Context, Result};
use bytes::Bytes;
use http::Request;
use loadtest_testbed::{Metrics, Server, eventually, loopback};
use rand::{RngExt, SeedableRng};
use serde_json::{Value, json};

use crate::gateway::{
    Body, EchoEngine, EnvoyClusterKind, EnvoyWithPicker, GatewaySetup, Manifests, PickingMode,
    Programs, post, post_bytes, with_header,
};
use crate::usage::processor_seconds;

pub(crate) const MODEL: &str = "Qwen3-32B";

pub(crate) const CHAT: &str = "/v1/chat/completions";

/// A host without a virtual host of its own in Envoy.
pub(crate) const HOST: &str = "gateway.test";

/// Engines, an index and a gateway in tracking mode.
pub(crate) struct EchoWorld {
    pub(crate) engines: Vec<EchoEngine>,
    pub(crate) index: Server,
    pub(crate) gateway: EnvoyWithPicker,
}

impl EchoWorld {
    /// The gateway reaches the index at `scorer`, which may be a proxy.
    pub(crate) async fn start(
        programs: &Programs,
        engines: usize,
        index: Server,
        scorer: SocketAddr,
    ) -> Result<Self> {
        let engines = echoes(engines).await?;
        let addresses: Vec<_> = engines.iter().map(EchoEngine::address).collect();
        let gateway = tracking(programs, &addresses, scorer).await?;
        Ok(Self {
            engines,
            index,
            gateway,
        })
    }
}

/// Starts a gateway that asks a scorer, and waits until it routes by scores.
pub(crate) async fn tracking(
    programs: &Programs,
    engines: &[SocketAddr],
    scorer: SocketAddr,
) -> Result<EnvoyWithPicker> {
    let manifests = Manifests::new(engines, PickingMode::Tracking);
    let mut setup = GatewaySetup::new(EnvoyClusterKind::OriginalDst, manifests);
    setup.scorers = vec![scorer];
    // As by default: the tests' level costs a second line per request.
    setup.settings.push("telemetry.log_level=info".to_owned());
    let gateway = EnvoyWithPicker::start(programs, &setup).await?;
    decides_by(&gateway, "tracking").await?;
    Ok(gateway)
}

/// Echo engines named `engine-0`, `engine-1` and so on.
pub(crate) async fn echoes(count: usize) -> Result<Vec<EchoEngine>> {
    let mut engines = Vec::new();
    for index in 0..count {
        engines.push(EchoEngine::forgetful(&format!("engine-{index}"), loopback(0)).await?);
    }
    Ok(engines)
}

/// Returns when the picker's line of a new request names this mode.
pub(crate) async fn decides_by(gateway: &EnvoyWithPicker, mode: &str) -> Result<()> {
    let mut number = 0;
    eventually(&format!("decisions by {mode}"), async || {
        number += 1;
        let id = format!("probe-{mode}-{number}-{}", rand::random::<u32>());
        let request = post(HOST, CHAT, &said("which way?"));
        let request = with_header(request, "x-request-id", &id);
        if gateway.ask(request).await?.status != 200 {
            return Ok(None);
        }
        let line = gateway.handled(&id).await?;
        Ok((line["mode"] == mode).then_some(()))
    })
    .await
}

/// Requests that a picker routed by load because the scorer did not answer in time.
pub(crate) async fn fallbacks(picker: SocketAddr) -> Result<f64> {
    let metrics = Metrics::read(picker).await?;
    Ok(metrics.sum("kvatlas_epp_fallbacks_total", &[]))
}

pub(crate) fn total_processor_seconds(processes: &[u32]) -> Result<f64> {
    processes.iter().copied().map(processor_seconds).sum()
}

/// [`EchoEngine::stepper`] of the engine that sends `response`.
pub(crate) fn stepper<B>(
    world: &EchoWorld,
    response: &http::Response<B>,
    test: &str,
) -> Result<impl Fn() + Send + Sync + 'static> {
    let name = response.headers().get("x-engine").context("no engine")?;
    let engine = world.engines.iter().find(|engine| engine.name() == name);
    Ok(engine.context("an unknown engine")?.stepper(test))
}

/// A chat request with one message.
pub(crate) fn said(content: &str) -> Value {
    json!({"model": MODEL, "messages": [{"role": "user", "content": content}]})
}

pub(crate) fn raw(bytes: impl Into<Bytes>) -> Request<Body> {
    post_bytes(HOST, CHAT, bytes)
}

/// Text of about `tokens` tokens of the test model, different for every seed.
pub(crate) fn text(tokens: usize, seed: u64) -> String {
    const WORDS: [&str; 16] = [
        "the", "of", "and", "in", "to", "was", "is", "for", "as", "on", "with", "by", "he", "at",
        "from", "his",
    ];
    let mut random = rand::rngs::SmallRng::seed_from_u64(seed);
    let words = (0..tokens).map(|_| WORDS[random.random_range(0..WORDS.len())]);
    words.collect::<Vec<_>>().join(" ")
}
