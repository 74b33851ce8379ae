//! Store nodes: three of kvatlas, or one Redis.

use std::path::{Path, PathBuf};
use std::process::Stdio;

use anyhow::{Context, Result, bail};
use loadtest_engines::{Program, Proxy, free_ports, wait_for_port};
use tokio::process::Command;

use super::Cluster;
use crate::config;
use crate::links::Who;
use crate::member::{Member, Probe, READY_LIMIT};
use crate::scenario::Scenario;
use crate::settings::Backend;

const NODES: u64 = 3;

/// The size of a small disk.
pub(super) const DISK_MIB: u32 = 64;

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
        let peers: Vec<_> = ports
            .iter()
            .map(|(id, [proxy, ..])| (*id, format!("127.0.0.1:{proxy}")))
            .collect();
        for (id, ports) in ports {
            let node = self.raft_node(id, ports, &peers).await?;
            self.nodes.push(node);
        }
        Ok(())
    }

    /// Gives a node that does not run another address.
    pub(crate) async fn relocate(&mut self, id: u64) -> Result<()> {
        let [port] = free_ports().await?;
        let (grpc, http, data) = {
            let node = self.node(id)?;
            (node.grpc, node.http, node.data.clone())
        };
        let proxy = self.links.proxy(port, grpc, Who::Node(id)).await?;
        let address = proxy.address().to_string();
        let config = config::node(id, (grpc, http), &address, &data, &[]);
        // The same file, under the same name.
        self.program(&format!("node-{id}"), "store", &config)?;
        self.node(id)?.proxy = proxy;
        Ok(())
    }

    /// A new node with a vote takes the place of a lost one, by commands to the node `at`.
    pub(crate) async fn replace(&mut self, lost: u64, at: u64) -> Result<()> {
        let last = self.nodes.iter().map(|node| node.id).max();
        let id = last.context("no nodes")? + 1;
        self.nodes.retain(|node| node.id != lost);
        let mut node = self.raft_node(id, free_ports().await?, &[]).await?;
        let named = format!("{id}={}", node.proxy.address());
        node.member.start()?;
        wait_for_port(node.http, READY_LIMIT).await?;
        self.nodes.push(node);
        self.administer(at, &["join", "--node", &named]).await?;
        self.promote(id).await
    }

    async fn raft_node(
        &self,
        id: u64,
        [proxy, grpc, http]: [u16; 3],
        peers: &[(u64, String)],
    ) -> Result<StoreNode> {
        let who = Who::Node(id);
        let proxy = self.links.proxy(proxy, grpc, who).await?;
        let folder = self.dir.join(format!("node-{id}"));
        std::fs::create_dir_all(&folder)?;
        let data = folder.join("data");
        let config = config::node(id, (grpc, http), &proxy.address().to_string(), &data, peers);
        let program = self.program(&format!("node-{id}"), "store", &config)?;
        let small = self.settings.scenario == Scenario::DiskFull;
        let disk = small.then(|| Tmpfs::mount(&folder, DISK_MIB)).transpose()?;
        Ok(StoreNode {
            id,
            member: self.make(who, program, Probe::Http(http)),
            grpc,
            http,
            proxy,
            data,
            _disk: disk,
        })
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
        let program = Program {
            name: "redis".to_owned(),
            binary: self.settings.redis_server.clone(),
            args: redis_arguments(port, &data, sync),
            variables: Vec::new(),
            log: Some(self.dir.join("redis.log")),
        };
        self.nodes.push(StoreNode {
            id: 1,
            member: self.make(who, program, Probe::Port(port)),
            grpc: port,
            http: port,
            proxy,
            data,
            _disk: None,
        });
        Ok(())
    }

    pub(crate) fn node(&mut self, id: u64) -> Result<&mut StoreNode> {
        let mut nodes = self.nodes.iter_mut();
        let found = nodes.find(|node| node.id == id);
        found.with_context(|| format!("no node {id}"))
    }

    /// `kvatlas store ACTION --at ADDRESS ...`, as an operator types it.
    pub(crate) async fn administer(&self, at: u64, arguments: &[&str]) -> Result<String> {
        let node = self.nodes.iter().find(|node| node.id == at);
        let address = node.context("no such node")?.proxy.address().to_string();
        self.store_command(&[arguments, &["--at", &address]].concat())
            .await
    }

    /// `kvatlas store ...`
    pub(crate) async fn store_command(&self, arguments: &[&str]) -> Result<String> {
        let output = Command::new(&self.settings.kvatlas)
            .arg("store")
            .args(arguments)
            .kill_on_drop(true)
            .output()
            .await
            .context("run kvatlas store")?;
        if !output.status.success() {
            bail!(
                "kvatlas store {}: {}",
                arguments.join(" "),
                String::from_utf8_lossy(&output.stderr).trim()
            );
        }
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    }
}

fn redis_arguments(port: u16, data: &Path, sync: &str) -> Vec<String> {
    let port = port.to_string();
    let data = data.to_string_lossy();
    let arguments = [
        ("--port", port.as_str()),
        ("--bind", "127.0.0.1"),
        ("--dir", &data),
        ("--save", ""),
        ("--appendonly", "yes"),
        ("--appendfsync", sync),
        ("--maxmemory-policy", "noeviction"),
    ];
    let arguments = arguments.iter().flat_map(|(name, value)| [*name, *value]);
    arguments.map(str::to_owned).collect()
}

/// A small disk: a file system in memory. Unmounted when dropped.
#[derive(Debug)]
pub(crate) struct Tmpfs {
    path: PathBuf,
}

impl Tmpfs {
    /// Needs the right to mount.
    pub(crate) fn mount(path: &Path, mebibytes: u32) -> Result<Self> {
        std::fs::create_dir_all(path)?;
        let size = format!("size={mebibytes}m");
        let mut command = std::process::Command::new("mount");
        command
            .args(["-t", "tmpfs", "-o", &size, "tmpfs"])
            .arg(path);
        let output = command.output().context("run mount")?;
        if !output.status.success() {
            let said = String::from_utf8_lossy(&output.stderr);
            bail!("mount {}: {}", path.display(), said.trim());
        }
        Ok(Self {
            path: path.to_owned(),
        })
    }
}

impl Drop for Tmpfs {
    fn drop(&mut self) {
        // Lazily: a process that is being killed may still hold files.
        let mut command = std::process::Command::new("umount");
        let _ = command
            .arg("-l")
            .arg(&self.path)
            .stderr(Stdio::null())
            .status();
    }
}
