//! A store with an ingestor and a scorer: the real processes, on loopback.

use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use clap::ValueEnum;
use loadtest_engines::{LinkQuality, Proxy};
use loadtest_testbed::{
    Credentials, Port, Role, Server, Testbed, bootstrap, raft_store, redis_store, retry_promptly,
    start_all,
};
use serde_json::{Value, json};
use tokio::sync::watch;

use super::scorer::ScorerProbeClient;
use crate::usage::ProcessResourceUsage;

/// How long a process may take to become ready or to exit.
const START_LIMIT: Duration = Duration::from_secs(300);

/// Nodes of a Raft store.
const NODES: u64 = 3;

/// A store to measure.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum StoreUnderTest {
    /// `kvatlas standalone`, in memory.
    Embedded,
    /// `kvatlas standalone` with `store.data`.
    EmbeddedDisk,
    /// Three nodes of `kvatlas store`, an ingestor, a scorer.
    Raft,
    /// The same, with TLS and known clients only.
    RaftTls,
    /// One node of `kvatlas store`, an ingestor, and a scorer that reaches the node through a proxy.
    RaftSingle,
    /// A Redis server that syncs its log every second, an ingestor, a scorer.
    Redis,
}

/// Running processes. Dropping it kills them and deletes their files.
pub(crate) struct Deployment {
    /// Where engines connect.
    pub(crate) events: String,
    /// The first scorer's gRPC address.
    pub(crate) grpc: SocketAddr,
    /// If set, all ports have TLS and allow known clients only.
    pub(crate) credentials: Option<Credentials>,
    store: StoreUnderTest,
    /// The last one is a scorer or a standalone.
    servers: Vec<Server>,
    /// The settings that name the store to an ingestor or a scorer. `None` with a standalone.
    source: Option<Value>,
    /// Only with [`StoreUnderTest::RaftSingle`].
    pub(crate) scorer_link: Option<ScorerToStoreProxy>,
    bed: Testbed,
}

/// The first scorer's only way to the store.
pub(crate) struct ScorerToStoreProxy {
    pub(crate) quality: watch::Sender<LinkQuality>,
    proxy: Proxy,
    /// Clients also try the address that a node advertises, so that address closes every connection.
    _advertised: Proxy,
}

impl ScorerToStoreProxy {
    async fn start_with(node: &mut Server) -> Result<Self> {
        let target = node.address(Port::Listen);
        let (advertised_quality, current) = watch::channel(LinkQuality::Open);
        let advertised = Proxy::start(0, target, move |_| current.clone()).await?;
        node.set(json!({ "store": { "advertise": advertised.address() } }));
        let peers = bootstrap([&*node]);

        // The node asks all its peers, itself included, before it makes a new store.
        node.set(peers).start().await?;
        advertised_quality.send_replace(LinkQuality::Cut);

        let (quality, current) = watch::channel(LinkQuality::Open);
        Ok(Self {
            quality,
            proxy: Proxy::start(0, target, move |_| current.clone()).await?,
            _advertised: advertised,
        })
    }
}

impl Deployment {
    /// Starts everything. On return all processes are ready.
    pub(crate) async fn start(store: StoreUnderTest, mut bed: Testbed) -> Result<Self> {
        bed.limit = START_LIMIT;
        bed.settings["telemetry"] = json!({ "log_level": "warn" });
        let mut credentials = None;
        if store == StoreUnderTest::RaftTls {
            credentials
                .insert(Credentials::make(bed.folder())?)
                .protect(&mut bed.settings);
        }

        let (mut servers, source) = prepare_store(store, &bed).await?;
        let mut scorer_link = None;
        if store == StoreUnderTest::RaftSingle {
            scorer_link = Some(ScorerToStoreProxy::start_with(&mut servers[0]).await?);
        }
        start_all(&mut servers).await?;

        let mut ingestor = 0;
        if let Some(source) = &source {
            ingestor = servers.len();
            for (name, role) in [("ingestor", Role::Ingestor), ("scorer", Role::Scorer)] {
                let mut server = bed.server(name, role).await?;
                server.set(source.clone());
                if let (Role::Scorer, Some(link)) = (role, &scorer_link) {
                    server.set(json!({ "store": { "addresses": [link.proxy.address()] } }));
                }
                servers.push(server);
            }
            start_all(&mut servers).await?;
        }

        Ok(Self {
            events: servers[ingestor].url(Port::Events),
            grpc: servers[servers.len() - 1].address(Port::Grpc),
            credentials,
            store,
            servers,
            source,
            scorer_link,
            bed,
        })
    }

