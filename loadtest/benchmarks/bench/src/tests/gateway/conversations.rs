//! Conversations stay with the engine that has them cached, whatever becomes of the processes
//! that know it. Engines are simulated; everything else is a process.

use std::path::{Path, PathBuf};

use loadtest_testbed::{
    Port, Role, Server, Testbed, eventually, free_port, loopback, raft_store, start_all,
};
use serde_json::{Value, json};
use simulator::{EngineSim, EventsEndpoint};

use crate::gateway::{Client, TOKENIZER, post, start_engines};
use crate::tests::gateway::bench::{CHAT, HOST, testbed};
use crate::tests::gateway::rounds::MODEL;

/// By chance a third of them stay from one turn to the next.
const CONVERSATIONS: usize = 16;

/// Three engines that publish to this server.
async fn engines(subscriber: &Server) -> Vec<EngineSim> {
    let engines = start_engines(3, MODEL, |config| {
        config.models.push("other".to_owned());
        config.events = Some(EventsEndpoint::Connect(subscriber.url(Port::Events)));
    });
    let engines = engines.await.unwrap();

    for engine in &engines {
        engine.subscribed().await;
    }
    engines
}

/// The model that the engines serve, with its tokenizer.
fn model() -> Value {
    json!({"name": MODEL, "source": TOKENIZER, "block_size": 64})
}

