//! An engine's kind, version and served name, its role in disaggregated prefill, its ranks, and where they
//! publish.
//!
//! Several routes tell these. A route that fails leaves its part as it was known, and the others still count.

use std::net::{AddrParseError, IpAddr};
use std::ops::Range;
use std::time::Duration;

use common_server::config::host_port::local_host_and_port;
use hyper::StatusCode;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::hybrid_cache::has_hybrid_cache;
use crate::{EngineCallError, EngineClient, EngineKind, MetricsLayout, is_denied, is_transient};

const TIMEOUT: Duration = Duration::from_secs(5);
/// The most ranks that are taken from one engine.
pub const RANKS_MAX: usize = 1024;
const VERSION_CHARS_MAX: usize = 64;
/// Messages with a longer topic are not read.
const TOPIC_BYTES_MAX: usize = 1024;

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct EngineIdentity {
    pub kind: EngineKind,
    pub version: Option<String>,
    /// The name that SGLang's model had at its launch.
    pub served_name: Option<String>,
    /// The data-parallel ranks that take the requests to this address. SGLang's metrics have those of
    /// one node instead. Empty if the engine has always had one rank, or does not say.
    pub ranks: Range<u32>,
    /// vLLM's ranks behind this address that publish KV events, in order. Each node has its own flags, so
    /// there may be further ranks.
    pub publishing_ranks: Vec<u32>,
    /// `None`: the engine does not say.
    pub event_sources: Option<Vec<KvEventSockets>>,
    /// `None`: the engine does not say.
    pub role: Option<TransferRole>,
    /// The port at which SGLang meets decode engines while its role is prefill.
    pub bootstrap_port: Option<u16>,
    /// `None`: the engine does not say.
    pub has_hybrid_cache: Option<bool>,
    /// An elastic SGLang has another number of ranks than at its launch.
    pub is_resized: bool,
    /// Only SGLang says so.
    pub has_lora_enabled: bool,
    pub metrics: MetricsLayout,
}

#[derive(Debug)]
pub struct Identification {
    pub identity: EngineIdentity,
    /// False if a route has failed, so that asking again soon may tell more.
    pub is_complete: bool,
}

/// The part of a request that an engine was started for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum TransferRole {
    Prefill,
    Decode,
    /// No disaggregated prefill.
    Whole,
}

/// The sockets of one rank.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KvEventSockets {
    pub rank: u32,
    /// The engine may listen there, or connect to there. `None`: it listens on every address of the
    /// rank's node.
    pub host: Option<IpAddr>,
    pub port: u16,
    pub replay_port: Option<u16>,
    /// Only SGLang has snapshots of its cache.
    pub snapshot_port: Option<u16>,
    pub topic: String,
}

/// The queries of one identification.
struct Queries<'a> {
    client: &'a EngineClient,
    has_answer: bool,
    has_failure: bool,
    /// Why a query got no answer at all.
    error: Option<EngineCallError>,
}

