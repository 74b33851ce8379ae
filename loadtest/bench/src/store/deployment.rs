//! A store with an ingestor and a scorer: the real processes, on loopback.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail};
use clap::ValueEnum;
use loadtest_engines::{Process, Program, free_ports, loopback, wait_for_port};
use serde_json::{Map, Value, json};
use tempfile::TempDir;

use crate::credentials::{self, Credentials};
use crate::publishers::MODEL;
use crate::usage::Usage;

/// How long a process may take to become ready or to exit.
const LIMIT: Duration = Duration::from_secs(300);

/// Nodes of a Raft store.
const NODES: usize = 3;

/// A store to measure.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Store {
    /// `kvatlas standalone`, in memory.
    Embedded,
    /// `kvatlas standalone` with `store.data`.
    EmbeddedDisk,
    /// Three nodes of `kvatlas store`, an ingestor, a scorer.
    Raft,
    /// A Redis server that syncs its log every second, an ingestor, a scorer.
    Redis,
}

impl Store {
    pub(crate) fn name(self) -> String {
        let value = self.to_possible_value();
        value.map_or_else(String::new, |value| value.get_name().to_owned())
    }
}

/// Running processes. Dropping it kills them and deletes their files.
pub(crate) struct Deployment {
    /// Where engines connect.
    pub(crate) events: String,
    /// The scorer's ports.
    pub(crate) grpc: u16,
    pub(crate) http: u16,
    /// If set, all ports have TLS and allow known clients only.
    pub(crate) credentials: Option<Credentials>,
    store: Store,
    /// The section `store` of ingestor and scorer. `None` with a standalone.
    source: Option<Value>,
    members: Vec<Member>,
    kvatlas: PathBuf,
    tokenizer: Option<PathBuf>,
    cores: Option<usize>,
    folder: TempDir,
}

struct Member {
    process: Process,
    /// The port of `/readyz`, or Redis's own.
    http: u16,
}

impl Member {
    async fn ready(&mut self, has_tls: bool) -> Result<()> {
        if self.process.name() == "redis-server" {
            wait_for_port(self.http, LIMIT).await
        } else if has_tls {
            credentials::ready(&mut self.process, self.http).await
        } else {
            self.process.ready(self.http, LIMIT).await
        }
    }
}

impl Deployment {
    /// Starts everything. On return all processes are ready.
    pub(crate) async fn start(
        store: Store,
        kvatlas: &Path,
        redis_server: &Path,
        cores: Option<usize>,
        credentials: Option<&Credentials>,
    ) -> Result<Self> {
        Self::with_tokenizer(store, kvatlas, redis_server, cores, credentials, None).await
    }

    /// As [`Self::start`]. Scorers load the engines' model from the folder `tokenizer`.
    pub(crate) async fn with_tokenizer(
        store: Store,
        kvatlas: &Path,
        redis_server: &Path,
        cores: Option<usize>,
        credentials: Option<&Credentials>,
        tokenizer: Option<PathBuf>,
    ) -> Result<Self> {
        let [events, grpc, http] = free_ports().await?;
        let mut started = Self {
            events: format!("tcp://127.0.0.1:{events}"),
            grpc,
            http,
            credentials: credentials.cloned(),
            store,
            source: None,
            members: Vec::new(),
            kvatlas: kvatlas.to_owned(),
            tokenizer,
            cores,
            folder: tempfile::tempdir()?,
        };
        let mut ingest = json!({ "bind": [{ "address": started.events }] });
        let scorer = json!({ "grpc": loopback(grpc), "http": loopback(http) });
        let source = match store {
            Store::Embedded | Store::EmbeddedDisk => {
                let mut settings = json!({ "ingest": ingest, "scorer": scorer });
                if store == Store::EmbeddedDisk {
                    settings["store"] = json!({ "data": started.folder.path().join("standalone") });
                }
                started.role("standalone", "standalone", settings, http)?;
                return started.ready().await;
            }
            Store::Raft => started.raft().await?,
            Store::Redis => started.redis(redis_server).await?,
        };
        // Ingestor and scorer start once the store is ready.
        started = started.ready().await?;
        let [ingestor] = free_ports().await?;
        ingest["http"] = json!(loopback(ingestor));
        let settings = json!({ "ingest": ingest, "store": source });
        started.role("ingestor", "ingestor", settings, ingestor)?;
        let settings = json!({ "scorer": scorer, "store": source });
        started.role("scorer", "scorer", settings, http)?;
        started.source = Some(source);
        started.ready().await
    }

    /// `kvatlas standalone` in memory, on all cores and without TLS.
    pub(crate) async fn standalone(kvatlas: &Path) -> Result<Self> {
        Self::start(Store::Embedded, kvatlas, Path::new(""), None, None).await
    }

