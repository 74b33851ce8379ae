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
use loadtest_engines::{Process, Program, free_ports, loopback};
use serde_json::{Value, json};
use simulator::engine::Generation;
use simulator::{Apart, EngineSim, EventsEndpoint};
use tempfile::TempDir;

use super::traffic::PREFILL_THRESHOLD;
use crate::gateway::command::world::{HOST, MODEL, total_processor_seconds};
use crate::gateway::{Client, LIMIT, Log, Programs, TOKENIZER, eventually, get, start_engines};

/// vLLM's default.
const KV_LEASE: Duration = Duration::from_secs(30);

/// Everything ends when it is dropped.
pub(super) struct Deployment {
    /// The first, the second, and the peer's.
    gateways: [GatewayProcess; 3],
    /// Each with its role.
    engines: Vec<(&'static str, EngineSim)>,
    folder: TempDir,
}

struct GatewayProcess {
    /// Where clients connect.
    address: SocketAddr,
    /// Where operators connect.
    http: SocketAddr,
    log: Log,
    process: Process,
}

/// What all gateways are started with.
struct Launcher<'a> {
    programs: &'a Programs,
    folder: &'a Path,
    overrides: &'a [String],
}

impl Deployment {
    /// `overrides` are settings of the gateways. Returns when each gateway has all its endpoints up.
    pub(super) async fn start(programs: &Programs, overrides: &[String]) -> Result<Self> {
        let folder = tempfile::tempdir()?;
        let launcher = Launcher {
            programs,
            folder: folder.path(),
            overrides,
        };
        let [events, grpc, peer_events, peer_grpc] = free_ports().await?.map(loopback);

        let nixl = Apart::Nixl { lease: KV_LEASE };
        let own_engines = slow_engines(3, events, Some(nixl)).await?;
        let peer_engines = slow_engines(1, peer_events, None).await?;

        let peer_pool = json!({"region": "us", "endpoints": [peer_engines[0].address()]});
        let settings = with_index("peer", peer_pool, peer_events, peer_grpc);
        let peer = launcher.start("peer", settings).await?;

        let mut pool = json!({
            "prefill_endpoints": [own_engines[0].address()],
            "decode_endpoints": [own_engines[1].address(), own_engines[2].address()],
            "prefill_threshold": PREFILL_THRESHOLD,
            "region": "eu",
            "peers": [{"name": "peer", "region": "us", "url": format!("http://{}", peer.address)}],
        });
        let settings = with_index("home", pool.clone(), events, grpc);
        let first = launcher.start("first", settings).await?;
        pool["scorers"] = json!([grpc]);
        let settings = json!({"cluster": "home", "epp": pool});
        let second = launcher.start("second", settings).await?;

        let roles = ["prefill", "decode", "decode", "peer"].into_iter();
        let engines = own_engines.into_iter().chain(peer_engines);
        let deployment = Self {
            gateways: [first, second, peer],
            engines: roles.zip(engines).collect(),
            folder,
        };
        for (_, engine) in &deployment.engines {
            engine.subscribed().await;
        }
        for gateway in &deployment.gateways {
            eventually("all endpoints up", async || gateway.has_all_up().await).await?;
        }
        Ok(deployment)
    }

    /// Where the traffic enters.
    pub(super) fn entrances(&self) -> [SocketAddr; 2] {
        [self.gateways[0].address, self.gateways[1].address]
    }

    /// Each time that a gateway has found an engine or a peer not up, oldest first. The logs have also the
    /// changes that end before anybody asks.
    pub(super) fn state_changes(&self) -> Result<Vec<String>> {
        let mut changes = Vec::new();
        for gateway in &self.gateways {
            for line in gateway.log.lines()? {
                let text = |field: &str| line[field].as_str().unwrap_or_default();
                if let Some(state) = text("message").strip_prefix("the engine is ")
                    && state != "up"
                {
                    let [time, endpoint, cause] = ["timestamp", "endpoint", "cause"].map(text);
                    let name = gateway.process.name();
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
            let answer = gateway.ask("/v1/findings").await?;
            for finding in answer["findings"].as_array().context("no findings")? {
                let subject = format!("{} gateway, {}", gateway.process.name(), finding["subject"]);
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
        processes.extend(self.gateways.iter().map(|gateway| gateway.process.id()));
        total_processor_seconds(&processes)
    }

    /// Keeps the folder of the logs after the drop, and returns it.
    pub(super) fn keep_logs(&mut self) -> &Path {
        self.folder.disable_cleanup(true);
        self.folder.path()
    }
}

impl Launcher<'_> {
    async fn start(&self, name: &str, mut settings: Value) -> Result<GatewayProcess> {
        let [address, http] = free_ports().await?.map(loopback);
        settings["telemetry"] = json!({"log_format": "json", "log_level": "warn"});
        // A busy machine then decides as an idle one.
        settings["epp"]["scorer_timeout"] = json!("10s");
        settings["epp"]["serve"] = json!({"decision_timeout": "20s"});
        // Scrapes take most of a debug build's processor time here.
        settings["epp"]["scrape"] = json!({"interval": "1s"});

        let kvatlas = &self.programs.kvatlas;
        let mut program = Program::role(kvatlas, self.folder, name, "gateway", &settings)?;
        let ports = [format!("--listen={address}"), format!("--http={http}")];
        let overrides = self.overrides.iter().map(|it| format!("--set={it}"));
        program.args.extend(ports.into_iter().chain(overrides));
        // A gateway without `--data` saves its prompts there.
        let temporary = ("TMPDIR".to_owned(), self.folder.display().to_string());
        program.variables.push(temporary);

        let mut process = program.start()?;
        process.ready(http.port(), LIMIT).await?;
        Ok(GatewayProcess {
            address,
            http,
            log: Log(program.log.context("no log")?),
            process,
        })
    }
}

impl GatewayProcess {
    async fn ask(&self, path: &str) -> Result<Value> {
        Client::once(self.http, get(HOST, path)).await?.json()
    }

    async fn has_all_up(&self) -> Result<Option<()>> {
        let pool = self.ask("/v1/pool").await?;
        let endpoints = pool["endpoints"].as_array().context("no endpoints")?;
        let is_up = |endpoint: &Value| endpoint["state"] == "up";
        Ok((!endpoints.is_empty() && endpoints.iter().all(is_up)).then_some(()))
    }
}

fn with_index(cluster: &str, pool: Value, events: SocketAddr, grpc: SocketAddr) -> Value {
    let mut settings = json!({
        "cluster": cluster,
        "ingest": {"bind": [{"address": format!("tcp://{events}")}]},
        "scorer": {"grpc": grpc},
        "models": [{"name": MODEL, "source": TOKENIZER}],
    });
    settings["epp"] = pool;
    settings
}

/// Few tokens make long queues at slow engines, which saves processor time.
async fn slow_engines(
    count: usize,
    events: SocketAddr,
    apart: Option<Apart>,
) -> Result<Vec<EngineSim>> {
    start_engines(count, MODEL, |config| {
        config.events = Some(EventsEndpoint::Connect(format!("tcp://{events}")));
        config.apart = apart;
        config.speed = 1.0;
        config.engine.generation = Generation::V0_32;
        config.engine.max_num_seqs = 8;
        config.engine.calibration.prefill = 1e-3;
        config.engine.calibration.step = 0.1;
    })
    .await
}
