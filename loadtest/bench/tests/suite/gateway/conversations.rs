//! Conversations stay with the engine that has them cached, whatever becomes of the processes
//! that know it. Engines are simulated; everything else is a process.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use loadtest_bench::gateway::{Client, LIMIT, Metrics, eventually, post};
use loadtest_engines::{Process, Program, free_ports};
use serde_json::{Value, json};
use simulator::{EngineSim, EventsEndpoint, SimConfig, Tokenizer};
use tempfile::TempDir;

use crate::gateway::bench::{CHAT, HOST, programs};
use crate::gateway::rounds::MODEL;

/// By chance a third of them stay from one turn to the next.
const CONVERSATIONS: usize = 16;

const TOKENIZER: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../testdata/vllm/model");

pub(crate) fn local(port: u16) -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 1], port))
}

/// A role of `kvatlas` that can be started again, and the port of its health checks.
pub(crate) struct Role {
    process: Process,
    http: u16,
}

impl Role {
    pub(crate) async fn start(
        folder: &Path,
        name: &str,
        role: &str,
        http: u16,
        settings: &Value,
    ) -> Self {
        let kvatlas = &programs().kvatlas;
        let program = Program::role(kvatlas, folder, name, role, settings).unwrap();
        let mut process = program.start().unwrap();
        process.ready(http, LIMIT).await.unwrap();
        Self { process, http }
    }

    /// Everything that it kept in memory is lost.
    async fn restart(&mut self) {
        self.process.kill().await.unwrap();
        self.start_again().await;
    }

    async fn start_again(&mut self) {
        self.process.start_again().unwrap();
        self.process.ready(self.http, LIMIT).await.unwrap();
    }
}

/// Three engines that publish to one port.
async fn engines(events: u16) -> Vec<EngineSim> {
    let tokenizer = Path::new(TOKENIZER).join("tokenizer.json");
    let tokenizer = Arc::new(Tokenizer::from_file(&tokenizer).unwrap());
    let mut engines = Vec::new();
    for number in 0..3 {
        let config = SimConfig {
            name: format!("engine-{number}"),
            models: vec![MODEL.to_owned(), "other".to_owned()],
            tokenizer: Arc::clone(&tokenizer),
            speed: 0.0,
            events: Some(EventsEndpoint::Connect(format!("tcp://127.0.0.1:{events}"))),
            ..SimConfig::default()
        };
        let engine = EngineSim::start(config).await.unwrap();
        engine.subscribed().await;
        engines.push(engine);
    }
    engines
}

/// The model that the engines serve, with its tokenizer.
fn model() -> Value {
    json!({"name": MODEL, "source": TOKENIZER, "block_size": 64})
}

/// What every gateway is told: where it listens, and whom it sends requests to.
pub(crate) fn gateway(listen: u16, http: u16, manifests: &Path) -> Value {
    json!({
        "gateway": {"http": local(listen)},
        "scorer": {"http": local(http)},
        "epp": {"manifests": [manifests], "departure_grace": "1s", "scorer_timeout": "900ms"},
    })
}

/// These endpoints, in place of those before.
fn list(manifests: &Path, engines: &[EngineSim]) {
    let endpoints = engines.iter().map(|engine| {
        let address = engine.address();
        json!({"address": address})
    });
    write_pool(manifests, endpoints);
}

pub(crate) fn write_pool(manifests: &Path, endpoints: impl Iterator<Item = Value>) {
    let pool = json!({
        "apiVersion": "inference.networking.k8s.io/v1", "kind": "InferencePool",
        "metadata": {"name": "pool"},
        "spec": {
            "selector": {"matchLabels": {"app": "vllm"}}, "targetPorts": [{"number": 8000}],
        },
    });
    let endpoints = json!({
        "apiVersion": "kvatlas/v1", "kind": "KVAtlasEndpoints", "metadata": {"name": "engines"},
        "spec": {"endpoints": endpoints.collect::<Vec<_>>()},
    });
    let new = manifests.with_extension("new");
    std::fs::write(&new, format!("{pool}\n---\n{endpoints}\n")).unwrap();
    std::fs::rename(&new, manifests).unwrap();
}

async fn has_endpoints(http: u16, count: u32) {
    eventually("the endpoints", async || {
        let metrics = Metrics::read(local(http)).await?;
        let endpoints = metrics.sum("kvatlas_epp_endpoints", &[]);
        Ok((endpoints == f64::from(count)).then_some(()))
    })
    .await
    .unwrap();
}

/// Conversations, and who answered each of them last.
struct Conversations {
    messages: Vec<Vec<Value>>,
    engines: Vec<String>,
}

impl Conversations {
    /// Each has had one turn.
    async fn begin(gateway: u16) -> Self {
        let mut conversations = Self {
            messages: vec![Vec::new(); CONVERSATIONS],
            engines: vec![String::new(); CONVERSATIONS],
        };
        conversations.turn(gateway).await;
        conversations
    }

