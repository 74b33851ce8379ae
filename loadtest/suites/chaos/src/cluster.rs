//! The processes under test, wired to each other through proxies.

pub(crate) mod faulty_disk;
mod leader;
mod nodes;
mod replicated_redis;

use std::path::Path;

use anyhow::{Context, Result};
use loadtest_engines::{Ports, Proxy};
use loadtest_testbed::{
    Certificates, Cgroup, Port, Role, Server, Testbed, free_port, loopback, raft_store,
};
use serde_json::{Value, json};

use self::nodes::DISK_MIB;
pub(crate) use self::nodes::{StoreNode, Tmpfs};
use self::replicated_redis::RedisProcess;
use crate::api_server::ApiServer;
use crate::fleet::{ENGINES, Fleet, MODEL};
use crate::links::{Links, NetworkParty};
use crate::member::{CLOCK_VARIABLE, Member};
use crate::scenario::{CUT_OFF_ENGINE, LARGE_MODEL, Scenario};
use crate::warm::{self, WarmEngine};
use crate::{Backend, Settings, chains};

const SCORERS: usize = 2;

const TOKENIZER: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../../testdata/vllm/model");

/// How long a draining scorer goes on answering, so that callers can move to the other one.
const DRAIN_DELAY: &str = "600ms";

/// A scorer, or a standalone.
pub(crate) struct Scorer {
    pub(crate) member: Member,
    pub(crate) grpc: u16,
}

pub(crate) struct Cluster {
    pub(crate) settings: Settings,
    pub(crate) bed: Testbed,
    pub(crate) links: Links,
    /// The Raft nodes, or the one Redis server.
    pub(crate) nodes: Vec<StoreNode>,
    /// Redis under Sentinel or as a Redis Cluster, the first master first.
    pub(crate) redis: Vec<RedisProcess>,
    pub(crate) ingestors: Vec<Member>,
    pub(crate) scorers: Vec<Scorer>,
    /// Set if the store's port is under TLS.
    pub(crate) certificates: Option<Certificates>,
    api_server: ApiServer,
    engine_proxies: Vec<Proxy>,
    /// Where the ingestors connect for the KV events of each engine of the fleet.
    pub(crate) event_sockets: Vec<String>,
    /// The file system that a standalone's data is on, if it has its own.
    _disk: Option<Tmpfs>,
}

impl Cluster {
    /// Nothing is started yet.
    pub(crate) async fn prepare(
        settings: &Settings,
        dir: &Path,
        fleet: &Fleet,
        warm: Ports,
    ) -> Result<Self> {
        let links = Links::default();
        let mut cluster = Self {
            settings: settings.clone(),
            bed: testbed(settings, dir),
            api_server: ApiServer::start(dir, &links).await?,
            links,
            nodes: Vec::new(),
            redis: Vec::new(),
            ingestors: Vec::new(),
            scorers: Vec::new(),
            certificates: None,
            engine_proxies: Vec::new(),
            event_sockets: Vec::new(),
            _disk: None,
        };
        if settings.scenario == Scenario::NewCertificates {
            let certificates = Certificates::make(&dir.join("certificates"))?;
            cluster.bed.settings["store"]["tls"] = certificates.section(Certificates::NODE);
            cluster.certificates = Some(certificates);
        }
        let ingest = cluster.ingest_settings(fleet, warm).await?;
        match settings.backend {
            Backend::Standalone => cluster.prepare_standalone(&ingest).await?,
            Backend::Raft => cluster.prepare_raft().await?,
            Backend::Redis | Backend::RedisEverysec => cluster.prepare_redis().await?,
            Backend::RedisSentinel => cluster.prepare_sentinel().await?,
            Backend::RedisCluster => cluster.prepare_redis_cluster().await?,
        }
        if settings.backend != Backend::Standalone {
            cluster.prepare_roles(&ingest).await?;
            cluster.connect_roles(&fleet.engine(ENGINES).await.address);
        }

        if settings
            .faults
            .iter()
            .any(|fault| fault.needs_cgroups(settings.backend))
        {
            for member in cluster.members() {
                member.server.cgroup = Some(Cgroup::new()?);
            }
        }
        Ok(cluster)
    }

