//! `ingest.bind` and `ingest.connect`: where events come from.

use common_server::config::ValidationErrors;
use proto_model::Endpoint;
use serde::{Deserialize, Serialize};

use super::IngestSettings;
use crate::address::TcpAddress;

/// The most ranks of one engine.
const RANKS_MAX: u32 = 1024;

/// A socket that engines connect to.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct BindSettings {
    /// The ZeroMQ address on which KVAtlas listens for engines that connect to publish KV events.
    pub address: String,
    /// The number of data-parallel ranks. Rank N uses the port of `address` plus N.
    #[serde(default = "one")]
    pub ranks: u32,
    /// The engine's `ip[:port]`, for messages with an empty topic.
    #[serde(default)]
    pub endpoint: Option<String>,
    /// The engine's model, for messages with an empty topic.
    #[serde(default)]
    pub model: Option<String>,
    /// Whether nobody has named this socket.
    #[serde(skip)]
    pub is_default: bool,
}

/// An engine to connect to.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ConnectSettings {
    /// The `tcp://host:port` of an engine's KV event socket, to which KVAtlas connects. Without
    /// `endpoint`, each address that the host name resolves to counts as a separate engine.
    /// Required.
    pub address: String,
    /// The `ip[:port]` at which the engine serves requests. Default: from the topic.
    #[serde(default)]
    pub endpoint: Option<String>,
    /// The model that the engine serves. Default: from the topic.
    #[serde(default)]
    pub model: Option<String>,
    /// The `tcp://ip:port` of the engine's replay socket.
    #[serde(default)]
    pub replay: Option<String>,
    /// The number of data-parallel ranks. Rank N uses the ports of `address` and `replay` plus N.
    #[serde(default = "one")]
    pub ranks: u32,
}

fn one() -> u32 {
    1
}

impl BindSettings {
    #[must_use]
    pub fn new(address: &str) -> Self {
        Self {
            address: address.to_owned(),
            ranks: 1,
            endpoint: None,
            model: None,
            is_default: false,
        }
    }
}

impl ConnectSettings {
    #[must_use]
    pub fn new(address: &str) -> Self {
        Self {
            address: address.to_owned(),
            endpoint: None,
            model: None,
            replay: None,
            ranks: 1,
        }
    }
}

pub(super) fn validate(settings: &IngestSettings, runs: bool, errors: &mut ValidationErrors) {
    if runs && settings.bind.is_empty() && settings.connect.is_empty() {
        let want = "at least one source of events";
        errors.push("", "no bind and no connect", want);
    }

    let bound = check_binds(settings, runs, errors);
    let connected = check_connects(settings, runs, errors);
    if runs {
        check_distinct(bound, errors);
        check_distinct(connected, errors);
    }
}

/// Checks `ingest.bind`. Returns the address of each rank, with the key of its setting.
fn check_binds(
    settings: &IngestSettings,
    runs: bool,
    errors: &mut ValidationErrors,
) -> Vec<(String, TcpAddress)> {
    let mut bound = Vec::new();
    for (index, bind) in settings.bind.iter().enumerate() {
        let socket = format!("bind.{index}");
        errors.below(&socket, |errors| {
            check_engine(
                bind.ranks,
                bind.endpoint.as_deref(),
                bind.model.as_deref(),
                runs,
                errors,
            )
        });

        let key = format!("{socket}.address");
        bound.extend(of_ranks(&key, &bind.address, bind.ranks, errors));
        if runs && let Some(port) = settings.replay_port {
            of_ranks("replay_port", &format!("*:{port}"), bind.ranks, errors);
        }
    }
    bound
}