    /// Each has had two turns on the first engine. Among idle engines the first question
    /// decides, so conversations that began anywhere would stay without index and memory.
    async fn begin_on_first(
        gateway: u16,
        http: u16,
        manifests: &Path,
        engines: &[EngineSim],
    ) -> Self {
        list(manifests, &engines[..1]);
        has_endpoints(http, 1).await;
        let mut conversations = Self::begin(gateway).await;
        list(manifests, engines);
        has_endpoints(http, 3).await;
        assert_eq!(conversations.turn(gateway).await, CONVERSATIONS);
        conversations
    }

    /// One turn of each, one after the other; how many stayed with their engine.
    async fn turn(&mut self, gateway: u16) -> usize {
        let mut staying = 0;
        for (number, messages) in self.messages.iter_mut().enumerate() {
            let text = format!("{number}, {}: what of this? ", messages.len()).repeat(60);
            messages.push(json!({"role": "user", "content": text}));
            let body = json!({"model": MODEL, "max_tokens": 8, "messages": messages});
            let answer = Client::once(local(gateway), post(HOST, CHAT, &body)).await;
            let answer = answer.unwrap();
            assert_eq!(answer.status, 200, "{}", answer.text());
            messages.push(json!({"role": "assistant", "content": answer.words()}));
            let engine = answer.header("x-engine").to_owned();
            staying += usize::from(engine == self.engines[number]);
            self.engines[number] = engine;
        }
        staying
    }
}

/// Everything in one process, as a first installation is.
struct Installation {
    gateway: Role,
    listen: u16,
    grpc: u16,
    engines: Vec<EngineSim>,
    folder: TempDir,
}

impl Installation {
    async fn start(models: Value) -> Self {
        Self::with_data(models, None).await
    }

    async fn with_data(models: Value, data: Option<&Path>) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let manifests = folder.path().join("pool.yaml");
        let [listen, http, grpc, events] = free_ports().await.unwrap();
        list(&manifests, &[]);
        let mut settings = gateway(listen, http, &manifests);
        settings["scorer"]["grpc"] = json!(local(grpc));
        settings["ingest"] = json!({"bind": [{"address": format!("tcp://127.0.0.1:{events}")}]});
        settings["models"] = models;
        if let Some(data) = data {
            settings["store"] = json!({"data": data});
        }
        // Nobody listens there.
        let [hub] = free_ports().await.unwrap();
        let cache = folder.path().join("hub");
        settings["hub"] = json!({"endpoint": format!("http://{}", local(hub)), "cache": cache});
        let program = Program::role(
            &programs().kvatlas,
            folder.path(),
            "gateway",
            "gateway",
            &settings,
        );
        let mut program = program.unwrap();
        let temporary = folder.path().join("tmp").display().to_string();
        program.variables.push(("TMPDIR".to_owned(), temporary));
        let process = program.start().unwrap();
        let engines = engines(events).await;
        list(&manifests, &engines);
        let mut gateway = Role { process, http };
        gateway.process.ready(http, LIMIT).await.unwrap();
        let installation = Self {
            gateway,
            listen,
            grpc,
            engines,
            folder,
        };
        installation.has_endpoints(3).await;
        installation
    }

    async fn has_endpoints(&self, count: u32) {
        has_endpoints(self.gateway.http, count).await;
    }

    async fn conversations(&self) -> Conversations {
        let (http, manifests) = (self.gateway.http, self.manifests());
        Conversations::begin_on_first(self.listen, http, &manifests, &self.engines).await
    }

    /// The one file that the gateway writes without a disk, once it is there.
    async fn temporary_file(&self) -> PathBuf {
        let only = |folder: &Path| Some(std::fs::read_dir(folder).ok()?.next()?.ok()?.path());
        let file = async || Ok(only(&self.folder.path().join("tmp")).and_then(|own| only(&own)));
        eventually("the file of prompts", file).await.unwrap()
    }

    fn manifests(&self) -> PathBuf {
        self.folder.path().join("pool.yaml")
    }
}

#[tokio::test]
async fn they_stay_when_an_installation_without_a_disk_is_restarted() {
    let mut installation = Installation::start(json!([model()])).await;
    let mut conversations = installation.conversations().await;
    let file = installation.temporary_file().await;
    eventually("both turns in the file", async || {
        let lines = std::fs::read_to_string(&file)?.trim().lines().count();
        Ok((lines == 2 * CONVERSATIONS).then_some(()))
    })
    .await
    .unwrap();
    installation.gateway.restart().await;
    installation.has_endpoints(3).await;
    assert_eq!(conversations.turn(installation.listen).await, CONVERSATIONS);
}

