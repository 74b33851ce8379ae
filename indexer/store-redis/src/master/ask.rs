//! Asks one Sentinel, or one node of a Redis Cluster, for the master.

use std::collections::BTreeMap;
use std::time::Duration;

use common_server::config::host_port::host_and_port;
use redis::aio::MultiplexedConnection;
use redis::{Cmd, FromRedisValue, Value};

use crate::connection::{WatchedDnsResolution, info_field, open_connection, unbracketed};
use crate::error::LinkError;
use crate::settings::{RedisSettings, Topology};
use crate::stored::RedisKeyNames;

/// What one seed node says.
#[derive(Debug, Clone)]
pub(super) struct MasterReport {
    pub(super) master: String,
    /// Rises with every failover; 0 if this user may not ask for it.
    pub(super) epoch: u64,
    /// Other seed nodes, the most useful first.
    pub(super) other_seed_nodes: Vec<String>,
}

pub(super) struct SeedNode {
    pub(super) address: String,
    session: Option<SeedNodeConnection>,
}

struct SeedNodeConnection {
    connection: MultiplexedConnection,
    name: WatchedDnsResolution,
    /// Optional commands that were refused on this connection, by their second word.
    refused: Vec<&'static str>,
}

type Fields = BTreeMap<String, String>;

impl SeedNode {
    pub(super) fn at(address: String) -> Self {
        Self {
            address,
            session: None,
        }
    }

    /// Keeps the connection unless there is an error, or the host name has moved.
    pub(super) async fn ask(
        &mut self,
        settings: &RedisSettings,
    ) -> Result<MasterReport, LinkError> {
        let login = match &settings.topology {
            Topology::Sentinel { .. } => &settings.sentinel_login,
            _ => &settings.login,
        };
        let mut session = match self.session.take() {
            Some(session) if !session.name.has_moved() => session,
            _ => {
                let opening = open_connection(settings, &self.address, login, 0, Duration::ZERO);
                let (connection, name) = Box::pin(opening).await?;
                SeedNodeConnection {
                    connection,
                    name,
                    refused: Vec::new(),
                }
            }
        };

        let report = match &settings.topology {
            Topology::Sentinel { master, .. } => session.ask_sentinel(master).await?,
            _ => session.ask_node(&settings.prefix, &self.address).await?,
        };

        self.session = Some(session);
        Ok(report)
    }
}

impl SeedNodeConnection {
    async fn ask_sentinel(&mut self, name: &str) -> Result<MasterReport, LinkError> {
        // The epoch comes first, so that the address is at least as new. The address in this
        // answer is not used: it stays the old one until all replicas are reconfigured.
        let known: Fields = self.optional("SENTINEL", "MASTER", Some(name)).await?;
        let epoch = known.get("config-epoch").and_then(|text| text.parse().ok());

        let query = command("SENTINEL", "get-master-addr-by-name", Some(name));
        let master: Option<(String, u16)> = query.query_async(&mut self.connection).await?;
        let (host, port) =
            master.ok_or_else(|| LinkError::Redis(format!("knows no master named {name:?}")))?;

        let mut sentinels: Vec<Fields> = self.optional("SENTINEL", "SENTINELS", Some(name)).await?;
        let is_down = |sentinel: &Fields| {
            sentinel
                .get("flags")
                .is_some_and(|flags| flags.contains("down"))
        };
        sentinels.sort_by_key(is_down);

        Ok(MasterReport {
            master: joined(&host, port),
            epoch: epoch.unwrap_or(0),
            other_seed_nodes: sentinels.iter().filter_map(sentinel_address).collect(),
        })
    }

    async fn ask_node(
        &mut self,
        prefix: &str,
        own_address: &str,
    ) -> Result<MasterReport, LinkError> {
        let info: String = self.optional("CLUSTER", "INFO", None).await?;
        let epoch = info_field(&info, "cluster_current_epoch").and_then(|text| text.parse().ok());

        let slot: i64 = command(
            "CLUSTER",
            "KEYSLOT",
            Some(&RedisKeyNames::new(prefix).meta()),
        )
        .query_async(&mut self.connection)
        .await?;
        let mut ranges: Vec<Vec<Value>> = command("CLUSTER", "SLOTS", None)
            .query_async(&mut self.connection)
            .await?;

        // A range is its first slot, its last slot, its master, and then its replicas.
        let has_slot = |range: &Vec<Value>| match range[..] {
            [Value::Int(first), Value::Int(last), ..] => (first..=last).contains(&slot),
            _ => false,
        };
        ranges.sort_by_key(|range| !has_slot(range));
        let Some(own_range) = ranges.first().filter(|range| has_slot(range)) else {
            return Err(LinkError::Redis(format!("no node serves slot {slot}")));
        };

        let address = |node| node_address(node, own_address);
        let master = own_range
            .get(2)
            .and_then(address)
            .ok_or(LinkError::Malformed {
                what: "the response to CLUSTER SLOTS",
            })?;
        let nodes = ranges.iter().flat_map(|range| range.iter().skip(2));

        Ok(MasterReport {
            master,
            epoch: epoch.unwrap_or(0),
            other_seed_nodes: nodes.filter_map(address).collect(),
        })
    }

    /// Runs a command that the user's rights or the service may lack. A refusal gives the default.
    async fn optional<T: FromRedisValue + Default>(
        &mut self,
        first: &str,
        second: &'static str,
        argument: Option<&str>,
    ) -> Result<T, LinkError> {
        if self.refused.contains(&second) {
            return Ok(T::default());
        }

        let command = command(first, second, argument);
        match command.query_async::<Value>(&mut self.connection).await {
            Ok(reply) => Ok(T::from_redis_value(reply).unwrap_or_default()),
            Err(error) if matches!(error.code(), Some("NOPERM" | "ERR")) => {
                self.refused.push(second);
                Ok(T::default())
            }
            Err(error) => Err(error.into()),
        }
    }
}

fn command(first: &str, second: &str, argument: Option<&str>) -> Cmd {
    let mut command = redis::cmd(first);
    command.arg(second).arg(argument);
    command
}

fn sentinel_address(sentinel: &Fields) -> Option<String> {
    let port = sentinel.get("port")?.parse().ok()?;
    Some(joined(sentinel.get("ip")?, port))
}

/// `host:port` of a node; an empty host means the host of the node that was asked.
fn node_address(node: &Value, asked: &str) -> Option<String> {
    let [host, Value::Int(port), ..] = node.as_sequence()? else {
        return None;
    };
    let host = match host {
        Value::BulkString(host) if !host.is_empty() => std::str::from_utf8(host).ok()?,
        _ => unbracketed(host_and_port(asked)?.0),
    };
    Some(joined(host, u16::try_from(*port).ok()?))
}

fn joined(host: &str, port: u16) -> String {
    if host.contains(':') {
        format!("[{host}]:{port}")
    } else {
        format!("{host}:{port}")
    }
}
