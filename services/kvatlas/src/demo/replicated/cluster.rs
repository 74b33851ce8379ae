//! The demo's store nodes, ingestors and scorers. Each is this program with a configuration file.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use common_server::config::ListenAddress;
use indexer_store_raft::StatusClient;
use serde_json::{Value, json};
use services_commands::Table;
use simulator::process::{Process, Program, free_port, free_ports, loopback};
use tokio::time::{Instant, sleep};

use super::{PATIENCE, RETRY_PAUSE, children};
use crate::demo::{MODEL, visitors};

/// The user calls this scorer, so the demo never kills it.
pub(super) const FIRST_SCORER: &str = "scorer-1";
pub(super) const SECOND_SCORER: &str = "scorer-2";

const INGESTORS: usize = 2;

/// Long enough to see the loss of a process on the dashboard.
const RESTART_DELAY: Duration = Duration::from_secs(15);
const SUPERVISION_TICK: Duration = Duration::from_millis(500);

pub(super) struct ScorerPorts {
    pub(super) grpc: ListenAddress,
    pub(super) http: ListenAddress,
}

pub(super) struct Cluster {
    pub(super) folder: PathBuf,
    pub(super) dashboard_url: String,
    /// The addresses of the store nodes, in the order of their ids.
    nodes: Vec<String>,
    /// The gRPC addresses of the scorers.
    scorers: Vec<String>,
    members: Vec<DemoProcess>,
}

struct DemoProcess {
    program: Program,
    /// Its gRPC address, or the HTTP address of an ingestor.
    address: String,
    /// The port of `/readyz`, if that is on 127.0.0.1.
    probe_port: Option<u16>,
    process: Option<Process>,
    restart_at: Option<Instant>,
}

impl ScorerPorts {
    pub(super) async fn free() -> Result<Self> {
        let [grpc, http] = free_ports::<2>().await?.map(ListenAddress::loopback);
        Ok(Self { grpc, http })
    }
}

impl Cluster {
    /// Writes the configurations into `folder`, which has the tokenizer in `model`. Starts nothing.
    pub(super) async fn prepare(
        folder: &Path,
        engines: &[String],
        first: ScorerPorts,
    ) -> Result<Self> {
        let second = ScorerPorts::free().await?;
        let nodes = free_ports::<3>()
            .await?
            .map(|port| loopback(port).to_string());
        let mut cluster = Self {
            folder: folder.to_owned(),
            dashboard_url: format!("http://{}", reachable(&first.http)),
            nodes: nodes.into(),
            scorers: vec![reachable(&first.grpc), reachable(&second.grpc)],
            members: Vec::new(),
        };

        cluster.add_store_nodes().await?;
        cluster.add_ingestors(engines).await?;
        cluster.add_scorer(FIRST_SCORER, &first)?;
        cluster.add_scorer(SECOND_SCORER, &second)?;
        Ok(cluster)
    }

    /// Starts the processes that do not run, and waits until they are ready.
    pub(super) async fn start(&mut self) -> Result<()> {
        for member in &mut self.members {
            if member.process.is_none() {
                member.process = Some(children::start(&member.program, &self.folder)?);
            }
        }

        for member in &mut self.members {
            if let (Some(process), Some(port)) = (&mut member.process, member.probe_port) {
                process.ready(port, PATIENCE).await?;
            }
        }
        Ok(())
    }

    /// Fails with the log of a process that has ended by itself.
    pub(super) fn check_running(&mut self) -> Result<()> {
        for process in self.processes() {
            if let Some(status) = process.ended() {
                bail!(
                    "{} ended with {status}{}",
                    process.name(),
                    process.log_end()
                );
            }
        }
        Ok(())
    }

    /// The name of the store's leader. Waits for an election.
    pub(super) async fn leader(&self) -> Result<String> {
        let client = StatusClient::new(&self.nodes, None);
        let deadline = Instant::now() + PATIENCE;

        loop {
            if let Some(id) = client
                .best_status()
                .await
                .and_then(|status| status.leader_id)
            {
                return Ok(format!("store-{id}"));
            }
            ensure!(
                Instant::now() < deadline,
                "the store has no leader after {PATIENCE:?}"
            );
            sleep(RETRY_PAUSE).await;
        }
    }

    /// SIGKILL.
    pub(super) async fn kill(&mut self, name: &str) -> Result<()> {
        let index = self.index_of(name)?;
        let process = self.members[index].process.take();
        process
            .with_context(|| format!("{name} does not run"))?
            .kill()
            .await
    }

