//! Redis with replicas, under Sentinel or as a Redis Cluster. Its processes announce their own ports to
//! each other and to clients, so they have no proxies.
//!
//! | machine | Sentinel | Redis Cluster |
//! |---|---|---|
//! | 1 | the master, a Sentinel | the master of the index's slot |
//! | 2, 3 | a replica, a Sentinel | other masters |
//! | 4 | | the replica of 1 |

use anyhow::{Result, ensure};
use loadtest_testbed::{LIMIT, Port, free_port, loopback, retry};
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use super::{Cluster, StoreNode};
use crate::Backend;
use crate::links::NetworkParty;
use crate::member::Member;

/// How long Redis waits for a silent master before it fails over.
const DOWN_AFTER_MS: u32 = 3000;

/// One Redis server or Sentinel.
pub(crate) struct RedisProcess {
    pub(crate) member: Member,
    pub(crate) machine: u64,
    port: u16,
    /// The port of the Redis Cluster bus.
    bus: u16,
}

impl RedisProcess {
    pub(crate) fn is_sentinel(&self) -> bool {
        matches!(self.member.who, NetworkParty::Sentinel(_))
    }

    /// The answer to one command, as it is on the wire. It must contain `expected`.
    pub(crate) async fn ask(&self, command: &str, expected: &str) -> Result<String> {
        let answer = ask_redis(self.port, command).await?;
        let who = self.member.who;
        ensure!(
            answer.contains(expected),
            "{who} answers {command} with {answer}"
        );
        Ok(answer)
    }

    /// Repeats the command until its answer contains `expected`.
    pub(crate) async fn until(&self, command: &str, expected: &str) -> Result<String> {
        retry(LIMIT, async || self.ask(command, expected).await).await
    }
}

async fn ask_redis(port: u16, command: &str) -> Result<String> {
    let mut connection = TcpStream::connect(loopback(port)).await?;
    connection
        .write_all(format!("{command}\r\n").as_bytes())
        .await?;
    connection.shutdown().await?;
    let mut answer = String::new();
    connection.read_to_string(&mut answer).await?;
    Ok(answer)
}

impl Cluster {
    /// From the first server that has the index.
    pub(super) async fn rules_in_redis(&self) -> Option<u32> {
        let alone = self.nodes.iter().map(StoreNode::port);
        for port in alone.chain(self.redis.iter().map(|process| process.port)) {
            // The value follows its length, and begins with the version.
            if let Ok(answer) = ask_redis(port, "HGET {kvatlas}:meta configuration").await
                && answer.starts_with('$')
            {
                return answer.split_whitespace().nth(1)?.parse().ok();
            }
        }
        None
    }

    pub(super) async fn prepare_sentinel(&mut self) -> Result<()> {
        let master = self.add_redis(NetworkParty::Node(1), 1, "").await?;
        for machine in 2..=3 {
            let replica = format!("replicaof 127.0.0.1 {master}");
            self.add_redis(NetworkParty::Node(machine), machine, &replica)
                .await?;
        }
        let sentinel = format!(
            "sentinel monitor main 127.0.0.1 {master} 2\n\
             sentinel down-after-milliseconds main {DOWN_AFTER_MS}\n\
             sentinel failover-timeout main 10000"
        );
        for machine in 1..=3 {
            self.add_redis(NetworkParty::Sentinel(machine), machine, &sentinel)
                .await?;
        }
        Ok(())
    }

    pub(super) async fn prepare_redis_cluster(&mut self) -> Result<()> {
        let node = format!("cluster-enabled yes\ncluster-node-timeout {DOWN_AFTER_MS}");
        for machine in 1..=4 {
            self.add_redis(NetworkParty::Node(machine), machine, &node)
                .await?;
        }
        Ok(())
    }

    /// Writes the configuration, which ends with `lines`. Returns the port.
    async fn add_redis(&mut self, who: NetworkParty, machine: u64, lines: &str) -> Result<u16> {
        let bus = free_port().await?;
        let name = who.to_string().replace(' ', "-");
        let lines = [
            &format!("cluster-port {bus}"),
            "repl-diskless-sync-delay 0",
            lines,
        ];
        let mut server = self.bed.redis(&name, &lines).await?;
        if matches!(who, NetworkParty::Sentinel(_)) {
            server.args(["--sentinel"]);
        }

        let port = server.address(Port::Listen).port();
        let member = Member::new(who, server, &self.links);
        self.redis.push(RedisProcess {
            member,
            machine,
            port,
            bus,
        });
        Ok(port)
    }

    /// `store.redis`. The master's machine comes first.
    pub(super) fn redis_setting(&self) -> Value {
        let urls = |sentinels: bool| -> Vec<_> {
            let given = self.redis.iter().filter(|it| it.is_sentinel() == sentinels);
            given.map(|it| loopback(it.port)).collect()
        };
        match self.settings.backend {
            Backend::RedisSentinel => {
                json!({"urls": urls(true), "mode": "sentinel", "master": "main"})
            }
            Backend::RedisCluster => json!({"urls": urls(false), "mode": "cluster"}),
            _ => json!({"urls": self.addresses()}),
        }
    }

    /// On return Redis is able to fail over.
    pub(super) async fn start_replicated_redis(&mut self) -> Result<()> {
        for process in &mut self.redis {
            process.member.start().await?;
        }
        if self.settings.backend == Backend::RedisCluster {
            return self.form_redis_cluster().await;
        }
        for process in self.redis.iter().skip(1) {
            let ready = match process.is_sentinel() {
                true => "slaves=2,sentinels=3",
                false => "master_link_status:up",
            };
            process.until("INFO", ready).await?;
        }
        Ok(())
    }

    async fn form_redis_cluster(&self) -> Result<()> {
        let (master, replica) = (&self.redis[0], &self.redis[3]);
        for (node, slots) in self.redis.iter().zip(["2 16383", "0 0", "1 1"]) {
            node.ask(&format!("CLUSTER ADDSLOTSRANGE {slots}"), "+OK")
                .await?;
        }
        for node in &self.redis[1..] {
            let meet = format!("CLUSTER MEET 127.0.0.1 {} {}", node.port, node.bus);
            master.ask(&meet, "+OK").await?;
        }
        let id = master.ask("CLUSTER MYID", "$40").await?;
        let id = id.lines().nth(1).unwrap_or_default();
        replica
            .until(&format!("CLUSTER REPLICATE {id}"), "+OK")
            .await?;
        replica.until("INFO", "master_link_status:up").await?;
        for node in &self.redis {
            node.until("CLUSTER NODES", &format!("slave {id}")).await?;
            node.until("CLUSTER INFO", "cluster_state:ok").await?;
        }
        Ok(())
    }
}
