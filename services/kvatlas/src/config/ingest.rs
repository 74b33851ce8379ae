//! Section `ingest`: where events come from.

use indexer_ingest::TcpAddress;
use proto_model::Endpoint;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use services_edge::config::{ByteSize, HumanDuration, ListenAddress, Mistakes};

/// Sockets, order and batching.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct IngestSection {
    pub(crate) bind: Vec<BindTarget>,
    pub(crate) connect: Vec<ConnectTarget>,
    pub(crate) replay_port: Option<u16>,
    pub(crate) require_source_address: bool,
    pub(crate) older_readers: bool,
    pub(crate) topic_prefix: String,
    pub(crate) forget_after: HumanDuration,
    pub(crate) medium_lifetimes: MediumLifetimes,
    pub(crate) message_bytes: ByteSize,
    pub(crate) connections: usize,
    pub(crate) publishers: usize,
    pub(crate) queue_messages: usize,
    pub(crate) queue_bytes: Option<ByteSize>,
    pub(crate) batch_delay: HumanDuration,
    pub(crate) replay_timeout: HumanDuration,
    pub(crate) http: ListenAddress,
}

/// How long a block outside the GPU counts if no engine removes it.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct MediumLifetimes {
    pub(crate) cpu: HumanDuration,
    pub(crate) disk: HumanDuration,
    pub(crate) remote: HumanDuration,
}

/// A socket that engines connect to.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct BindTarget {
    pub(crate) address: String,
    #[serde(default = "one")]
    pub(crate) ranks: u32,
    #[serde(default)]
    pub(crate) endpoint: Option<String>,
    #[serde(default)]
    pub(crate) model: Option<String>,
}

/// An engine to connect to.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct ConnectTarget {
    pub(crate) address: String,
    #[serde(default)]
    pub(crate) endpoint: Option<String>,
    #[serde(default)]
    pub(crate) model: Option<String>,
    #[serde(default)]
    pub(crate) replay: Option<String>,
    #[serde(default = "one")]
    pub(crate) ranks: u32,
}

fn one() -> u32 {
    1
}

impl Default for IngestSection {
    fn default() -> Self {
        Self {
            bind: vec![BindTarget::new("tcp://*:5557")],
            connect: Vec::new(),
            replay_port: None,
            require_source_address: false,
            older_readers: false,
            topic_prefix: String::new(),
            forget_after: HumanDuration::from_secs(15 * 60),
            medium_lifetimes: MediumLifetimes::default(),
            message_bytes: ByteSize::mib(16),
            connections: 4096,
            publishers: 16_384,
            queue_messages: 65_536,
            queue_bytes: None,
            batch_delay: HumanDuration::from_millis(2),
            replay_timeout: HumanDuration::from_secs(5),
            http: ListenAddress::any(7501),
        }
    }
}

impl Default for MediumLifetimes {
    fn default() -> Self {
        Self {
            cpu: HumanDuration::from_secs(2 * 3600),
            disk: HumanDuration::from_secs(24 * 3600),
            remote: HumanDuration::from_secs(24 * 3600),
        }
    }
}

impl BindTarget {
    pub(crate) fn new(address: &str) -> Self {
        Self {
            address: address.to_owned(),
            ranks: 1,
            endpoint: None,
            model: None,
        }
    }
}

impl ConnectTarget {
    /// Reads `tcp://IP:PORT[,key=value]...`, the form of the command line.
    pub(crate) fn parse(text: &str) -> Result<Self, String> {
        let mut parts = text.split(',');
        let mut target = json!({ "address": parts.next() });
        for part in parts {
            let (key, value) = part
                .split_once('=')
                .ok_or_else(|| format!("{part:?} is not key=value"))?;
            let number = value.parse::<u32>().ok().filter(|_| key == "ranks");
            target[key] = number.map_or_else(|| value.into(), Value::from);
        }
        serde_json::from_value(target).map_err(|error| error.to_string())
    }
}