    /// The token with which the roles and the operator call the scorers.
    pub(crate) fn token_file(&self) -> &Path {
        &self.api_server.roles_token
    }

    /// Where clients find the store.
    pub(crate) fn addresses(&self) -> Vec<String> {
        let proxies = self.nodes.iter().map(|node| &node.proxy);
        proxies.map(|proxy| proxy.address().to_string()).collect()
    }

    pub(crate) async fn start(&mut self) -> Result<()> {
        self.start_replicated_redis().await?;
        self.start_nodes().await?;
        for member in self.roles() {
            member.spawn()?;
        }
        for member in self.roles() {
            member.ready().await?;
        }
        Ok(())
    }

    /// Ingestors and scorers.
    fn roles(&mut self) -> impl Iterator<Item = &mut Member> {
        let scorers = self.scorers.iter_mut().map(|scorer| &mut scorer.member);
        self.ingestors.iter_mut().chain(scorers)
    }

    pub(crate) fn members(&mut self) -> impl Iterator<Item = &mut Member> {
        let nodes = self.nodes.iter_mut().map(|node| &mut node.member);
        let scorers = self.scorers.iter_mut().map(|scorer| &mut scorer.member);
        let nodes = nodes.chain(self.redis.iter_mut().map(|process| &mut process.member));
        nodes.chain(self.ingestors.iter_mut()).chain(scorers)
    }

    pub(crate) fn member(&mut self, who: NetworkParty) -> Result<&mut Member> {
        let found = self.members().find(|member| member.who == who);
        found.with_context(|| format!("no {who}"))
    }

    /// The section `ingest`, which connects to every engine.
    async fn ingest_settings(&mut self, fleet: &Fleet, warm: Ports) -> Result<Value> {
        let mut connect = vec![json!({
            "address": format!("tcp://{}", loopback(warm.events)),
            "replay": format!("tcp://{}", loopback(warm.replay)),
            "endpoint": WarmEngine::address(),
            "model": warm::MODEL,
        })];
        for (number, ports) in fleet.ports.iter().enumerate() {
            let (mut events, mut replay) = (ports.events, ports.replay);
            let has_proxy = match self.settings.scenario {
                Scenario::SilentEngines => number < ENGINES,
                Scenario::LastingFault => number == CUT_OFF_ENGINE,
                _ => false,
            };
            if has_proxy {
                for port in [&mut events, &mut replay] {
                    let proxy = self
                        .links
                        .proxy(*port, NetworkParty::Engine(number))
                        .await?;
                    *port = proxy.address().port();
                    self.engine_proxies.push(proxy);
                }
            }
            self.event_sockets.push(format!("tcp://127.0.0.1:{events}"));
            connect.push(json!({
                "address": self.event_sockets[number],
                "replay": format!("tcp://127.0.0.1:{replay}"),
                "endpoint": fleet.engine(number).await.address,
                "model": MODEL,
            }));
        }

        // No lease names the suite's own chains, which must not expire in a long run.
        Ok(json!({"bind": [], "connect": connect, "replay_timeout": "2s", "forget_after": "24h"}))
    }

    async fn prepare_roles(&mut self, ingest: &Value) -> Result<()> {
        let store = if self.settings.backend.is_redis() {
            json!({"store": {"backend": "redis", "redis": self.redis_setting()}})
        } else {
            raft_store(self.nodes.iter().map(|node| &node.member.server))
        };

        for index in 0..self.settings.scenario.ingestors() {
            let mut ingestor = self
                .server(&format!("ingestor-{index}"), Role::Ingestor)
                .await?;
            ingestor.set(store.clone()).set(json!({"ingest": ingest}));
            if self.settings.injects(Scenario::StoreFull) {
                ingestor.set_address(Port::Events, loopback(free_port().await?));
            }
            let member = Member::new(NetworkParty::Ingestor(index), ingestor, &self.links);
            self.ingestors.push(member);
        }

        for index in 0..SCORERS {
            let mut scorer = self
                .server(&format!("scorer-{index}"), Role::Scorer)
                .await?;
            scorer.set(store.clone());
            scorer.set(json!({"scorer": {"drain_delay": DRAIN_DELAY}}));
            self.add_scorer(scorer);
        }
        Ok(())
    }