/// The settings of a gateway whose pool is in this file.
pub(crate) fn with_pool(manifests: &Path) -> Value {
    json!({"epp": {"manifests": [manifests], "departure_grace": "1s", "scorer_timeout": "900ms"}})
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

async fn has_endpoints(gateway: &Server, count: u32) {
    eventually("the endpoints", async || {
        let metrics = gateway.metrics().await?;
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
    async fn begin(gateway: &Server) -> Self {
        let mut conversations = Self {
            messages: vec![Vec::new(); CONVERSATIONS],
            engines: vec![String::new(); CONVERSATIONS],
        };
        conversations.turn(gateway).await;
        conversations
    }

    /// Each has had two turns on the first engine. Among idle engines the first question
    /// decides, so conversations that began anywhere would stay without index and memory.
    async fn begin_on_first(gateway: &Server, manifests: &Path, engines: &[EngineSim]) -> Self {
        list(manifests, &engines[..1]);
        has_endpoints(gateway, 1).await;
        let mut conversations = Self::begin(gateway).await;
        list(manifests, engines);
        has_endpoints(gateway, 3).await;
        assert_eq!(conversations.turn(gateway).await, CONVERSATIONS);
        conversations
    }

    /// One turn of each, one after the other; how many stayed with their engine.
    async fn turn(&mut self, gateway: &Server) -> usize {
        let mut staying = 0;
        for (number, messages) in self.messages.iter_mut().enumerate() {
            let text = format!("{number}, {}: what of this? ", messages.len()).repeat(60);
            messages.push(json!({"role": "user", "content": text}));
            let body = json!({"model": MODEL, "max_tokens": 8, "messages": messages});
            let answer = Client::once(gateway.address(Port::Listen), post(HOST, CHAT, &body)).await;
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
    gateway: Server,
    engines: Vec<EngineSim>,
    bed: Testbed,
}

impl Installation {
    async fn start(models: Value) -> Self {
        Self::with_data(models, None).await
    }

    async fn with_data(models: Value, data: Option<&Path>) -> Self {
        let bed = testbed();
        let manifests = bed.folder().join("pool.yaml");
        list(&manifests, &[]);

        let mut gateway = bed.server("gateway", Role::Gateway).await.unwrap();
        let absent_hub = format!("http://{}", loopback(free_port().await.unwrap()));
        let hub = json!({"endpoint": absent_hub, "cache": bed.folder().join("hub")});
        gateway
            .set(with_pool(&manifests))
            .set(json!({"models": models, "hub": hub}))
            .variable("TMPDIR", bed.folder().join("tmp").display());
        if let Some(data) = data {
            gateway.set(json!({"store": {"data": data}}));
        }
        gateway.spawn().unwrap();

        let engines = engines(&gateway).await;
        list(&manifests, &engines);
        gateway.ready().await.unwrap();
        has_endpoints(&gateway, 3).await;
        Self {
            gateway,
            engines,
            bed,
        }
    }

    /// Everything that the gateway kept in memory is lost.
    async fn restart(&mut self) {
        self.gateway.kill().await.unwrap();
        self.gateway.start().await.unwrap();
    }

    async fn has_endpoints(&self, count: u32) {
        has_endpoints(&self.gateway, count).await;
    }

    async fn conversations(&self) -> Conversations {
        Conversations::begin_on_first(&self.gateway, &self.manifests(), &self.engines).await
    }

    /// The one file that the gateway writes without a disk, once it is there.
    async fn temporary_file(&self) -> PathBuf {
        let only = |folder: &Path| Some(std::fs::read_dir(folder).ok()?.next()?.ok()?.path());
        let file = async || Ok(only(&self.bed.folder().join("tmp")).and_then(|own| only(&own)));
        eventually("the file of prompts", file).await.unwrap()
    }

    fn manifests(&self) -> PathBuf {
        self.bed.folder().join("pool.yaml")
    }
}

#[tokio::test]
async fn affinity_survives_a_restart_without_a_data_directory() {
    let mut installation = Installation::start(json!([model()])).await;
    let mut conversations = installation.conversations().await;
    let file = installation.temporary_file().await;
    eventually("both turns in the file", async || {
        let lines = std::fs::read_to_string(&file)?.trim().lines().count();
        Ok((lines == 2 * CONVERSATIONS).then_some(()))
    })
    .await
    .unwrap();

    installation.restart().await;
    installation.has_endpoints(3).await;

    assert_eq!(
        conversations.turn(&installation.gateway).await,
        CONVERSATIONS
    );
}

#[tokio::test]
async fn affinity_on_idle_engines_survives_a_restart_without_any_file() {
    let mut installation = Installation::start(json!([model()])).await;
    let mut conversations = Conversations::begin(&installation.gateway).await;
    assert_eq!(
        conversations.turn(&installation.gateway).await,
        CONVERSATIONS
    );

    let file = installation.temporary_file().await;
    installation.gateway.kill().await.unwrap();
    std::fs::remove_file(file).unwrap();
    installation.gateway.start().await.unwrap();
    installation.has_endpoints(3).await;

    assert_eq!(
        conversations.turn(&installation.gateway).await,
        CONVERSATIONS
    );
}

#[tokio::test]
async fn affinity_survives_a_restart_with_a_data_directory() {
    let data = tempfile::tempdir().unwrap();
    let mut installation = Installation::with_data(json!([model()]), Some(data.path())).await;
    let mut conversations = installation.conversations().await;
    installation.restart().await;
    installation.has_endpoints(3).await;
    let staying = conversations.turn(&installation.gateway).await;
    assert_eq!(staying, CONVERSATIONS);
}

#[tokio::test]
async fn affinity_survives_a_temporarily_unready_endpoint() {
    let installation = Installation::start(json!([model()])).await;
    let mut conversations = installation.conversations().await;

    list(&installation.manifests(), &installation.engines[1..]);
    installation.has_endpoints(2).await;
    // Longer than the grace of endpoints that leave.
    tokio::time::sleep(std::time::Duration::from_secs(3)).await;
    list(&installation.manifests(), &installation.engines);
    installation.has_endpoints(3).await;

    let staying = conversations.turn(&installation.gateway).await;
    assert_eq!(staying, CONVERSATIONS);
}

#[tokio::test]
async fn affinity_survives_a_failed_tokenizer_download_of_another_model() {
    let other = json!({"name": "other", "source": "organisation/name"});
    let installation = Installation::start(json!([model(), other])).await;
    let mut conversations = installation.conversations().await;

    for _ in 0..5 {
        let messages = json!([{"role": "user", "content": "Who is there? ".repeat(60)}]);
        let body = json!({"model": "other", "max_tokens": 1, "messages": messages});
        let answer = Client::once(
            installation.gateway.address(Port::Listen),
            post(HOST, CHAT, &body),
        )
        .await;
        assert_eq!(answer.unwrap().status, 200);
    }

    let staying = conversations.turn(&installation.gateway).await;
    assert_eq!(staying, CONVERSATIONS);
}

#[tokio::test]
async fn affinity_survives_failover_to_another_gateway() {
    let installation = Installation::start(json!([model()])).await;
    let mut conversations = installation.conversations().await;

    let second = installation.bed.server("second", Role::GatewayWithoutIndex);
    let mut second = second.await.unwrap();
    second.set(with_pool(&installation.manifests()));
    second.flags("--scorer", [installation.gateway.address(Port::Grpc)]);
    second.start().await.unwrap();

    assert_eq!(conversations.turn(&second).await, CONVERSATIONS);
}

#[tokio::test]
async fn affinity_survives_a_store_outage_in_another_cluster() {
    let (mut stores, mut nodes) = (Vec::new(), Vec::new());
    for cluster in ["east", "west"] {
        let node = testbed().raft_nodes(1).await.unwrap().remove(0);
        let address = node.address(Port::Listen);
        stores.push(json!({"cluster": cluster, "backend": "raft", "addresses": [address]}));
        nodes.push(node);
    }
    start_all(&mut nodes).await.unwrap();

    let bed = testbed();
    let mut ingestor = bed.server("ingestor", Role::Ingestor).await.unwrap();
    ingestor.set(raft_store(&nodes[..1])).start().await.unwrap();
    let mut scorer = bed.server("scorer", Role::Scorer).await.unwrap();
    scorer.set(json!({"scorer": {"stores": stores}, "models": [model()]}));
    scorer.start().await.unwrap();

    let engines = engines(&ingestor).await;
    let manifests = bed.folder().join("pool.yaml");
    list(&manifests, &engines);
    let mut gateway = bed
        .server("gateway", Role::GatewayWithoutIndex)
        .await
        .unwrap();
    gateway.set(json!({"epp": {"scorers": [scorer.address(Port::Grpc)], "scorer_age_max": "1s"}}));
    gateway.set(with_pool(&manifests)).start().await.unwrap();

    let mut conversations = Conversations::begin_on_first(&gateway, &manifests, &engines).await;
    nodes[1].kill().await.unwrap();
    // Longer than answers may be old.
    tokio::time::sleep(std::time::Duration::from_secs(2)).await;
    assert_eq!(conversations.turn(&gateway).await, CONVERSATIONS);
}
