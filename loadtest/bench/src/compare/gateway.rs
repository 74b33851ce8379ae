//! Starts the gateway of a workload.

use std::net::SocketAddr;
use std::path::Path;

use anyhow::Result;
use serde_json::json;

use crate::gateway::command::world::MODEL;
use crate::gateway::{GatewayProcess, LIMIT, Metrics, TOKENIZER, eventually};

/// Starts a gateway with its own index and the test model's tokenizer. Returns when the gateway
/// knows the load of all engines.
pub(super) async fn start_gateway(binary: &Path, engines: &[SocketAddr]) -> Result<GatewayProcess> {
    let models = format!("models={}", json!([{"name": MODEL, "source": TOKENIZER}]));
    let settings = [
        models.as_str(),
        "hub.offline=true",
        // A busy machine then decides as an idle one.
        "epp.scorer_timeout=30s",
        "epp.serve.decision_timeout=60s",
        "epp.scrape.timeout=30s",
        // Scrapes cost CPU time per second. Their share of an operation would depend on the load
        // generator's speed, and would pull every ratio towards 1.
        "epp.scrape.interval=5m",
        "epp.scrape.stale_after=10m",
    ];

    let mut gateway = GatewayProcess::start(binary, engines, &[], &settings).await?;
    gateway.process.ready(gateway.http.port(), LIMIT).await?;

    eventually("the load of all engines", async || {
        let metrics = Metrics::read(gateway.http).await?;
        let known = metrics.sum("kvatlas_epp_loads_fresh", &[]);
        Ok((known == engines.len() as f64).then_some(()))
    })
    .await?;
    Ok(gateway)
}
