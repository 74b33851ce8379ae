//! Store nodes: three of kvatlas, or one Redis.

use std::path::{Path, PathBuf};
use std::process::{Output, Stdio};

use anyhow::{Context, Result, ensure};
use loadtest_engines::Proxy;
use loadtest_testbed::{LIMIT, Port, Server, bootstrap, retry};
use serde_json::json;
use tokio::process::Command;

use super::{Cluster, faulty_disk};
use crate::Backend;
use crate::links::NetworkParty;
use crate::member::Member;
use crate::scenario::Scenario;

const NODES: u64 = 3;

/// The size at which nodes replace their log by a snapshot. Small, so that this happens often.
const LOG_BYTES: &str = "1MiB";

/// The size of the disks of `disk-full`.
pub(super) const DISK_MIB: u32 = 64;

/// One node and the proxy in front of it.
pub(crate) struct StoreNode {
    pub(crate) id: u64,
    pub(crate) member: Member,
    pub(crate) proxy: Proxy,
    pub(crate) data: PathBuf,
    /// The file system that the data is on, if it has its own.
    _disk: Option<Tmpfs>,
}

impl StoreNode {
    /// The port behind the proxy.
    pub(crate) fn port(&self) -> u16 {
        self.member.server.address(Port::Listen).port()
    }

    /// From its next start on, the node knows only the members that its data names.
    pub(crate) fn forget_peers(&mut self) {
        let store = &mut self.member.server.settings["store"];
        store["peers"] = json!({});
        store["bootstrap"] = json!(false);
    }
}

impl Cluster {
    pub(super) async fn prepare_raft(&mut self) -> Result<()> {
        for id in 1..=NODES {
            let node = self.raft_node(id).await?;
            self.nodes.push(node);
        }

        let settings = bootstrap(self.nodes.iter().map(|node| &node.member.server));
        for node in &mut self.nodes {
            node.member.server.set(settings.clone());
        }
        Ok(())
    }

    /// Starts the nodes that are down, and waits until all are ready.
    pub(crate) async fn start_nodes(&mut self) -> Result<()> {
        for node in &mut self.nodes {
            node.member.spawn()?;
        }
        for node in &mut self.nodes {
            node.member.ready().await?;
        }
        Ok(())
    }

    /// Gives a stopped node another address.
    pub(crate) async fn relocate(&mut self, id: u64) -> Result<()> {
        let links = self.links.clone();
        let node = self.node(id)?;
        node.proxy = links.proxy(node.port(), NetworkParty::Node(id)).await?;

        node.member.server.settings["store"]["advertise"] = json!(node.proxy.address());
        node.forget_peers();
        Ok(())
    }

    /// Replaces a lost node by a new voter. The join command goes to the node `at`.
    pub(crate) async fn replace(&mut self, lost: u64, at: u64) -> Result<()> {
        let last = self.nodes.iter().map(|node| node.id).max();
        let id = last.context("no nodes")? + 1;
        self.nodes.retain(|node| node.id != lost);
        let mut node = self.raft_node(id).await?;
        node.member.server.set(self.reporting_settings());
        let named = format!("{id}={}", node.proxy.address());
        node.member.spawn()?;
        retry(LIMIT, async || node.member.server.get("/healthz").await).await?;
        self.nodes.push(node);
        self.administer(at, &["join", "--node", &named]).await?;
        self.promote(id).await
    }

    /// A node that waits to be joined.
    async fn raft_node(&self, id: u64) -> Result<StoreNode> {
        let mut server = self.bed.raft_node(id).await?;
        self.fake_clock(&mut server)?;
        if self.settings.injects(Scenario::SlowDisks) {
            faulty_disk::allow_delay(&mut server, self.bed.folder())?;
        }

        let disk = server.data();
        std::fs::create_dir_all(&disk)?;

        let mut node = self.behind_proxy(id, server, disk.join("data")).await?;
        if self.settings.scenario == Scenario::DiskFull {
            node._disk = Some(Tmpfs::mount(&disk, DISK_MIB)?);
        }

        let log_bytes = self.settings.log_entries.map_or(LOG_BYTES, |_| "64GiB");
        node.member.server.set(json!({"store": {
            "advertise": node.proxy.address(),
            "data": node.data,
            "raft": {"log_bytes": log_bytes},
        }}));
        Ok(node)
    }

    pub(super) async fn prepare_redis(&mut self) -> Result<()> {
        let sync = if self.settings.backend == Backend::Redis {
            "appendfsync always"
        } else {
            "appendfsync everysec"
        };
        let lines = ["appendonly yes", sync, "maxmemory-policy noeviction"];
        let server = self.bed.redis("redis", &lines).await?;

        let data = server.data();
        let node = self.behind_proxy(1, server, data).await?;
        self.nodes.push(node);
        Ok(())
    }

    async fn behind_proxy(&self, id: u64, server: Server, data: PathBuf) -> Result<StoreNode> {
        let who = NetworkParty::Node(id);
        let port = server.address(Port::Listen).port();

        Ok(StoreNode {
            id,
            member: Member::new(who, server, &self.links),
            proxy: self.links.proxy(port, who).await?,
            data,
            _disk: None,
        })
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

/// The error has the command's standard error.
pub(super) fn succeeded(output: &Output, command: &str) -> Result<()> {
    let stderr = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{command}: {}", stderr.trim());
    Ok(())
}
