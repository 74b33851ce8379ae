//! The processes under test, wired to each other through proxies.

mod leader;
mod nodes;
mod replicated_redis;

use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use loadtest_engines::{Engine, Ports, Program, Proxy, free_port, free_ports, loopback};
use serde_json::{Value, json};

use self::nodes::DISK_MIB;
pub(crate) use self::nodes::{StoreNode, Tmpfs};
use self::replicated_redis::RedisProcess;
use crate::certificates::Certificates;
use crate::fleet::{Fleet, MODEL};
use crate::links::{Links, Who};
use crate::member::{Member, Probe};
use crate::scenario::Scenario;
use crate::warm::{self, WarmEngine};
use crate::{Backend, Settings};

const SCORERS: usize = 2;

/// Names the file from which libfaketime reads a process's clock offset.
pub(crate) const CLOCK_VARIABLE: &str = "FAKETIME_TIMESTAMP_FILE";

/// How long a draining scorer goes on answering, so that callers can move to the other one.
const DRAIN_DELAY: &str = "600ms";

/// A scorer, or a standalone.
pub(crate) struct Scorer {
    pub(crate) member: Member,
    pub(crate) grpc: u16,
    pub(crate) http: u16,
}

pub(crate) struct Cluster {
    pub(crate) settings: Settings,
    pub(crate) dir: PathBuf,
    pub(crate) links: Links,
    /// The Raft nodes, or the one Redis server.
    pub(crate) nodes: Vec<StoreNode>,
    /// Redis under Sentinel or as a cluster, the first master first.
    pub(crate) redis: Vec<RedisProcess>,
    pub(crate) ingestors: Vec<Member>,
    pub(crate) scorers: Vec<Scorer>,
    /// Set if the store's port is under TLS.
    pub(crate) certificates: Option<Certificates>,
    engine_proxies: Vec<Proxy>,
    /// The file system that a standalone's data is on, if it has its own.
    _disk: Option<Tmpfs>,
}

impl Cluster {
    /// Writes the configurations; nothing is started yet.
    pub(crate) async fn prepare(
        settings: &Settings,
        dir: &Path,
        fleet: &Fleet,
        warm: Ports,
    ) -> Result<Self> {
        let mut cluster = Self {
            settings: settings.clone(),
            dir: dir.to_owned(),
            links: Links::default(),
            nodes: Vec::new(),
            redis: Vec::new(),
            ingestors: Vec::new(),
            scorers: Vec::new(),
            certificates: None,
            engine_proxies: Vec::new(),
            _disk: None,
        };
        if settings.scenario == Scenario::NewCertificates {
            cluster.certificates = Some(Certificates::make(dir.join("certificates"))?);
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
        }
        Ok(cluster)
    }

    /// Where clients find the store.
    pub(crate) fn addresses(&self) -> Vec<String> {
        let proxies = self.nodes.iter().map(|node| &node.proxy);
        proxies.map(|proxy| proxy.address().to_string()).collect()
    }

    pub(crate) async fn start(&mut self) -> Result<()> {
        self.start_replicated_redis().await?;
        for node in &mut self.nodes {
            node.member.start()?;
        }
        for node in &mut self.nodes {
            node.member.ready().await?;
        }
        for member in self.roles() {
            member.start()?;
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

    pub(crate) fn member(&mut self, who: Who) -> Result<&mut Member> {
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
            if self.settings.scenario == Scenario::SilentEngines {
                for port in [&mut events, &mut replay] {
                    let (own, who) = (free_port().await?, Who::Engine(number));
                    let proxy = self.links.proxy(own, *port, who).await?;
                    self.engine_proxies.push(proxy);
                    *port = own;
                }
            }
            connect.push(json!({
                "address": format!("tcp://127.0.0.1:{events}"),
                "replay": format!("tcp://127.0.0.1:{replay}"),
                "endpoint": Engine::address_of(number),
                "model": MODEL,
            }));
        }
        Ok(json!({"bind": [], "connect": connect, "replay_timeout": "2s"}))
    }

    async fn prepare_roles(&mut self, ingest: &Value) -> Result<()> {
        let addresses = self.addresses();
        let store = if self.settings.backend.is_redis() {
            json!({"backend": "redis", "redis": self.redis_setting()})
        } else {
            json!({"backend": "raft", "addresses": addresses})
        };
        for index in 0..self.settings.scenario.ingestors() {
            let http = free_port().await?;
            let mut config = json!({"ingest": ingest, "store": store});
            config["ingest"]["http"] = json!(loopback(http));
            let program = self.program(&format!("ingestor-{index}"), "ingestor", config)?;
            let who = Who::Ingestor(index);
            let member = Member::new(who, program, Probe::Http(http), &self.links);
            self.ingestors.push(member);
        }
        for index in 0..SCORERS {
            let config = json!({"scorer": {"drain_delay": DRAIN_DELAY}, "store": store});
            self.add_scorer(&format!("scorer-{index}"), "scorer", config)
                .await?;
        }
        Ok(())
    }

    async fn prepare_standalone(&mut self, ingest: &Value) -> Result<()> {
        let mut config = json!({"ingest": ingest});
        if self.settings.scenario == Scenario::DiskFull {
            let folder = self.dir.join("disk");
            self._disk = Some(Tmpfs::mount(&folder, DISK_MIB)?);
            config["store"] = json!({ "data": folder.join("data") });
        }
        self.add_scorer("standalone", "standalone", config).await
    }

    async fn add_scorer(&mut self, name: &str, role: &str, mut config: Value) -> Result<()> {
        let [grpc, http] = free_ports().await?;
        config["scorer"]["grpc"] = json!(loopback(grpc));
        config["scorer"]["http"] = json!(loopback(http));
        config["scorer"]["index_memory"] = json!("256MiB");
        let who = Who::Scorer(self.scorers.len());
        let program = self.program(name, role, config)?;
        let member = Member::new(who, program, Probe::Http(http), &self.links);
        self.scorers.push(Scorer { member, grpc, http });
        Ok(())
    }

    /// Writes the configuration file of a role.
    fn program(&self, name: &str, role: &str, mut config: Value) -> Result<Program> {
        config["telemetry"] = json!({"log_level": "info"});
        config["drain_timeout"] = json!("20s");
        if let Some(certificates) = &self.certificates {
            config["store"]["tls"] = certificates.setting();
        }
        let is_upgrade = self.settings.scenario == Scenario::Upgrade;
        let older = self.settings.other_release.as_ref().filter(|_| is_upgrade);
        let binary = older.unwrap_or(&self.settings.kvatlas);
        let mut program = Program::role(binary, &self.dir, name, role, &config)?;
        if self.settings.scenario == Scenario::ClockJump {
            let clock = self.dir.join(format!("{name}.clock"));
            std::fs::write(&clock, "+0")?;
            let variables = [
                ("LD_PRELOAD", self.settings.faketime.display().to_string()),
                (CLOCK_VARIABLE, clock.display().to_string()),
                // A jump takes effect at once. The monotonic clock is not faked.
                ("FAKETIME_NO_CACHE", "1".to_owned()),
                ("FAKETIME_DONT_FAKE_MONOTONIC", "1".to_owned()),
            ];
            program.variables = variables
                .map(|(name, value)| (name.to_owned(), value))
                .into();
        }
        Ok(program)
    }
}