/// Like [`check_binds`], for the event and replay sockets of `ingest.connect`.
fn check_connects(
    settings: &IngestSettings,
    runs: bool,
    errors: &mut ValidationErrors,
) -> Vec<(String, TcpAddress)> {
    let mut connected = Vec::new();
    for (index, connect) in settings.connect.iter().enumerate() {
        let socket = format!("connect.{index}");
        errors.below(&socket, |errors| {
            check_engine(
                connect.ranks,
                connect.endpoint.as_deref(),
                connect.model.as_deref(),
                runs,
                errors,
            )
        });

        let replay = connect.replay.as_ref().map(|replay| ("replay", replay));
        for (key, text) in [("address", &connect.address)].into_iter().chain(replay) {
            let key = format!("{socket}.{key}");
            let ranks = of_ranks(&key, text, connect.ranks, errors);
            let has_wildcard = ranks
                .iter()
                .any(|(_, address)| address.port() == 0 || address.host() == "*");
            if runs && has_wildcard {
                errors.push(key, text, "a host, and a port other than 0, to connect to");
            } else {
                connected.extend(ranks);
            }
        }
    }
    connected
}

/// The address of each rank, with `key`. Empty if the address or the last rank's port is wrong.
fn of_ranks(
    key: &str,
    text: &str,
    ranks: u32,
    errors: &mut ValidationErrors,
) -> Vec<(String, TcpAddress)> {
    let all = text.parse::<TcpAddress>().and_then(|first| {
        (0..ranks.min(RANKS_MAX))
            .map(|rank| Ok((key.to_owned(), first.for_rank(rank)?)))
            .collect()
    });
    all.unwrap_or_else(|error| {
        let want = "tcp://ADDRESS:PORT, with a port left for every rank";
        errors.push(key, error, want);
        Vec::new()
    })
}

fn check_distinct(mut sockets: Vec<(String, TcpAddress)>, errors: &mut ValidationErrors) {
    sockets.retain(|(_, address)| address.port() != 0);
    sockets.sort_by(|(_, one), (_, other)| one.cmp(other));

    for ((other, taken), (key, address)) in sockets.iter().zip(sockets.iter().skip(1)) {
        if taken == address {
            let saw = format!("{address}, which ingest.{other} uses too");
            errors.push(key, saw, "a port of its own for each rank");
        }
    }
}

fn check_engine(
    ranks: u32,
    endpoint: Option<&str>,
    model: Option<&str>,
    runs: bool,
    errors: &mut ValidationErrors,
) {
    if !(1..=RANKS_MAX).contains(&ranks) {
        errors.push("ranks", ranks, format!("a number from 1 to {RANKS_MAX}"));
    }
    if let Some(address) = endpoint
        && let Err(error) = Endpoint::new("any", address)
    {
        errors.push("endpoint", error, "ip or ip:port");
    }
    if endpoint.is_some() != model.is_some() {
        errors.push("", "only one of endpoint and model", "both or neither");
    }
    if runs && model == Some("") {
        errors.push("model", "empty", "the model's name");
    }
}

#[cfg(test)]
mod tests {
    use common_server::config::ByteSize;

    use super::*;

    fn wrong_keys(settings: &IngestSettings, runs: bool) -> Vec<String> {
        let mut errors = ValidationErrors::new();
        settings.validate(runs, &mut errors);
        let list = errors.list().iter();
        list.map(|error| error.path.clone()).collect()
    }

    fn two_ranks(address: &str) -> BindSettings {
        BindSettings {
            ranks: 2,
            ..BindSettings::new(address)
        }
    }

    #[test]
    fn socket_validation_reports_all_errors_at_once() {
        assert!(wrong_keys(&IngestSettings::default(), true).is_empty());

        let settings = IngestSettings {
            bind: vec![
                two_ranks("tcp://*:65535"),
                two_ranks("tcp://*:5557"),
                BindSettings::new("tcp://*:5558"),
            ],
            connect: vec![ConnectSettings {
                endpoint: Some("a b".to_owned()),
                model: Some(String::new()),
                ..ConnectSettings::new("tcp://*:1")
            }],
            queue_bytes: Some(ByteSize::mib(2)),
            ..IngestSettings::default()
        };

        let expected = [
            "bind.0.address",
            "connect.0.endpoint",
            "connect.0.model",
            "connect.0.address",
            "bind.2.address",
            "queue_bytes",
        ];
        assert_eq!(wrong_keys(&settings, true), expected);
        assert_eq!(wrong_keys(&settings, false), expected[..2]);
    }
}