impl Queries<'_> {
    /// `None` if the route fails or denies access, and `Value::Null` if the engine lacks it.
    async fn json(&mut self, path: &str) -> Option<Value> {
        let answer = match self.client.get(path, TIMEOUT).await {
            Ok(answer) => answer,
            Err(error) => {
                self.has_failure = true;
                self.error = Some(error);
                return None;
            }
        };

        self.has_answer = true;
        self.has_failure |= is_transient(answer.status);
        match answer.status {
            StatusCode::OK => Some(serde_json::from_slice(&answer.body).unwrap_or_default()),
            status if is_transient(status) || is_denied(status) => None,
            _ => Some(Value::Null),
        }
    }

    /// As [`json`](Self::json), for a route that has had several paths.
    async fn first_json(&mut self, paths: &[&str]) -> Option<Value> {
        let mut found = Some(Value::Null);
        for path in paths {
            match self.json(path).await {
                Some(Value::Null) => {}
                Some(answer) => return Some(answer),
                // A busy engine would let the next path time out too.
                None if self.error.is_some() => return None,
                None => found = None,
            }
        }
        found
    }

    async fn identity(
        &mut self,
        kind: Option<EngineKind>,
        known: &EngineIdentity,
    ) -> EngineIdentity {
        if let Some(kind) = kind {
            let server_info = self.first_json(kind.traits().version.0).await;
            return self.identity_of(kind, server_info, known).await;
        }

        let mut may_be_known_kind = false;
        for kind in [EngineKind::Vllm, EngineKind::Sglang] {
            let (routes, version_field) = kind.traits().version;
            match self.first_json(routes).await {
                Some(info) if info[version_field].is_string() => {
                    return self.identity_of(kind, Some(info), known).await;
                }
                Some(_) => {}
                None if self.error.is_some() => return known.clone(),
                None => may_be_known_kind |= kind == known.kind,
            }
        }

        if may_be_known_kind {
            known.clone()
        } else {
            EngineIdentity::default()
        }
    }

    /// `server_info` is the answer of the route that has the version.
    async fn identity_of(
        &mut self,
        kind: EngineKind,
        server_info: Option<Value>,
        known: &EngineIdentity,
    ) -> EngineIdentity {
        let mut identity = if known.kind == kind {
            known.clone()
        } else {
            EngineIdentity {
                kind,
                ..EngineIdentity::default()
            }
        };

        if let Some(info) = server_info {
            let (_, version_field) = kind.traits().version;
            identity.version = info[version_field].as_str().map(printable_version);
            if kind == EngineKind::Sglang {
                self.read_sglang(&info, &mut identity).await;
            } else {
                identity.metrics = MetricsLayout::of_vllm(&info);
            }
        }

        if kind == EngineKind::Vllm
            && let Some(by_rank) = self.json("/kv_event_sources").await
        {
            identity.event_sources = self.client.vllm_sources(&by_rank);
            identity.publishing_ranks = publishing_ranks(&by_rank);
        }
        identity
    }

    async fn read_sglang(&mut self, server_info: &Value, identity: &mut EngineIdentity) {
        let served_name = server_info["served_model_name"].as_str();
        identity.served_name = served_name
            .filter(|name| !name.is_empty())
            .map(str::to_owned);
        identity.bootstrap_port = bootstrap_port(server_info);
        identity.has_hybrid_cache = has_hybrid_cache(server_info);
        identity.is_resized = is_resized(server_info);
        identity.has_lora_enabled = server_info["enable_lora"] == true;
        let reached_port = self.client.location().address.port();
        identity.metrics = MetricsLayout::of_sglang(server_info, reached_port);

        identity.ranks = sglang_ranks(server_info);
        let tells_events = server_info.get("kv_events").is_some();
        identity.event_sources = tells_events.then(|| self.client.sglang_sources(server_info));

        // `server_info` has the role of the launch, and `/model_info` the role after a switch.
        if server_info["enable_pd_role_switch"] != true {
            identity.role = role(server_info);
        } else if let Some(model_info) = self.json("/model_info").await {
            identity.role = role(&model_info);
        }
    }
}

impl EngineClient {
    /// Asks the routes of `kind`. Without a kind, it tries vLLM's and then SGLang's, and takes the
    /// first kind that reports a version. What a failing route would tell is taken from `known`. An
    /// error means that the engine has not answered at all.
    pub async fn identify(
        &self,
        kind: Option<EngineKind>,
        known: &EngineIdentity,
    ) -> Result<Identification, EngineCallError> {
        let mut queries = Queries {
            client: self,
            has_answer: false,
            has_failure: false,
            error: None,
        };
        let identity = queries.identity(kind, known).await;

        match queries.error {
            Some(error) if !queries.has_answer => Err(error),
            _ => Ok(Identification {
                identity,
                is_complete: !queries.has_failure,
            }),
        }
    }

    /// The value of [`KvEventSockets::host`]. Fails for the name of another host, which is one that the
    /// engine connects to. With `tcp://*:0`, vLLM names the address that it has bound.
    fn socket_host(&self, host: &str) -> Result<Option<IpAddr>, AddrParseError> {
        let own = self.location();
        match host.trim_matches(['[', ']']) {
            "*" | "0.0.0.0" | "::" => Ok(None),
            host if host == own.url.host() => Ok(Some(own.address.ip())),
            host => host.parse().map(Some),
        }
    }

    /// vLLM lists its settings by rank.
    fn vllm_sources(&self, by_rank: &Value) -> Option<Vec<KvEventSockets>> {
        let sources = by_rank
            .as_object()?
            .iter()
            .filter_map(|(rank, settings)| self.vllm_source(rank, settings))
            .take(RANKS_MAX);
        Some(sources.collect())
    }

    fn vllm_source(&self, rank: &str, settings: &Value) -> Option<KvEventSockets> {
        let (host, port) = tcp_host_and_port(&settings["endpoint"])?;
        if settings["enable_kv_cache_events"] == false {
            return None;
        }

        Some(KvEventSockets {
            rank: rank.parse().ok()?,
            host: self.socket_host(host).ok()?,
            port,
            replay_port: tcp_host_and_port(&settings["replay_endpoint"]).map(|(_, port)| port),
            snapshot_port: None,
            topic: topic(settings)?,
        })
    }

