//! The simulated network: the quality of every link, by source and target process.
//!
//! A proxy's address stands for its process's DNS name. A stale DNS record is simulated by leading
//! new connections elsewhere, where they stay until they close. That needs no privileges.

use std::cell::LazyCell;
use std::collections::HashMap;
use std::fs;
use std::sync::Arc;

use anyhow::Result;
use loadtest_engines::{LinkQuality, Proxy};
use loadtest_testbed::{free_port, loopback};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::task::block_in_place;

/// A process of the system under test, or the suite itself.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) enum NetworkParty {
    /// A store node, by its number.
    Node(u64),
    /// A Redis Sentinel, by its machine.
    Sentinel(u64),
    Ingestor(usize),
    Scorer(usize),
    Engine(usize),
    ApiServer,
    /// Also any process that cannot be identified.
    Suite,
}

impl std::fmt::Display for NetworkParty {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Node(id) => write!(f, "node {id}"),
            Self::Sentinel(machine) => write!(f, "sentinel {machine}"),
            Self::Ingestor(index) => write!(f, "ingestor {index}"),
            Self::Scorer(index) => write!(f, "scorer {index}"),
            Self::Engine(index) => write!(f, "engine {index}"),
            Self::ApiServer => f.write_str("the API server"),
            Self::Suite => f.write_str("the suite"),
        }
    }
}

/// Clones share the same network.
#[derive(Clone, Default)]
pub(crate) struct Links {
    inner: Arc<Mutex<NetworkState>>,
}

#[derive(Default)]
struct NetworkState {
    /// The latest process of each member, by process id.
    running: HashMap<u32, NetworkParty>,
    /// By target, and then by source. Every other link is open.
    qualities: HashMap<NetworkParty, HashMap<NetworkParty, LinkQuality>>,
    /// The port that new connections reach instead, by source and target.
    stale_dns: HashMap<(NetworkParty, NetworkParty), u16>,
    connections: Vec<Connection>,
}

/// The kernel's table of TCP sockets, which is read only if it is needed.
type SocketTable = LazyCell<String>;

/// A connection through a proxy.
struct Connection {
    client_port: u16,
    proxy_port: u16,
    /// Looking this up is slow, so it waits until a link to the target has a fault.
    from: Option<NetworkParty>,
    to: NetworkParty,
    quality: watch::Sender<LinkQuality>,
}

impl Links {
    pub(crate) fn started(&self, process: u32, who: NetworkParty) {
        let running = &mut self.inner.lock().running;
        running.retain(|_, earlier| *earlier != who);
        running.insert(process, who);
    }

    /// Sets the quality of connections that `from` makes to `to`.
    pub(crate) fn set(&self, from: NetworkParty, to: NetworkParty, quality: LinkQuality) {
        let mut inner = self.inner.lock();
        inner.qualities.entry(to).or_default().insert(from, quality);
        inner.update_connections();
    }

    /// Each of two nodes connects to the other, so there are two links.
    pub(crate) fn set_both(&self, one: NetworkParty, other: NetworkParty, quality: LinkQuality) {
        self.set(one, other, quality);
        self.set(other, one, quality);
    }

    /// Leads the connections that `from` makes to `to` from now on to `port`.
    pub(crate) fn set_stale_dns(&self, from: NetworkParty, to: NetworkParty, port: u16) {
        self.inner.lock().stale_dns.insert((from, to), port);
    }

    pub(crate) fn refresh_dns(&self, of: NetworkParty) {
        self.inner
            .lock()
            .stale_dns
            .retain(|(from, _), _| *from != of);
    }

    pub(crate) fn heal(&self) {
        let mut inner = self.inner.lock();
        inner.qualities.clear();
        for connection in &inner.connections {
            connection.quality.send_replace(LinkQuality::Open);
        }
    }

    /// Starts a proxy in front of `to`. Other processes get only the proxy's address.
    pub(crate) async fn proxy(&self, target: u16, to: NetworkParty) -> Result<Proxy> {
        let port = free_port().await?;
        let links = self.clone();
        Proxy::start_routing(port, move |client_port| {
            let (quality, receiver) = watch::channel(LinkQuality::Open);
            let from = links.source_during_fault(client_port, port, to);

            let mut inner = links.inner.lock();
            let stale = from.and_then(|from| inner.stale_dns.get(&(from, to)));
            let reached = stale.copied().unwrap_or(target);
            inner.connections.push(Connection {
                client_port,
                proxy_port: port,
                from,
                to,
                quality,
            });
            inner.update_connections();
            (loopback(reached), receiver)
        })
        .await
    }