    /// Restarts each process that ends. Returns only if the program cannot be started.
    #[expect(clippy::print_stdout, reason = "restarts are this command's output")]
    pub(super) async fn supervise(&mut self) -> Result<()> {
        loop {
            sleep(SUPERVISION_TICK).await;
            let now = Instant::now();

            for member in &mut self.members {
                let name = &member.program.name;
                if let Some(status) = member.process.as_mut().and_then(Process::ended) {
                    println!("{name} has ended with {status}, and restarts in {RESTART_DELAY:?}");
                    member.process = None;
                    member.restart_at = Some(now + RESTART_DELAY);
                } else if member.restart_at.take_if(|time| *time <= now).is_some() {
                    let process = children::start(&member.program, &self.folder)?;
                    println!("{name} has restarted with pid {}", process.id());
                    member.process = Some(process);
                }
            }
        }
    }

    /// Waits for the end of all processes, so that none writes into the folder while it is removed.
    pub(super) async fn stop(mut self) {
        for process in self.processes() {
            // It may have ended already.
            process.kill().await.ok();
        }
    }

    pub(super) fn address_of(&self, name: &str) -> Result<&str> {
        Ok(&self.members[self.index_of(name)?].address)
    }

    pub(super) fn table(&self) -> String {
        let mut table = Table::new(["process", "pid", "address"]);
        for member in &self.members {
            if let Some(process) = &member.process {
                let name = process.name().to_owned();
                table.row([name, process.id().to_string(), member.address.clone()]);
            }
        }
        table.render()
    }

    fn index_of(&self, name: &str) -> Result<usize> {
        let index = self
            .members
            .iter()
            .position(|member| member.program.name == name);
        index.with_context(|| format!("the demo has no process {name}"))
    }

    fn processes(&mut self) -> impl Iterator<Item = &mut Process> {
        self.members
            .iter_mut()
            .filter_map(|member| member.process.as_mut())
    }

    async fn add_store_nodes(&mut self) -> Result<()> {
        let peers: BTreeMap<u64, String> = (1..).zip(self.nodes.clone()).collect();

        for (id, address) in &peers {
            let name = format!("store-{id}");
            let http = free_port().await?;
            let settings = json!({"store": {
                "node_id": id,
                "listen": address,
                "http": loopback(http),
                "peers": peers,
                "bootstrap": true,
                "data": self.folder.join(&name).display().to_string(),
            }});
            let program = self.program(&name, "store", settings)?;
            self.members
                .push(DemoProcess::new(program, address.clone(), Some(http)));
        }
        Ok(())
    }

    async fn add_ingestors(&mut self, engines: &[String]) -> Result<()> {
        for number in 1..=INGESTORS {
            let http = loopback(free_port().await?);
            let settings = json!({
                "ingest": {"http": http, "bind": [{"address": "tcp://127.0.0.1:0"}]},
                "epp": {"endpoints": engines},
            });
            let program = self.program(&format!("ingestor-{number}"), "ingestor", settings)?;
            self.members.push(DemoProcess::new(
                program,
                http.to_string(),
                Some(http.port()),
            ));
        }
        Ok(())
    }

    fn add_scorer(&mut self, name: &str, ports: &ScorerPorts) -> Result<()> {
        let visitors = [visitors(&ports.http), visitors(&ports.grpc)].concat();
        let settings = json!({
            "scorer": {"grpc": ports.grpc, "http": ports.http},
            "access": {"networks": {"api": visitors}},
            "models": [{"name": MODEL, "source": self.folder.join("model").display().to_string()}],
        });
        let program = self.program(name, "scorer", settings)?;

        let is_on_loopback = reachable(&ports.http).starts_with("127.0.0.1:");
        let probe_port = is_on_loopback.then_some(ports.http.port());
        self.members.push(DemoProcess::new(
            program,
            reachable(&ports.grpc),
            probe_port,
        ));
        Ok(())
    }

    /// Adds the settings that all roles share.
    fn program(&self, name: &str, role: &str, mut settings: Value) -> Result<Program> {
        settings["store"]["backend"] = json!("raft");
        settings["store"]["addresses"] = json!(self.nodes);
        settings["epp"]["scorers"] = json!(self.scorers);

        let kvatlas = std::env::current_exe().context("the demo cannot find its own program")?;
        Program::role(&kvatlas, &self.folder, name, role, &settings)
    }
}

impl DemoProcess {
    fn new(program: Program, address: String, probe_port: Option<u16>) -> Self {
        Self {
            program,
            address,
            probe_port,
            process: None,
            restart_at: None,
        }
    }
}

/// The `host:port` at which this machine reaches a listener.
fn reachable(address: &ListenAddress) -> String {
    match address.host() {
        "" | "0.0.0.0" | "::" => loopback(address.port()).to_string(),
        _ => address.to_string(),
    }
}
