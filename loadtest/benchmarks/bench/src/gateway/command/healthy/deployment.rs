//! Two gateways before one pool with disaggregated prefill, and a peer cluster.
//!
//! ```text
//!  first gateway, with the index ─┬─▶ a prefill engine, two decode engines
//!  second gateway ────────────────┴─▶ the peer's gateway ─▶ one engine
//! ```

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result};
use loadtest_testbed::{Port, Role, Server, Testbed, eventually};
use serde_json::{Value, json};
use simulator::engine::VllmVersion;
use simulator::{DisaggregationMode, EngineSim, EventsEndpoint};

use super::traffic::PREFILL_THRESHOLD;
use crate::gateway::command::world::{MODEL, total_processor_seconds};
use crate::gateway::{Programs, TOKENIZER, start_engines};

/// vLLM's default.
const KV_LEASE: Duration = Duration::from_secs(30);

/// Everything ends when it is dropped.
pub(super) struct Deployment {
    /// The first, the second, and the peer's.
    gateways: [Server; 3],
    /// Each with its role.
    engines: Vec<(&'static str, EngineSim)>,
    bed: Testbed,
}

impl Deployment {
    /// `overrides` are settings of the gateways. Returns when each gateway has all its endpoints up.
    pub(super) async fn start(programs: &Programs, overrides: &[String]) -> Result<Self> {
        let mut bed = Testbed::new(&programs.kvatlas)?;
        bed.settings = json!({
            "telemetry": {"log_format": "json", "log_level": "warn"},
            "epp": {
                // A busy machine then decides as an idle one.
                "scorer_timeout": "10s", "serve": {"decision_timeout": "20s"},
                // Scrapes take most of a debug build's processor time here.
                "scrape": {"interval": "1s"},
            },
        });
        let mut peer = bed.server("peer", Role::Gateway).await?;
        let mut first = bed.server("first", Role::Gateway).await?;
        let mut second = bed.server("second", Role::GatewayWithoutIndex).await?;

        let nixl = DisaggregationMode::Nixl { lease: KV_LEASE };
        let own_engines = slow_engines(3, &first, Some(nixl)).await?;
        let peer_engines = slow_engines(1, &peer, None).await?;

        let peer_pool = json!({"region": "us", "endpoints": [peer_engines[0].address()]});
        let models = json!([{"name": MODEL, "source": TOKENIZER}]);
        peer.set(json!({"cluster": "peer", "epp": peer_pool, "models": models}));

        let mut pool = json!({
            "prefill_endpoints": [own_engines[0].address()],
            "decode_endpoints": [own_engines[1].address(), own_engines[2].address()],
            "prefill_threshold": PREFILL_THRESHOLD,
            "region": "eu",
            "peers": [{"name": "peer", "region": "us", "url": peer.url(Port::Listen)}],
        });
        first.set(json!({"cluster": "home", "epp": pool, "models": models}));
        pool["scorers"] = json!([first.address(Port::Grpc)]);
        second.set(json!({"cluster": "home", "epp": pool}));

        for gateway in [&mut peer, &mut first, &mut second] {
            gateway.flags("--set", overrides).start().await?;
        }

        let roles = ["prefill", "decode", "decode", "peer"].into_iter();
        let engines = own_engines.into_iter().chain(peer_engines);
        let deployment = Self {
            gateways: [first, second, peer],
            engines: roles.zip(engines).collect(),
            bed,
        };
        for (_, engine) in &deployment.engines {
            engine.subscribed().await;
        }
        for gateway in &deployment.gateways {
            eventually("all endpoints up", async || has_all_up(gateway).await).await?;
        }
        Ok(deployment)
    }

    /// Where the traffic enters.
    pub(super) fn entrances(&self) -> [SocketAddr; 2] {
        [
            self.gateways[0].address(Port::Listen),
            self.gateways[1].address(Port::Listen),
        ]
    }

    /// Each time that a gateway has found an engine or a peer not up, oldest first. The logs have also the
    /// changes that end before anybody asks.
    pub(super) fn state_changes(&self) -> Result<Vec<String>> {
        let mut changes = Vec::new();
        for gateway in &self.gateways {
            for line in gateway.log().lines()? {
                let text = |field: &str| line[field].as_str().unwrap_or_default();
                if let Some(state) = text("message").strip_prefix("the engine is ")
                    && state != "up"
                {
                    let [time, endpoint, cause] = ["timestamp", "endpoint", "cause"].map(text);
                    let name = gateway.name();
                    changes.push(format!(
                        "{time}, {name} gateway: {endpoint} is {state}: {cause}"
                    ));
                }
            }
        }
        changes.sort();
        Ok(changes)
    }

    /// What `kvatlas doctor` shows in both clusters: what was seen, by the finding's subject.
    pub(super) async fn findings(&self) -> Result<BTreeMap<String, String>> {
        let [first, _, peer] = &self.gateways;
        let mut findings = BTreeMap::new();
        for gateway in [first, peer] {
            let answer = gateway.get_json("/v1/findings").await?;
            for finding in answer["findings"].as_array().context("no findings")? {
                let subject = format!("{} gateway, {}", gateway.name(), finding["subject"]);
                findings.insert(subject, finding["seen"].to_string());
            }
        }
        Ok(findings)
    }

    pub(super) fn requests_by_engine(&self) -> String {
        let engines = self.engines.iter();
        let counts = engines.map(|(role, engine)| format!("{role} {}", engine.stats().requests));
        Vec::from_iter(counts).join(", ")
    }

    /// Of the gateways and of this process, which has the engines and the clients.
    pub(super) fn processor_seconds(&self) -> Result<f64> {
        let mut processes = vec![std::process::id()];
        for gateway in &self.gateways {
            processes.push(gateway.id()?);
        }
        total_processor_seconds(&processes)
    }

    /// Keeps the folder of the logs after the drop, and returns it.
    pub(super) fn keep_logs(&self) -> &Path {
        self.bed.keep_folder()
    }
}

async fn has_all_up(gateway: &Server) -> Result<Option<()>> {
    let pool = gateway.get_json("/v1/pool").await?;
    let endpoints = pool["endpoints"].as_array().context("no endpoints")?;
    let is_up = |endpoint: &Value| endpoint["state"] == "up";
    Ok((!endpoints.is_empty() && endpoints.iter().all(is_up)).then_some(()))
}

/// Few tokens make long queues at slow engines, which saves processor time.
async fn slow_engines(
    count: usize,
    gateway: &Server,
    disaggregation: Option<DisaggregationMode>,
) -> Result<Vec<EngineSim>> {
    start_engines(count, MODEL, |config| {
        config.events = Some(EventsEndpoint::Connect(gateway.url(Port::Events)));
        config.disaggregation = disaggregation;
        config.speed = 1.0;
        config.engine.generation = VllmVersion::V0_32;
        config.engine.max_num_seqs = 8;
        config.engine.calibration.prefill = 1e-3;
        config.engine.calibration.step = 0.1;
    })
    .await
}
