//! The stores that ingestors and scorers share: Raft nodes and Redis.

use std::fs;
use std::net::SocketAddr;

use anyhow::Result;
use serde_json::{Map, Value, json};
use simulator::process::{free_port, loopback};

use crate::role::{Port, Role};
use crate::server::Server;
use crate::testbed::Testbed;

impl Testbed {
    /// Prepares the nodes of a new Raft store, with IDs from 1.
    pub async fn raft_nodes(&self, count: u64) -> Result<Vec<Server>> {
        let mut nodes = Vec::new();
        for id in 1..=count {
            nodes.push(self.raft_node(id).await?);
        }

        let settings = bootstrap(&nodes);
        for node in &mut nodes {
            node.set(settings.clone());
        }
        Ok(nodes)
    }

    /// Prepares the node `store-ID`, which waits to be joined to a store.
    pub async fn raft_node(&self, id: u64) -> Result<Server> {
        let mut node = self.server(&format!("store-{id}"), Role::StoreNode).await?;
        node.set(json!({"store": {"node_id": id, "data": node.data()}}));
        Ok(node)
    }

    /// Prepares a Redis server without snapshots. Its configuration file ends with `lines`.
    pub async fn redis(&self, name: &str, lines: &[&str]) -> Result<Server> {
        let port = free_port().await?;
        let mut redis = self.program(name, &self.redis_server, loopback(port));

        let data = redis.data();
        let file = data.with_extension("conf");
        let lines = lines.join("\n");
        let text = format!(
            "port {port}\nbind 127.0.0.1\ndir \"{}\"\nsave \"\"\n{lines}\n",
            data.display()
        );
        fs::create_dir_all(&data)?;
        fs::write(&file, text)?;

        redis.args([file.display()]);
        Ok(redis)
    }
}

/// The settings with which these nodes make a new store of themselves.
pub fn bootstrap<'a>(nodes: impl IntoIterator<Item = &'a Server>) -> Value {
    let peer = |node: &Server| {
        (
            node.settings["store"]["node_id"].to_string(),
            advertised(node),
        )
    };
    let peers: Map<String, Value> = nodes.into_iter().map(peer).collect();
    json!({"store": {"peers": peers, "bootstrap": true}})
}

/// The settings of an ingestor or a scorer that uses these nodes.
pub fn raft_store<'a>(nodes: impl IntoIterator<Item = &'a Server>) -> Value {
    let addresses: Vec<Value> = nodes.into_iter().map(advertised).collect();
    json!({"store": {"backend": "raft", "addresses": addresses}})
}

/// The settings of an ingestor or a scorer that uses the Redis server at this address.
pub fn redis_store(address: SocketAddr) -> Value {
    json!({"store": {"backend": "redis", "redis": {"urls": [format!("redis://{address}")]}}})
}

/// A node behind a proxy has the proxy's address in `store.advertise`.
fn advertised(node: &Server) -> Value {
    match &node.settings["store"]["advertise"] {
        Value::Null => json!(node.address(Port::Listen)),
        address => address.clone(),
    }
}