    /// SGLang names the ports of rank 0; each further rank has the next ones.
    fn sglang_sources(&self, server_info: &Value) -> Vec<KvEventSockets> {
        let events = &server_info["kv_events"];
        let host = events["endpoint_host"].as_str().unwrap_or("*");
        let source = |rank: u32| {
            let port = |field: &str| {
                let port = events[field].as_u64()?.checked_add(rank.into())?;
                u16::try_from(port).ok()
            };
            Some(KvEventSockets {
                rank,
                host: self.socket_host(host).ok()?,
                port: port("endpoint_port_base")?,
                replay_port: port("replay_endpoint_port_base"),
                snapshot_port: port("snapshot_endpoint_port_base"),
                topic: topic(events)?,
            })
        };

        let ranks = sglang_ranks(server_info);
        let ranks = if ranks.is_empty() { 0..1 } else { ranks };
        ranks.filter_map(source).collect()
    }
}

/// See [`EngineIdentity::ranks`]. SGLang's Rust front end has a port for each rank, and each of them
/// describes the whole engine too.
fn sglang_ranks(server_info: &Value) -> Range<u32> {
    let count = launched_rank_count(server_info);
    let present = match server_info["deployment_info"]["dp_rank"].as_u64() {
        Some(own) if count > 1 && own < count.into() => return own as u32..own as u32 + 1,
        Some(_) => count,
        None => elastic_rank_count(server_info).unwrap_or(count),
    };
    if count.max(present) > 1 {
        0..present
    } else {
        0..0
    }
}

fn launched_rank_count(server_info: &Value) -> u32 {
    let size = |field: &str| server_info[field].as_u64().unwrap_or(1);
    server_info["kv_events"]["dp_size"]
        .as_u64()
        .or_else(|| server_info["deployment_info"]["dp_size"].as_u64())
        .unwrap_or_else(|| size("dp_size").saturating_mul(size("attn_dp_size")))
        .min(RANKS_MAX as u64) as u32
}

fn is_resized(server_info: &Value) -> bool {
    let has_own_port = server_info["deployment_info"]["dp_rank"].is_u64();
    let present = elastic_rank_count(server_info).filter(|_| !has_own_port);
    present.is_some_and(|present| present != launched_rank_count(server_info))
}

/// The present ranks of an SGLang that `/scale_elastic_ep` can resize. Its sizes stay those of its launch.
fn elastic_rank_count(server_info: &Value) -> Option<u32> {
    server_info["max_ep_size"].as_u64()?;
    let states = server_info["internal_states"].as_array()?;
    let attention_ranks = server_info["attn_dp_size"].as_u64().unwrap_or(1);

    // Each rank adds its state, unless the first one passes commands on to the others.
    let is_broadcast = server_info["enable_dp_attention_local_control_broadcast"] == false;
    let count = if is_broadcast && attention_ranks > 1 {
        let gpus = states.first()?["effective_ep_size"].as_u64()?;
        gpus.checked_div(server_info["tp_size"].as_u64()? / attention_ranks)?
    } else {
        states.len() as u64
    };
    (count > 0).then_some(count.min(RANKS_MAX as u64) as u32)
}

fn publishing_ranks(by_rank: &Value) -> Vec<u32> {
    let keys = by_rank
        .as_object()
        .into_iter()
        .flat_map(|ranks| ranks.keys());
    let mut ranks = Vec::from_iter(keys.filter_map(|rank| rank.parse().ok()).take(RANKS_MAX));
    ranks.sort_unstable();
    ranks
}

fn role(info: &Value) -> Option<TransferRole> {
    match info["disaggregation_mode"].as_str()? {
        "prefill" => Some(TransferRole::Prefill),
        "decode" => Some(TransferRole::Decode),
        "null" => Some(TransferRole::Whole),
        _ => None,
    }
}

fn printable_version(text: &str) -> String {
    text.chars()
        .filter(char::is_ascii_graphic)
        .take(VERSION_CHARS_MAX)
        .collect()
}

fn bootstrap_port(server_info: &Value) -> Option<u16> {
    let port = server_info["disaggregation_bootstrap_port"].as_u64()?;
    u16::try_from(port).ok().filter(|port| *port > 0)
}

/// Splits ZeroMQ's `tcp://host:port`. `None` for other transports and for port 0.
fn tcp_host_and_port(endpoint: &Value) -> Option<(&str, u16)> {
    let address = endpoint.as_str()?.strip_prefix("tcp://")?;
    local_host_and_port(address).filter(|(_, port)| *port > 0)
}