    /// Lets every process report to the scorers, as in the chart. The ingestors also describe the anchor.
    fn connect_roles(&mut self, anchor: &str) {
        let reporting = self.reporting_settings();
        for member in self.roles() {
            member.server.set(reporting.clone());
            member.server.set(json!({"epp": {"endpoints": [anchor]}}));
        }

        if self.settings.backend == Backend::Raft {
            for node in &mut self.nodes {
                node.member.server.set(reporting.clone());
            }
        }
    }

    fn reporting_settings(&self) -> Value {
        let scorers = Vec::from_iter(self.scorers.iter().map(|scorer| loopback(scorer.grpc)));
        json!({"epp": {"scorers": scorers}, "access": {"token_file": self.token_file()}})
    }

    async fn prepare_standalone(&mut self, ingest: &Value) -> Result<()> {
        let mut standalone = self.server("standalone", Role::Standalone).await?;
        standalone.set(json!({"ingest": ingest}));

        if self.settings.scenario == Scenario::DiskFull {
            let folder = self.bed.folder().join("disk");
            self._disk = Some(Tmpfs::mount(&folder, DISK_MIB)?);
            standalone.set(json!({"store": {"data": folder.join("data")}}));
        }
        self.add_scorer(standalone);
        Ok(())
    }

    fn add_scorer(&mut self, mut server: Server) {
        server.set(json!({"scorer": {"index_memory": "256MiB"}}));
        self.api_server.protect(&mut server);

        // A model without a tokenizer would be a finding.
        let mut models = vec![MODEL, warm::MODEL];
        if self.settings.has_writers() {
            models.push(chains::MODEL);
        }
        if self.settings.injects(Scenario::StoreFull) {
            models.push(LARGE_MODEL);
        }
        let with_source = |name| json!({"name": name, "source": TOKENIZER});
        server.set(json!({"models": Vec::from_iter(models.into_iter().map(with_source))}));

        let grpc = server.address(Port::Grpc).port();
        let member = Member::new(
            NetworkParty::Scorer(self.scorers.len()),
            server,
            &self.links,
        );
        self.scorers.push(Scorer { member, grpc });
    }

    async fn server(&self, name: &str, role: Role) -> Result<Server> {
        let mut server = self.bed.server(name, role).await?;
        // The engines bind, and ingestors connect to them.
        server.unset_address(Port::Events);
        self.fake_clock(&mut server)?;
        Ok(server)
    }

    /// Runs the server under libfaketime, if the scenario needs that.
    fn fake_clock(&self, server: &mut Server) -> Result<()> {
        if self.settings.scenario != Scenario::ClockJump {
            return Ok(());
        }

        let clock = server.data().with_extension("clock");
        std::fs::write(&clock, "+0")?;
        server.variable("LD_PRELOAD", self.settings.faketime.display());
        server.variable(CLOCK_VARIABLE, clock.display());

        // A jump takes effect at once. The monotonic clock is not faked.
        server.variable("FAKETIME_NO_CACHE", 1);
        server.variable("FAKETIME_DONT_FAKE_MONOTONIC", 1);
        Ok(())
    }
}

/// An upgrade begins with the older release.
fn testbed(settings: &Settings, dir: &Path) -> Testbed {
    let is_upgrade = settings.scenario == Scenario::Upgrade;
    let older = settings.other_release.as_ref().filter(|_| is_upgrade);

    let mut bed = Testbed::in_folder(older.unwrap_or(&settings.kvatlas), dir);
    bed.redis_server.clone_from(&settings.redis_server);
    bed.settings = json!({"telemetry": {"log_level": "info"}, "drain_timeout": "20s"});
    bed
}
