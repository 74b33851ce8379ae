//! Starts the router of a workload.

use std::net::SocketAddr;
use std::path::Path;

use anyhow::Result;
use loadtest_testbed::{Port, Server, Testbed, eventually, free_ports, loopback};
use serde_json::json;

use crate::gateway::command::world::MODEL;
use crate::gateway::{TOKENIZER, start_gateway};

/// Starts a gateway with its own index and the test model's tokenizer. Returns when the gateway
/// knows the load of all engines.
pub(super) async fn start_measured_gateway(
    binary: &Path,
    engines: &[SocketAddr],
) -> Result<Server> {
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

    let mut gateway = start_gateway(binary, engines, &[], &settings).await?;
    gateway.ready().await?;

    eventually("the load of all engines", async || {
        let metrics = gateway.metrics().await?;
        let known = metrics.sum("kvatlas_epp_loads_fresh", &[]);
        Ok((known == engines.len() as f64).then_some(()))
    })
    .await?;
    Ok(gateway)
}

/// Starts smg 1.13.
pub(super) async fn start_smg(
    program: &Path,
    policy: &str,
    engines: &[SocketAddr],
) -> Result<Server> {
    // Before HTTP engines, smg matches text and needs no tokenizer.
    let args = [
        "launch",
        "--policy",
        policy,
        "--backend=vllm",
        "--disable-tokenizer-autoload",
    ];
    start_with_workers("smg", program, &args, engines).await
}

/// Starts vllm-router 0.1.17 with round robin.
pub(super) async fn start_vllm_router(program: &Path, engines: &[SocketAddr]) -> Result<Server> {
    start_with_workers("vllm-router", program, &["--policy=round_robin"], engines).await
}

/// Returns when the router finds all engines healthy.
async fn start_with_workers(
    name: &str,
    program: &Path,
    args: &[&str],
    engines: &[SocketAddr],
) -> Result<Server> {
    let [port, metrics] = free_ports().await?;
    let mut router = Testbed::new(program)?.program(name, program, loopback(port));
    router
        .args(args)
        .args(["--host=127.0.0.1", "--prometheus-host=127.0.0.1"])
        .args([
            format!("--port={port}"),
            format!("--prometheus-port={metrics}"),
        ])
        .args(["--worker-startup-check-interval=1", "--worker-urls"])
        .args(engines.iter().map(|engine| format!("http://{engine}")))
        .set_address(Port::Http, loopback(port));
    router.start().await?;

    eventually("healthy workers", async || {
        let answer = router.get_json("/workers").await?;
        let workers = answer["workers"].as_array().into_iter().flatten();
        let healthy = workers.filter(|worker| worker["is_healthy"] == true);
        Ok((healthy.count() == engines.len()).then_some(()))
    })
    .await?;
    Ok(router)
}

/// Starts HAProxy with round robin.
pub(super) async fn start_haproxy(program: &Path, engines: &[SocketAddr]) -> Result<Server> {
    const SETTINGS: &str = "listen engines
        mode http
        balance roundrobin
        option http-no-delay
        http-reuse always
        timeout connect 5s
        timeout client 1h
        timeout server 1h";

    let [port] = free_ports().await?;
    let address = loopback(port);
    let servers = Vec::from_iter(
        engines
            .iter()
            .map(|engine| format!("server {engine} {engine}")),
    );
    let testbed = Testbed::new(program)?;
    let file = testbed.folder().join("haproxy.cfg");
    std::fs::write(
        &file,
        format!("{SETTINGS}\nbind {address}\n{}\n", servers.join("\n")),
    )?;

    let mut haproxy = testbed.program("haproxy", program, address);
    haproxy.args(["-db", "-f"]).args([file.display()]);
    haproxy.start().await?;
    Ok(haproxy)
}