fn topic(settings: &Value) -> Option<String> {
    let topic = settings["topic"].as_str().unwrap_or_default();
    (topic.len() <= TOPIC_BYTES_MAX).then(|| topic.to_owned())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::{EngineApiKey, EngineLocation};

    fn client() -> EngineClient {
        let location = EngineLocation::of("10.0.0.1:8000".parse().unwrap());
        EngineClient::new(location, EngineApiKey::None)
    }

    fn ports(sources: &[KvEventSockets]) -> Vec<(u32, u16, Option<u16>)> {
        let ports = sources.iter().map(|at| (at.rank, at.port, at.replay_port));
        ports.collect()
    }

    #[test]
    fn vllm_event_sources_are_parsed_from_enabled_tcp_endpoints() {
        let listed = json!({
            "0": {"endpoint": "tcp://*:5557", "replay_endpoint": "tcp://*:5567"},
            "1": {"endpoint": "tcp://10.0.0.1:38211", "replay_endpoint": null},
            "2": {"endpoint": "tcp://10.0.0.2:5557"},
            "3": {"endpoint": "ipc:///tmp/events"},
            "4": {"endpoint": "tcp://*:5561", "enable_kv_cache_events": false},
            "5": {"endpoint": "tcp://kvatlas.example:5557"},
        });
        let sources = client().vllm_sources(&listed).unwrap();

        let expected = [(0, 5557, Some(5567)), (1, 38211, None), (2, 5557, None)];
        assert_eq!(ports(&sources), expected);
        let hosts = Vec::from_iter(sources.iter().map(|source| source.host));
        let ip = |last| Some(IpAddr::from([10, 0, 0, last]));
        assert_eq!(hosts, [None, ip(1), ip(2)]);
    }

    #[test]
    fn sglang_ranks_have_consecutive_event_ports() {
        let mut info = json!({"kv_events":
            {"endpoint_port_base": 65534, "replay_endpoint_port_base": 7, "dp_size": 3}});
        let expected = [(0, 65534, Some(7)), (1, 65535, Some(8))];
        assert_eq!(ports(&client().sglang_sources(&info)), expected);

        info["kv_events"]["snapshot_endpoint_port_base"] = json!(20);
        let sources = client().sglang_sources(&info);
        let snapshot_ports = Vec::from_iter(sources.iter().map(|source| source.snapshot_port));
        assert_eq!(snapshot_ports, [Some(20), Some(21)]);

        info["deployment_info"] = json!({"dp_size": 3, "dp_rank": 1});
        assert_eq!(ports(&client().sglang_sources(&info)), expected[1..]);
        assert_eq!(client().sglang_sources(&Value::Null), []);
    }

    #[test]
    fn sglang_ranks_follow_a_resize_only_if_the_engine_is_elastic() {
        for (launched, max_ep_size, is_local, states, expected) in [
            (2, Some(16), true, 4, 0..4),
            (4, Some(16), true, 1, 0..1),
            (1, Some(16), true, 2, 0..2),
            (1, Some(16), true, 1, 0..0),
            (4, Some(16), true, 0, 0..4),
            (4, Some(8), false, 1, 0..3),
            (4, None, false, 1, 0..4),
        ] {
            let info = json!({
                "tp_size": 2 * launched, "attn_dp_size": launched, "max_ep_size": max_ep_size,
                "enable_dp_attention_local_control_broadcast": is_local,
                "kv_events": {"dp_size": launched, "endpoint_port_base": 5600},
                "internal_states": vec![json!({"effective_ep_size": 6}); states],
            });

            assert_eq!(
                client().sglang_sources(&info).len(),
                expected.len().max(1),
                "{info}"
            );
            assert_eq!(sglang_ranks(&info), expected, "{info}");
            assert_eq!(is_resized(&info), expected.end.max(1) != launched, "{info}");
        }
    }

    #[test]
    fn sglang_ranks_are_detected_with_and_without_kv_events() {
        for (info, expected) in [
            (json!({"dp_size": 1, "attn_dp_size": 1}), 0..0),
            (json!({"dp_size": 2, "attn_dp_size": 4}), 0..8),
            (json!({"dp_size": 8, "enable_dp_attention": true}), 0..8),
            (json!({"dp_size": 1, "kv_events": {"dp_size": 4}}), 0..4),
            (
                json!({"deployment_info": {"dp_size": 4, "dp_rank": 2}}),
                2..3,
            ),
            (
                json!({"deployment_info": {"dp_size": 1, "dp_rank": 0}}),
                0..0,
            ),
            (json!({"dp_size": u64::MAX, "attn_dp_size": 2}), 0..1024),
        ] {
            assert_eq!(sglang_ranks(&info), expected, "{info}");
        }
    }
}
