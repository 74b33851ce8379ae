//! Why an engine's KV events do not arrive, and what to do about it.

use std::net::SocketAddr;

use common_server::finding::{Finding, FindingKind, Level};
use indexer_ingest::{EngineOutage, EventSocketAvailability};

use super::pooled::PooledEngine;

pub(crate) const START_WITH_EVENTS: &str = "start engines with --kv-events-config, enable_kv_cache_events \
    true, publisher zmq, endpoint and replay_endpoint tcp://*:PORT, and name them with --endpoint \
    (vLLM from 0.31 on, SGLang); or with endpoint tcp://THIS_HOST:5557, topic kv@IP:PORT@MODEL, \
    and --endpoint or --allow events=IP";

#[derive(Debug)]
pub(super) enum MissingEventsCause {
    Down(EngineOutage),
    Unsupported,
    WantsKey,
    NoModel,
    NoSocket,
    Unreported,
    OtherHost,
    NotConnected,
    NotFollowed,
    OtherStore,
    Unknown,
}

impl MissingEventsCause {
    pub(super) fn of(engine: &PooledEngine<'_>) -> Self {
        let Some(reported) = engine.at_ingestor else {
            return match engine.at_picker {
                Some(listed) if !listed.kind.can_publish_events() => Self::Unsupported,
                _ => Self::NotFollowed,
            };
        };
        if let Some(outage) = &reported.condition.outage {
            return Self::Down(outage.clone());
        }
        if !reported.can_publish {
            return Self::Unsupported;
        }

        match reported.condition.event_socket {
            EventSocketAvailability::Unknown => Self::Unknown,
            EventSocketAvailability::Absent => Self::NoSocket,
            EventSocketAvailability::Elsewhere => Self::OtherHost,
            _ if reported.model.is_none() && reported.condition.wants_key => Self::WantsKey,
            _ if reported.model.is_none() => Self::NoModel,
            EventSocketAvailability::Unreported => Self::Unreported,
            EventSocketAvailability::Own => Self::NotConnected,
        }
    }

    pub(super) fn finding(&self, name: &str, address: SocketAddr) -> Finding {
        let (seen, fix) = self.in_words(address);
        let (level, kind) = match self {
            Self::Down(outage) => (outage.level, FindingKind::of_engine_outage(outage.level)),
            Self::WantsKey => (Level::Warning, FindingKind::EngineKeyRefused),
            Self::NoModel => (Level::Warning, FindingKind::EngineNoModels),
            _ => (Level::Warning, FindingKind::NoEvents),
        };

        Finding {
            level,
            kind,
            subject: format!("endpoint {name}"),
            seen: format!("no KV events reach the index: {seen}"),
            expected: "an ingestor that receives its KV events".to_owned(),
            fix: fix.to_owned(),
        }
    }

    fn in_words(&self, address: SocketAddr) -> (&str, &str) {
        match self {
            Self::Down(outage) => (&outage.seen, &outage.advice),
            Self::Unsupported => (
                "KVAtlas reads only those of vLLM and SGLang",
                "remove the endpoint, or route to it with a gateway, which estimates its cache",
            ),
            // With `gateway.engine_key`, a gateway would stop forwarding its clients' keys.
            Self::WantsKey => (
                "it answers /v1/models with 401, so KVAtlas lacks its API key or has a wrong one",
                "save the engines' API key in a file, and start KVAtlas with --set \
                 epp.scrape.key_file=FILE (in the chart, config.epp.scrape.key_file)",
            ),
            Self::NoModel => (
                "it gives the ingestor no model at /v1/models",
                "check that this is the engine's HTTP port, and that a proxy in front of it forwards \
                 that path. If the engine has an API key, name its file in epp.scrape.key_file",
            ),
            Self::NoSocket => (
                "it listens on no port for them, and has not connected to an ingestor",
                START_WITH_EVENTS,
            ),
            Self::Unreported => (
                "it does not say where it publishes, and has not connected to an ingestor",
                "for vLLM before 0.31, turn on its KV events and name their socket with --connect. \
                 A proxy in front of the engine must forward /kv_event_sources or /server_info",
            ),
            Self::OtherHost => (
                "it publishes at another IP address than the one that it is listed under",
                "if the engine listens there, list it under that address, or set its endpoint to \
                 tcp://*:PORT. If it connects there, check that it reaches an ingestor's --bind",
            ),
            Self::NotConnected if address.is_ipv6() => (
                "it names a port for them, but no ingestor can connect to it at its IPv6 address",
                "tcp://*:PORT listens only on IPv4. Give vLLM the endpoints tcp://*:0 and this address \
                 in VLLM_HOST_IP, or list the engine by its IPv4 address. Also check firewalls and \
                 NetworkPolicies",
            ),
            Self::NotConnected => (
                "it names a port for them, but no ingestor is connected to it",
                "open the engine's event port to the ingestors, in firewalls and NetworkPolicies",
            ),
            Self::NotFollowed => (
                "no ingestor has it in its pool, and it has not connected to one",
                "give the ingestors the pickers' pool, such as epp.endpoints. If engines connect to \
                 the ingestors, check this one's --kv-events-config and its network",
            ),
            Self::OtherStore => (
                "an ingestor has stored them, but the scorer's store lacks them",
                "give ingestors and scorers the same store, and on Redis the same store.redis.prefix",
            ),
            Self::Unknown => (
                "its ingestor is of another release, and does not say why",
                "check that the engine runs with --kv-events-config, and that ingestors reach it",
            ),
        }
    }
}