impl IngestSection {
    /// `used` is whether this role ingests events.
    pub(super) fn check(&self, cluster: &str, used: bool, mistakes: &mut Mistakes) {
        if used && self.bind.is_empty() && self.connect.is_empty() {
            mistakes.push(
                "",
                "no bind and no connect",
                "at least one source of events",
            );
        }
        for (index, bind) in self.bind.iter().enumerate() {
            let identity = (bind.endpoint.as_deref(), bind.model.as_deref());
            mistakes.below(format_args!("bind.{index}"), |mistakes| {
                check_address("address", &bind.address, bind.ranks, mistakes);
                check_engines(bind.ranks, cluster, identity, mistakes);
            });
        }
        for (index, connect) in self.connect.iter().enumerate() {
            let identity = (connect.endpoint.as_deref(), connect.model.as_deref());
            mistakes.below(format_args!("connect.{index}"), |mistakes| {
                check_address("address", &connect.address, connect.ranks, mistakes);
                if let Some(replay) = &connect.replay {
                    check_address("replay", replay, connect.ranks, mistakes);
                }
                check_engines(connect.ranks, cluster, identity, mistakes);
            });
        }
        for (key, value) in [
            ("queue_messages", self.queue_messages),
            ("connections", self.connections),
            ("publishers", self.publishers),
        ] {
            if value == 0 {
                mistakes.push(key, 0, "at least 1");
            }
        }
        if self.message_bytes.bytes() < 64 << 10 {
            mistakes.push("message_bytes", self.message_bytes, "at least 64KiB");
        }
        if let Some(size) = self.queue_bytes.filter(|size| size.bytes() < 1 << 20) {
            mistakes.push("queue_bytes", size, "at least 1MiB");
        }
    }
}

/// Checks the address, and that the port of the last rank is valid.
fn check_address(key: &str, text: &str, ranks: u32, mistakes: &mut Mistakes) {
    let last = text
        .parse::<TcpAddress>()
        .and_then(|address| address.for_rank(ranks.saturating_sub(1)));
    if let Err(error) = last {
        let want = "tcp://ADDRESS:PORT, with a port left for every rank";
        mistakes.push(key, error, want);
    }
}

/// Checks the fields that bind and connect targets share. `identity` is endpoint and model.
fn check_engines(
    ranks: u32,
    cluster: &str,
    identity: (Option<&str>, Option<&str>),
    mistakes: &mut Mistakes,
) {
    if !(1..=1024).contains(&ranks) {
        mistakes.push("ranks", ranks, "a number from 1 to 1024");
    }
    let (endpoint, model) = identity;
    if let Some(Err(error)) = endpoint.map(|address| Endpoint::new(cluster, address)) {
        mistakes.push("endpoint", error, "ip or ip:port");
    }
    if endpoint.is_some() != model.is_some() {
        mistakes.push("", "only one of endpoint and model", "both or neither");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_target_is_read_from_the_command_line() {
        let text = "tcp://10.0.0.1:5557,endpoint=10.0.0.1:8000,model=org/M,replay=tcp://10.0.0.1:5600,ranks=2";
        let target = ConnectTarget::parse(text).unwrap();
        assert_eq!(target.address, "tcp://10.0.0.1:5557");
        assert_eq!(target.endpoint.as_deref(), Some("10.0.0.1:8000"));
        assert_eq!(target.model.as_deref(), Some("org/M"));
        assert_eq!(target.replay.as_deref(), Some("tcp://10.0.0.1:5600"));
        assert_eq!(target.ranks, 2);
    }

    #[test]
    fn a_wrong_target_says_which_part() {
        assert!(
            ConnectTarget::parse("tcp://a:1,modle=x")
                .unwrap_err()
                .contains("modle")
        );
        assert!(
            ConnectTarget::parse("tcp://a:1,ranks=two")
                .unwrap_err()
                .contains("two")
        );
        assert!(
            ConnectTarget::parse("tcp://a:1,replay")
                .unwrap_err()
                .contains("replay")
        );
    }
}