    /// `kvatlas standalone` in memory.
    pub(crate) async fn standalone(kvatlas: &Path) -> Result<Self> {
        Self::start(StoreUnderTest::Embedded, Testbed::new(kvatlas)?).await
    }

    /// The scorer that was started last.
    pub(crate) fn scorer(&self) -> &Server {
        &self.servers[self.servers.len() - 1]
    }

    /// The store's first process.
    pub(crate) fn store(&self) -> &Server {
        &self.servers[0]
    }

    /// The processes that keep the store.
    pub(crate) fn store_servers(&mut self) -> &mut [Server] {
        self.stateful_roles().swap_remove(0).1
    }

    /// The store's processes, and then the scorers unless the store is embedded.
    pub(crate) fn stateful_roles(&mut self) -> Vec<(&'static str, &mut [Server])> {
        let is_ingestor = |server: &Server| server.name() == "ingestor";
        let roles = ["store", "scorer"].into_iter();
        roles.zip(self.servers.split_mut(is_ingestor)).collect()
    }

    /// Connects to the first scorer.
    pub(crate) async fn view(&self) -> Result<ScorerProbeClient> {
        ScorerProbeClient::connect(self.grpc, self.credentials.as_ref()).await
    }

    /// What each process uses, with its name.
    pub(crate) fn usage(&mut self) -> Result<Vec<(String, ProcessResourceUsage)>> {
        let usage_of = |server: &mut Server| {
            server.ensure_running()?;
            let usage = ProcessResourceUsage::of(server.id()?, &server.data())?;
            Ok((server.name().to_owned(), usage))
        };
        self.servers.iter_mut().map(usage_of).collect()
    }

    /// The finished and unfinished snapshot files of all processes, sorted.
    pub(crate) fn snapshot_files(&self) -> Vec<PathBuf> {
        let mut files = Vec::new();
        for server in &self.servers {
            let data = server.data();
            let of_node = paths_in(&data.join("snapshots"));
            let of_standalone = paths_in(&data).filter(|path| {
                let name = path.file_name().unwrap_or_default();
                name.to_string_lossy().starts_with("snapshot-")
            });
            files.extend(of_node.chain(of_standalone));
        }

        files.sort();
        files
    }

    /// Starts one more scorer without waiting for it. `None` with a standalone.
    pub(crate) async fn add_scorer(&mut self, name: &str) -> Result<Option<&mut Server>> {
        let Some(source) = &self.source else {
            return Ok(None);
        };

        let mut scorer = self.bed.server(name, Role::Scorer).await?;
        scorer.set(source.clone()).spawn()?;
        self.servers.push(scorer);
        Ok(self.servers.last_mut())
    }

    /// Restarts the scorer and returns its time to readiness. `None` if the store would be lost
    /// with the process.
    pub(crate) async fn restart_scorer(&mut self) -> Result<Option<Duration>> {
        if self.store == StoreUnderTest::Embedded {
            return Ok(None);
        }
        let scorer = self.servers.last_mut().context("nothing was started")?;
        scorer.terminate().await?;

        let started = Instant::now();
        scorer.spawn()?;
        let ready = retry_promptly(START_LIMIT, async || scorer.probe().await).await;
        ready.with_context(|| format!("the scorer is not ready{}", scorer.log_end()))?;
        Ok(Some(started.elapsed()))
    }
}

/// Returns the store's processes, and [`Deployment::source`].
async fn prepare_store(
    store: StoreUnderTest,
    bed: &Testbed,
) -> Result<(Vec<Server>, Option<Value>)> {
    Ok(match store {
        StoreUnderTest::Embedded | StoreUnderTest::EmbeddedDisk => {
            let mut standalone = bed.server("standalone", Role::Standalone).await?;
            if store == StoreUnderTest::EmbeddedDisk {
                standalone.set(json!({ "store": { "data": standalone.data() } }));
            }
            (vec![standalone], None)
        }
        StoreUnderTest::Raft | StoreUnderTest::RaftTls | StoreUnderTest::RaftSingle => {
            let count = if store == StoreUnderTest::RaftSingle {
                1
            } else {
                NODES
            };
            let nodes = bed.raft_nodes(count).await?;
            let source = raft_store(&nodes);
            (nodes, Some(source))
        }
        StoreUnderTest::Redis => {
            let durability = ["appendonly yes", "appendfsync everysec"];
            let redis = bed.redis("redis-server", &durability).await?;
            let source = redis_store(redis.address(Port::Listen));
            (vec![redis], Some(source))
        }
    })
}

/// Empty if the folder does not exist.
fn paths_in(folder: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    let entries = fs::read_dir(folder).into_iter().flatten().flatten();
    entries.map(|entry| entry.path())
}