    /// What each process uses. Its data is in the folder of its name.
    pub(crate) fn usage(&mut self) -> Result<Vec<(String, Usage)>> {
        let members = self.members.iter_mut();
        members
            .map(|Member { process, .. }| {
                let name = process.name().to_owned();
                if let Some(status) = process.ended() {
                    bail!("{name} ended with {status}{}", process.log_end());
                }
                let usage = Usage::of(process.id(), &self.folder.path().join(&name))?;
                Ok((name, usage))
            })
            .collect()
    }

    /// The finished and unfinished snapshot files of all processes, sorted.
    pub(crate) fn snapshot_files(&self) -> Vec<PathBuf> {
        let mut files = Vec::new();
        for member in &self.members {
            let data = self.folder.path().join(member.process.name());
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

    /// Starts one more scorer without waiting for it, and returns its gRPC and HTTP ports. `None`
    /// with a standalone.
    pub(crate) async fn add_scorer(&mut self, name: &str) -> Result<Option<[u16; 2]>> {
        let Some(source) = &self.source else {
            return Ok(None);
        };
        let [grpc, http] = free_ports().await?;
        let scorer = json!({ "grpc": loopback(grpc), "http": loopback(http) });
        let settings = json!({ "scorer": scorer, "store": source });
        self.role(name, "scorer", settings, http)?;
        Ok(Some([grpc, http]))
    }

    /// Waits until all processes are ready, as is needed after [`Self::add_scorer`].
    pub(crate) async fn ready(mut self) -> Result<Self> {
        for member in &mut self.members {
            member.ready(self.credentials.is_some()).await?;
        }
        Ok(self)
    }

    /// The process id of the scorer that was started last.
    pub(crate) fn scorer(&self) -> Result<u32> {
        let scorer = self.members.last().context("nothing was started")?;
        Ok(scorer.process.id())
    }

    /// Restarts the scorer and returns its time to readiness. `None` if the store would be lost
    /// with the process.
    pub(crate) async fn restart_scorer(&mut self) -> Result<Option<Duration>> {
        if self.store == Store::Embedded {
            return Ok(None);
        }
        let has_tls = self.credentials.is_some();
        let scorer = self.members.last_mut().context("nothing was started")?;
        scorer.process.terminate(LIMIT).await?;
        let started = Instant::now();
        scorer.process.start_again()?;
        scorer.ready(has_tls).await?;
        Ok(Some(started.elapsed()))
    }

    /// Starts the nodes. Returns the section `store` of the other roles.
    async fn raft(&mut self) -> Result<Value> {
        let addresses = free_ports::<NODES>().await?.map(loopback);
        let numbered = (1..).zip(&addresses);
        let peers: Map<String, Value> = numbered
            .map(|(id, address): (usize, _)| (id.to_string(), json!(address)))
            .collect();
        for (id, address) in (1..).zip(&addresses) {
            let [http] = free_ports().await?;
            let name = format!("store-{id}");
            let settings = json!({ "store": {
                "node_id": id,
                "listen": address,
                "advertise": address,
                "http": loopback(http),
                "data": self.folder.path().join(&name),
                "peers": peers,
                "bootstrap": true,
            }});
            self.role(&name, "store", settings, http)?;
        }
        Ok(json!({ "backend": "raft", "addresses": addresses }))
    }

    async fn redis(&mut self, server: &Path) -> Result<Value> {
        let [port] = free_ports().await?;
        let data = self.folder.path().join("redis-server");
        fs::create_dir(&data)?;
        let args =
            format!("--port {port} --bind 127.0.0.1 --appendonly yes --appendfsync everysec");
        let mut args: Vec<String> = args.split(' ').map(str::to_owned).collect();
        let data = data.display().to_string();
        args.extend(["--save", "", "--dir", &data].map(str::to_owned));
        let program = Program::new(server, self.folder.path(), "redis-server", args);
        self.run(&program, port)?;
        let url = format!("redis://{}", loopback(port));
        Ok(json!({ "backend": "redis", "redis": { "urls": [url], "prefix": "bench" } }))
    }

    fn role(&mut self, name: &str, role: &str, mut settings: Value, http: u16) -> Result<()> {
        settings["telemetry"] = json!({ "log_level": "warn" });
        if let Some(tokenizer) = &self.tokenizer {
            settings["models"] = json!([{ "name": MODEL, "source": tokenizer }]);
        }
        if let Some(credentials) = &self.credentials {
            credentials.protect(&mut settings);
        }
        let mut program = Program::role(&self.kvatlas, self.folder.path(), name, role, &settings)?;
        if let Some(cores) = self.cores {
            let binary = std::mem::replace(&mut program.binary, "taskset".into());
            let cores = format!("0-{}", cores.saturating_sub(1));
            let before = ["-c".to_owned(), cores, binary.display().to_string()];
            program.args.splice(0..0, before);
        }
        self.run(&program, http)
    }

    fn run(&mut self, program: &Program, http: u16) -> Result<()> {
        let process = program.start()?;
        self.members.push(Member { process, http });
        Ok(())
    }
}

/// Empty if the folder does not exist.
fn paths_in(folder: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    let entries = fs::read_dir(folder).into_iter().flatten().flatten();
    entries.map(|entry| entry.path())
}
