//! An engine's kind and version, and where it publishes its events.

use std::time::Duration;

use hyper::StatusCode;
use serde_json::Value;

use crate::{CallError, EngineClient, EngineKind};

const TIMEOUT: Duration = Duration::from_secs(5);
/// The most ranks that are taken from one engine.
const RANKS_MAX: usize = 1024;
const VERSION_CHARS_MAX: usize = 64;
/// Messages with a longer topic are not read.
const TOPIC_BYTES_MAX: usize = 1024;

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Identity {
    pub kind: EngineKind,
    pub version: Option<String>,
    /// `None`: the engine does not say.
    pub event_sources: Option<Vec<EventSource>>,
}

/// The sockets of one rank. They have no host: whatever an engine names, only its own address is
/// connected to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EventSource {
    pub rank: u32,
    pub port: u16,
    pub replay_port: Option<u16>,
    pub topic: String,
}

impl EngineClient {
    /// Asks the routes of `kind`. Without a kind, an engine is what answers first: vLLM or SGLang.
    /// An error means that asking again may tell more.
    pub async fn identify(&self, kind: Option<EngineKind>) -> Result<Identity, CallError> {
        let kinds = kind.map_or_else(|| vec![EngineKind::Vllm, EngineKind::Sglang], |it| vec![it]);
        for candidate in kinds {
            let (routes, field) = candidate.traits().version;
            let mut about = None;
            for route in routes {
                about = self.json(route).await?;
                if about.is_some() {
                    break;
                }
            }
            let about = about.unwrap_or_default();
            let version = about[field].as_str();
            if version.is_none() && kind.is_none() {
                continue;
            }
            let event_sources = match candidate {
                EngineKind::Vllm => {
                    let sources = self.json("/kv_event_sources").await?;
                    sources.and_then(|sources| self.vllm_sources(&sources))
                }
                EngineKind::Sglang => about.get("kv_events").map(|events| {
                    let host = events["endpoint_host"].as_str().unwrap_or("*");
                    let mut sources = sglang_sources(events);
                    sources.retain(|_| self.listens_at(host));
                    sources
                }),
                _ => None,
            };
            let printable = |text: &str| {
                let chars = text.chars().filter(char::is_ascii_graphic);
                chars.take(VERSION_CHARS_MAX).collect()
            };
            return Ok(Identity {
                kind: candidate,
                version: version.map(printable),
                event_sources,
            });
        }
        Ok(Identity::default())
    }

    async fn json(&self, path: &str) -> Result<Option<Value>, CallError> {
        let answer = self.get(path, TIMEOUT).await?;
        let body = (answer.status == StatusCode::OK).then_some(answer.body);
        Ok(body.and_then(|body| serde_json::from_slice(&body).ok()))
    }

    /// A socket with another host than the engine's is one that the engine connects to. With
    /// `tcp://*:0` vLLM names the address that it has bound.
    fn listens_at(&self, host: &str) -> bool {
        let (own, host) = (self.location(), host.trim_matches(['[', ']']));
        matches!(host, "*" | "0.0.0.0" | "::")
            || host.parse() == Ok(own.address.ip())
            || host == own.url.host()
    }

    /// vLLM lists its settings by rank.
    fn vllm_sources(&self, by_rank: &Value) -> Option<Vec<EventSource>> {
        let split = |endpoint: &Value| {
            let endpoint = endpoint.as_str()?.strip_prefix("tcp://")?;
            let (host, port) = endpoint.rsplit_once(':')?;
            let port = port.parse::<u16>().ok().filter(|port| *port > 0)?;
            Some((host.to_owned(), port))
        };
        let source = |(rank, settings): (&String, &Value)| {
            let (host, port) = split(&settings["endpoint"])?;
            let is_on = settings["enable_kv_cache_events"] != false;
            (self.listens_at(&host) && is_on).then_some(EventSource {
                rank: rank.parse().ok()?,
                port,
                replay_port: split(&settings["replay_endpoint"]).map(|(_, port)| port),
                topic: topic(settings)?,
            })
        };
        let sources = by_rank.as_object()?.iter().filter_map(source);
        Some(sources.take(RANKS_MAX).collect())
    }
}

fn topic(settings: &Value) -> Option<String> {
    let topic = settings["topic"].as_str().unwrap_or_default();
    (topic.len() <= TOPIC_BYTES_MAX).then(|| topic.to_owned())
}

/// SGLang names the ports of rank 0; each further rank has the next ones.
fn sglang_sources(events: &Value) -> Vec<EventSource> {
    let source = |rank: u32| {
        let port = |field: &str| {
            let port = events[field].as_u64()?.checked_add(rank.into())?;
            u16::try_from(port).ok()
        };
        Some(EventSource {
            rank,
            port: port("endpoint_port_base")?,
            replay_port: port("replay_endpoint_port_base"),
            topic: topic(events)?,
        })
    };
    let ranks = events["dp_size"].as_u64().unwrap_or(1);
    (0..ranks.min(RANKS_MAX as u64) as u32)
        .filter_map(source)
        .collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::{EngineKey, EngineLocation};

    fn ports(sources: &[EventSource]) -> Vec<(u32, u16, Option<u16>)> {
        let ports = sources.iter().map(|at| (at.rank, at.port, at.replay_port));
        ports.collect()
    }

    #[test]
    fn only_sockets_on_the_engines_own_host_are_sources() {
        let location = EngineLocation::of("10.0.0.1:8000".parse().unwrap());
        let client = EngineClient::new(location, EngineKey::None);
        let listed = json!({
            "0": {"endpoint": "tcp://*:5557", "replay_endpoint": "tcp://*:5567"},
            "1": {"endpoint": "tcp://10.0.0.1:38211", "replay_endpoint": null},
            "2": {"endpoint": "tcp://10.0.0.2:5557"},
            "3": {"endpoint": "ipc:///tmp/events"},
            "4": {"endpoint": "tcp://*:5561", "enable_kv_cache_events": false},
        });
        let sources = client.vllm_sources(&listed).unwrap();
        assert_eq!(ports(&sources), [(0, 5557, Some(5567)), (1, 38211, None)]);
    }

    #[test]
    fn sglangs_ranks_have_neighbouring_ports() {
        let events =
            json!({"endpoint_port_base": 65534, "replay_endpoint_port_base": 7, "dp_size": 3});
        let expected = [(0, 65534, Some(7)), (1, 65535, Some(8))];
        assert_eq!(ports(&sglang_sources(&events)), expected);
        assert_eq!(sglang_sources(&Value::Null), []);
    }
}