#[tokio::test]
async fn they_stay_on_idle_engines_when_an_installation_is_restarted_without_any_file() {
    let mut installation = Installation::start(json!([model()])).await;
    let mut conversations = Conversations::begin(installation.listen).await;
    assert_eq!(conversations.turn(installation.listen).await, CONVERSATIONS);
    let file = installation.temporary_file().await;
    installation.gateway.process.kill().await.unwrap();
    std::fs::remove_file(file).unwrap();
    installation.gateway.start_again().await;
    installation.has_endpoints(3).await;
    assert_eq!(conversations.turn(installation.listen).await, CONVERSATIONS);
}

#[tokio::test]
async fn they_stay_when_an_installation_with_a_disk_is_restarted() {
    let data = tempfile::tempdir().unwrap();
    let mut installation = Installation::with_data(json!([model()]), Some(data.path())).await;
    let mut conversations = installation.conversations().await;
    installation.gateway.restart().await;
    installation.has_endpoints(3).await;
    let staying = conversations.turn(installation.listen).await;
    assert_eq!(staying, CONVERSATIONS);
}

#[tokio::test]
async fn they_stay_when_an_endpoint_was_not_ready_for_a_while() {
    let installation = Installation::start(json!([model()])).await;
    let mut conversations = installation.conversations().await;
    list(&installation.manifests(), &installation.engines[1..]);
    installation.has_endpoints(2).await;
    // Longer than the grace of endpoints that leave.
    tokio::time::sleep(std::time::Duration::from_secs(3)).await;
    list(&installation.manifests(), &installation.engines);
    installation.has_endpoints(3).await;
    let staying = conversations.turn(installation.listen).await;
    assert_eq!(staying, CONVERSATIONS);
}

#[tokio::test]
async fn they_stay_while_the_tokenizer_of_another_model_cannot_be_fetched() {
    let other = json!({"name": "other", "source": "organisation/name"});
    let installation = Installation::start(json!([model(), other])).await;
    let mut conversations = installation.conversations().await;
    for _ in 0..5 {
        let messages = json!([{"role": "user", "content": "Who is there? ".repeat(60)}]);
        let body = json!({"model": "other", "max_tokens": 1, "messages": messages});
        let answer = Client::once(local(installation.listen), post(HOST, CHAT, &body)).await;
        assert_eq!(answer.unwrap().status, 200);
    }
    let staying = conversations.turn(installation.listen).await;
    assert_eq!(staying, CONVERSATIONS);
}

#[tokio::test]
async fn they_stay_when_another_gateway_takes_over() {
    let installation = Installation::start(json!([model()])).await;
    let mut conversations = installation.conversations().await;
    let [listen, http] = free_ports().await.unwrap();
    let mut settings = gateway(listen, http, &installation.manifests());
    settings["epp"]["scorers"] = json!([local(installation.grpc)]);
    let folder = installation.folder.path();
    let _second = Role::start(folder, "second", "gateway", http, &settings).await;
    assert_eq!(conversations.turn(listen).await, CONVERSATIONS);
}

#[tokio::test]
async fn they_stay_while_the_store_of_another_cluster_is_away() {
    let folder = tempfile::tempdir().unwrap();
    let folder = folder.path();
    let (mut stores, mut nodes) = (Vec::new(), Vec::new());
    for cluster in ["east", "west"] {
        let [listen, http] = free_ports().await.unwrap();
        let address = local(listen).to_string();
        let settings = json!({"store": {
            "node_id": 1, "listen": address, "advertise": address, "http": local(http),
            "data": folder.join(cluster), "bootstrap": true, "peers": {"1": address},
        }});
        nodes.push(Role::start(folder, cluster, "store", http, &settings).await);
        stores.push(json!({"cluster": cluster, "backend": "raft", "addresses": [address]}));
    }
    let [events, http] = free_ports().await.unwrap();
    let settings = json!({
        "store": {"backend": "raft", "addresses": stores[0]["addresses"]},
        "ingest": {
            "http": local(http), "bind": [{"address": format!("tcp://127.0.0.1:{events}")}],
        },
    });
    let _ingestor = Role::start(folder, "ingestor", "ingestor", http, &settings).await;
    let [grpc, http] = free_ports().await.unwrap();
    let settings = json!({
        "scorer": {"grpc": local(grpc), "http": local(http), "stores": stores},
        "models": [model()],
    });
    let _scorer = Role::start(folder, "scorer", "scorer", http, &settings).await;
    let engines = engines(events).await;
    let manifests = folder.join("pool.yaml");
    list(&manifests, &engines);
    let [listen, http] = free_ports().await.unwrap();
    let mut settings = gateway(listen, http, &manifests);
    settings["epp"]["scorers"] = json!([local(grpc)]);
    settings["epp"]["scorer_age_max"] = json!("1s");
    let _gateway = Role::start(folder, "gateway", "gateway", http, &settings).await;
    let mut conversations = Conversations::begin_on_first(listen, http, &manifests, &engines).await;
    nodes[1].process.kill().await.unwrap();
    // Longer than answers may be old.
    tokio::time::sleep(std::time::Duration::from_secs(2)).await;
    assert_eq!(conversations.turn(listen).await, CONVERSATIONS);
}