    /// Who has made a new connection. `None` while no link to `to` has a fault.
    fn source_during_fault(
        &self,
        client_port: u16,
        proxy_port: u16,
        to: NetworkParty,
    ) -> Option<NetworkParty> {
        let inner = self.inner.lock();
        let is_stale = inner.stale_dns.keys().any(|(_, target)| *target == to);
        if !is_stale && !inner.qualities.contains_key(&to) {
            return None;
        }

        // Processes reconnect often during a fault. The slow search must not stall the other links.
        let running = inner.running.clone();
        drop(inner);
        block_in_place(|| {
            Some(who_is_behind(
                &read_sockets(),
                client_port,
                proxy_port,
                &running,
            ))
        })
    }
}

impl NetworkState {
    fn update_connections(&mut self) {
        self.connections.retain(|known| !known.quality.is_closed());
        let sockets = SocketTable::new(read_sockets);

        for connection in &mut self.connections {
            if let Some(by_source) = self.qualities.get(&connection.to)
                && let Some(quality) = by_source.get(&connection.source(&sockets, &self.running))
            {
                connection.quality.send_replace(*quality);
            }
        }
    }
}

impl Connection {
    fn source(
        &mut self,
        sockets: &SocketTable,
        running: &HashMap<u32, NetworkParty>,
    ) -> NetworkParty {
        *self.from.get_or_insert_with(|| {
            who_is_behind(sockets, self.client_port, self.proxy_port, running)
        })
    }
}

fn who_is_behind(
    table: &str,
    peer: u16,
    local: u16,
    running: &HashMap<u32, NetworkParty>,
) -> NetworkParty {
    let process = process_behind(table, peer, local, running.keys().copied());
    process.map_or(NetworkParty::Suite, |process| running[&process])
}

fn read_sockets() -> String {
    fs::read_to_string("/proc/net/tcp").unwrap_or_default()
}

/// The candidate that owns the client socket of the connection from port `peer` to port `local`.
/// All processes have the address 127.0.0.1, so only the kernel's socket table tells them apart.
fn process_behind(
    table: &str,
    peer: u16,
    local: u16,
    candidates: impl Iterator<Item = u32>,
) -> Option<u32> {
    let socket = format!("socket:[{}]", inode_in(table, peer, local)?);
    candidates.into_iter().find(|id| holds(*id, &socket))
}

fn holds(process: u32, socket: &str) -> bool {
    let Ok(files) = fs::read_dir(format!("/proc/{process}/fd")) else {
        return false;
    };
    files
        .flatten()
        .filter_map(|file| fs::read_link(file.path()).ok())
        .any(|target| target.as_os_str() == socket)
}

/// Rows: number, local address, remote address, state, ..., inode as the tenth.
fn inode_in(table: &str, from: u16, to: u16) -> Option<u64> {
    let (from, to) = (format!(":{from:04X}"), format!(":{to:04X}"));
    let mut rows = table.lines().filter(|line| line.contains(&from));
    rows.find_map(|line| {
        let fields: Vec<_> = line.split_whitespace().collect();
        let ours = fields.get(1)?.ends_with(&from) && fields.get(2)?.ends_with(&to);
        let inode = fields.get(9)?.parse().ok()?;
        (ours && inode != 0).then_some(inode)
    })
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};

    use super::*;

    #[test]
    fn socket_table_maps_a_connection_to_its_process() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let local = listener.local_addr().unwrap().port();
        let client = TcpStream::connect(("127.0.0.1", local)).unwrap();
        let peer = client.local_addr().unwrap().port();
        let ours = std::process::id();

        let table = read_sockets();

        assert_eq!(
            process_behind(&table, peer, local, [1, ours].into_iter()),
            Some(ours)
        );
        assert_eq!(process_behind(&table, peer, local, [].into_iter()), None);
        assert_eq!(process_behind(&table, peer, 1, [ours].into_iter()), None);
    }
}
