//! Store nodes: three of kvatlas, or one Redis.

use std::path::{Path, PathBuf};
use std::process::Stdio;

use anyhow::{Context, Result};
use loadtest_engines::{Program, Proxy, free_ports, loopback, wait_for_port};
use serde_json::{Map, Value, json};
use tokio::process::Command;

use super::Cluster;
use crate::Backend;
use crate::links::Who;
use crate::member::{Member, Probe, READY_LIMIT, succeeded};
use crate::scenario::Scenario;

const NODES: u64 = 3;

/// The size at which nodes replace their log by a snapshot. Small, so that this happens often.
const LOG_BYTES: &str = "1MiB";

/// The size of the disks of `disk-full`.
pub(super) const DISK_MIB: u32 = 64;

/// Addresses by node id.
type Peers = Map<String, Value>;

/// One node and the proxy in front of it.
pub(crate) struct StoreNode {
    pub(crate) id: u64,
    pub(crate) member: Member,
    /// The port behind the proxy.
    pub(crate) grpc: u16,
    http: u16,
    pub(crate) proxy: Proxy,
    pub(crate) data: PathBuf,
    /// The file system that the data is on, if it has its own.
    _disk: Option<Tmpfs>,
}

impl Cluster {
    pub(super) async fn prepare_raft(&mut self) -> Result<()> {
        let mut ports = Vec::new();
        for id in 1..=NODES {
            ports.push((id, free_ports::<3>().await?));
        }
        let peer = |(id, [proxy, ..]): &(u64, [u16; 3])| (id.to_string(), json!(loopback(*proxy)));
        let peers = ports.iter().map(peer).collect();
        for (id, ports) in ports {
            let node = self.raft_node(id, ports, &peers).await?;
            self.nodes.push(node);
        }
        Ok(())
    }

    /// Gives a stopped node another address.
    pub(crate) async fn relocate(&mut self, id: u64) -> Result<()> {
        let [port] = free_ports().await?;
        let node = self.node(id)?;
        let (grpc, http) = (node.grpc, node.http);
        self.node(id)?.proxy = self.links.proxy(port, grpc, Who::Node(id)).await?;
        // Overwrites the file that the node's member is started with.
        self.node_program(id, [port, grpc, http], &Map::new())?;
        Ok(())
    }

    /// Replaces a lost node by a new voter. The join command goes to the node `at`.
    pub(crate) async fn replace(&mut self, lost: u64, at: u64) -> Result<()> {
        let last = self.nodes.iter().map(|node| node.id).max();
        let id = last.context("no nodes")? + 1;
        self.nodes.retain(|node| node.id != lost);
        let mut node = self.raft_node(id, free_ports().await?, &Map::new()).await?;
        let named = format!("{id}={}", node.proxy.address());
        node.member.start()?;
        wait_for_port(node.http, READY_LIMIT).await?;
        self.nodes.push(node);
        self.administer(at, &["join", "--node", &named]).await?;
        self.promote(id).await
    }

    async fn raft_node(&self, id: u64, ports: [u16; 3], peers: &Peers) -> Result<StoreNode> {
        let ([proxy, grpc, http], who) = (ports, Who::Node(id));
        let folder = self.dir.join(format!("node-{id}"));
        std::fs::create_dir_all(&folder)?;
        let program = self.node_program(id, ports, peers)?;
        let small = self.settings.scenario == Scenario::DiskFull;
        Ok(StoreNode {
            id,
            member: Member::new(who, program, Probe::Http(http), &self.links),
            grpc,
            http,
            proxy: self.links.proxy(proxy, grpc, who).await?,
            data: folder.join("data"),
            _disk: small.then(|| Tmpfs::mount(&folder, DISK_MIB)).transpose()?,
        })
    }

    /// With peers the node bootstraps a cluster. Without, it waits to be joined.
    fn node_program(&self, id: u64, ports: [u16; 3], peers: &Peers) -> Result<Program> {
        let ([proxy, grpc, http], name) = (ports.map(loopback), format!("node-{id}"));
        let log_bytes = self.settings.log_entries.map_or(LOG_BYTES, |_| "64GiB");
        let store = json!({
            "node_id": id,
            "listen": grpc,
            "http": http,
            "advertise": proxy,
            "data": self.dir.join(&name).join("data"),
            "peers": peers,
            "bootstrap": !peers.is_empty(),
            "raft": {"log_bytes": log_bytes},
        });
        self.program(&name, "store", json!({"store": store}))
    }

    pub(super) async fn prepare_redis(&mut self) -> Result<()> {
        let [proxy, port] = free_ports().await?;
        let who = Who::Node(1);
        let proxy = self.links.proxy(proxy, port, who).await?;
        let data = self.dir.join("redis.data");
        std::fs::create_dir_all(&data)?;
        let sync = if self.settings.backend == Backend::Redis {
            "always"
        } else {
            "everysec"
        };
        let args = format!(
            "--port {port} --bind 127.0.0.1 --appendonly yes --appendfsync {sync} \
             --maxmemory-policy noeviction"
        );
        let args = args.split(' ').map(str::to_owned);
        let args = args.chain(["--save", "", "--dir", &data.to_string_lossy()].map(str::to_owned));
        let program = Program::new(&self.settings.redis_server, &self.dir, "redis", args);
        self.nodes.push(StoreNode {
            id: 1,
            member: Member::new(who, program, Probe::Port(port), &self.links),
            grpc: port,
            http: port,
            proxy,
            data,
            _disk: None,
        });
        Ok(())
    }

    pub(crate) fn node_ids(&self) -> Vec<u64> {
        self.nodes.iter().map(|node| node.id).collect()
    }

    pub(crate) fn node(&mut self, id: u64) -> Result<&mut StoreNode> {
        let mut nodes = self.nodes.iter_mut();
        let found = nodes.find(|node| node.id == id);
        found.with_context(|| format!("no node {id}"))
    }

    /// `kvatlas store ACTION --at ADDRESS ...`, as an operator types it.
    pub(crate) async fn administer(&self, at: u64, arguments: &[&str]) -> Result<()> {
        let node = self.nodes.iter().find(|node| node.id == at);
        let address = node.context("no such node")?.proxy.address().to_string();
        self.store_command(&[arguments, &["--at", &address]].concat())
            .await
    }

    /// `kvatlas store ...`
    pub(crate) async fn store_command(&self, arguments: &[&str]) -> Result<()> {
        let output = Command::new(&self.settings.kvatlas)
            .arg("store")
            .args(arguments)
            .kill_on_drop(true)
            .output()
            .await
            .context("run kvatlas store")?;
        succeeded(&output, &format!("kvatlas store {}", arguments.join(" ")))
    }
}

/// A small disk: a file system in memory. Unmounted when dropped.
#[derive(Debug)]
pub(crate) struct Tmpfs(PathBuf);

impl Tmpfs {
    /// Needs the right to mount.
    pub(crate) fn mount(path: &Path, mebibytes: u32) -> Result<Self> {
        std::fs::create_dir_all(path)?;
        let args = ["-t", "tmpfs", "-o", &format!("size={mebibytes}m"), "tmpfs"];
        let mut mount = std::process::Command::new("mount");
        let output = mount.args(args).arg(path).output().context("run mount")?;
        succeeded(&output, &format!("mount {}", path.display()))?;
        Ok(Self(path.to_owned()))
    }
}

impl Drop for Tmpfs {
    fn drop(&mut self) {
        // Lazily: a process that is being killed may still hold files.
        let mut umount = std::process::Command::new("umount");
        let _ = umount.arg("-l").arg(&self.0).stderr(Stdio::null()).status();
    }
}
