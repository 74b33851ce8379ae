//! Checks of the publishers that the scorer lists.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use proto_api::Candidate;
use proto_api::v1::{EndpointInfo, Trust};

use super::{Diagnosis, Level};

/// What is known of publishers besides the scorer's list.
#[derive(Debug, Default)]
pub(super) struct PublisherContext<'a> {
    /// Publishers whose lack of trust is explained by an ingestor's finding.
    pub(super) explained: BTreeSet<&'a str>,
    /// Publishers that are connected to an ingestor.
    pub(super) connected: BTreeSet<&'a str>,
    /// Publishers that were connected to an ingestor, and are to none.
    pub(super) disconnected: BTreeSet<&'a str>,
    /// The index is full, which makes every publisher suspect.
    pub(super) is_index_full: bool,
    /// The engines of the pool, and whether their kind can publish events.
    pub(super) engines: BTreeMap<SocketAddr, bool>,
    /// The hosts from which a connection has published nothing yet.
    pub(super) silent_peers: BTreeSet<IpAddr>,
}

impl PublisherContext<'_> {
    /// Whether a silent connection comes from the host of this publisher or address. An engine
    /// that has just started publishes nothing before its first request.
    pub(super) fn may_be_idle(&self, name: &str) -> bool {
        let host = Candidate::host_of(address_of(name)).parse();
        host.is_ok_and(|host| self.silent_peers.contains(&host))
    }

    /// Whether it is in order that the engine at this address has published nothing.
    fn excuses(&self, address: &str) -> bool {
        let can_publish = address.parse().ok().and_then(|at| self.engines.get(&at));
        can_publish == Some(&false)
            || self.may_be_idle(address)
            || self
                .connected
                .iter()
                .any(|name| address_of(name) == address)
    }
}

/// The address in `cluster/address#rank`.
pub(crate) fn address_of(publisher: &str) -> &str {
    let address = publisher
        .split_once('/')
        .map_or(publisher, |(_, rest)| rest);
    address
        .split_once('#')
        .map_or(address, |(address, _)| address)
}

pub(super) fn endpoints(
    endpoints: &[EndpointInfo],
    now_s: u64,
    silent_after_s: u64,
    known: &PublisherContext<'_>,
) -> Vec<Diagnosis> {
    // Endpoints without an incarnation are known only from routes.
    let sends_events = |endpoint: &&EndpointInfo| endpoint.incarnation > 0;
    let (heard, unheard): (Vec<_>, Vec<_>) = endpoints.iter().partition(sends_events);
    if heard.is_empty() {
        // A pool is routed without events too.
        if !(known.engines.is_empty()
            && known.silent_peers.is_empty()
            && known.connected.is_empty())
        {
            return Vec::new();
        }
        return vec![Diagnosis {
            level: Level::Error,
            subject: "endpoints".to_owned(),
            seen: "no publisher has been heard".to_owned(),
            expected: "at least one engine with KV events on".to_owned(),
            advice: format!("{START_WITH_EVENTS}; check the network between"),
        }];
    }
    let each = heard
        .iter()
        .flat_map(|endpoint| publisher(endpoint, now_s, silent_after_s, known));
    each.chain(without_events(&heard, &unheard, known))
        .collect()
}

const START_WITH_EVENTS: &str = "start engines with --kv-events-config, enable_kv_cache_events \
    true, publisher zmq, endpoint and replay_endpoint tcp://*:PORT, and name them with --endpoint \
    (vLLM from 0.31 on, SGLang); or with endpoint tcp://THIS_HOST:5557, topic kv@IP:PORT@MODEL";

/// Endpoints that get requests and send no events, where others do.
fn without_events(
    heard: &[&EndpointInfo],
    unheard: &[&EndpointInfo],
    known: &PublisherContext<'_>,
) -> Vec<Diagnosis> {
    let addresses = |list: &[&EndpointInfo]| -> BTreeSet<String> {
        list.iter()
            .map(|endpoint| endpoint.address.clone())
            .collect()
    };
    let (heard, mut found) = (addresses(heard), Vec::new());
    let mut by_host: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for address in addresses(unheard).difference(&heard) {
        let host = Candidate::host_of(address);
        match heard.contains(host) || heard.contains(&format!("[{host}]")) {
            true => by_host
                .entry(host.to_owned())
                .or_default()
                .push(address.clone()),
            false if known.excuses(address) => {}
            false => found.push(Diagnosis {
                level: Level::Warning,
                subject: address.clone(),
                seen: "it gets requests, and has never sent an event".to_owned(),
                expected: "KV events, as from other engines".to_owned(),
                advice: START_WITH_EVENTS.to_owned(),
            }),
        }
    }
    // Omitting the port is fine if the host has only one engine.
    let shared = by_host.into_iter().filter(|(_, ports)| ports.len() > 1);
    found.extend(shared.map(|(host, ports)| Diagnosis {
        level: Level::Error,
        subject: host,
        seen: format!(
            "its events name no port, and requests go to {}",
            ports.join(" and ")
        ),
        expected: "events that say which of them holds a block".to_owned(),
        advice: "set each engine's topic to kv@IP:PORT@MODEL".to_owned(),
    }));
    found
}

fn publisher(
    endpoint: &EndpointInfo,
    now_s: u64,
    silent_after_s: u64,
    known: &PublisherContext<'_>,
) -> Vec<Diagnosis> {
    let subject = format!(
        "{}/{}#{}",
        endpoint.cluster, endpoint.address, endpoint.rank
    );
    let mut found = Vec::new();
    let mut warn = |seen: String, expected: &str, advice: &str| {
        found.push(Diagnosis {
            level: Level::Warning,
            subject: subject.clone(),
            seen,
            expected: expected.to_owned(),
            advice: advice.to_owned(),
        });
    };
    let is_explained = known.explained.contains(subject.as_str());
    match Trust::try_from(endpoint.trust) {
        _ if is_explained => {}
        // The lost connection is the finding, unless the engine is back.
        Ok(Trust::Suspect) if known.disconnected.contains(subject.as_str()) => {}
        // The full store is the finding.
        Ok(Trust::Partial) if endpoint.lost == 0 && known.is_index_full => {}
        Ok(Trust::Partial) if endpoint.lost == 0 => warn(
            "trust partial: some of its blocks were left out".to_owned(),
            "trust exact",
            "raise store.blocks if the store was full; the engine's restart restores trust",
        ),
        Ok(Trust::Partial) => warn(
            "trust partial: its first messages were not seen".to_owned(),
            "trust exact, the whole incarnation seen",
            "start KVAtlas before the engine, or the engine with replay_endpoint tcp://*:5558 and \
             KVAtlas with --replay-port 5558 (the chart's modelServers.replayPort)",
        ),
        Ok(Trust::Suspect) if endpoint.lost > 0 || !known.is_index_full => warn(
            match endpoint.lost {
                0 => "trust suspect: its connection was renewed, what it sent contradicts itself, \
                      or the store was full (--process asks a store node)"
                    .to_owned(),
                lost => format!("trust suspect: {lost} messages lost"),
            },
            "no gap that the replay socket cannot fill",
            "start the engine with replay_endpoint tcp://*:5558 and KVAtlas with --replay-port 5558 \
             (the chart's modelServers.replayPort); until the engine restarts, what is listed may be gone",
        ),
        _ => {}
    }
    if endpoint.parked > 0 && !is_explained {
        warn(
            format!(
                "{} blocks wait for a parent that was never seen",
                endpoint.parked
            ),
            "every block's parent known",
            "they count again once the engine stores the parent; a replay socket avoids it",
        );
    }
    let silent = now_s.saturating_sub(endpoint.last_event_us / 1_000_000);
    // An idle engine is silent too, but keeps its connection.
    if silent > silent_after_s
        && endpoint.last_event_us > 0
        && !known.connected.contains(subject.as_str())
        && !known.disconnected.contains(subject.as_str())
        && !known.may_be_idle(&subject)
    {
        warn(
            format!("silent for {silent} s"),
            "a connection to an ingestor",
            "if the engine is gone: kvatlas forget CLUSTER/ADDRESS",
        );
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    fn endpoint(trust: Trust) -> EndpointInfo {
        EndpointInfo {
            cluster: "c".to_owned(),
            address: "10.0.0.1:8000".to_owned(),
            trust: trust.into(),
            incarnation: 1,
            last_event_us: 1_000_000_000,
            ..Default::default()
        }
    }

    fn at(listed: &[EndpointInfo], now_s: u64) -> Vec<Diagnosis> {
        endpoints(listed, now_s, 300, &PublisherContext::default())
    }

    fn routed(address: &str) -> EndpointInfo {
        EndpointInfo {
            cluster: "c".to_owned(),
            address: address.to_owned(),
            ..Default::default()
        }
    }

    #[test]
    fn a_healthy_fleet_has_no_findings() {
        assert_eq!(at(&[endpoint(Trust::Exact)], 1_010), []);
    }

    #[test]
    fn engines_that_are_idle_or_have_no_events_are_in_order() {
        let pool = |can_publish| PublisherContext {
            engines: [("10.0.0.2:8000".parse().unwrap(), can_publish)].into(),
            ..PublisherContext::default()
        };
        let idle = PublisherContext {
            silent_peers: ["10.0.0.2".parse().unwrap()].into(),
            ..PublisherContext::default()
        };
        let connected = PublisherContext {
            connected: ["c/10.0.0.2:8000#0"].into(),
            ..PublisherContext::default()
        };
        let mixed = [endpoint(Trust::Exact), routed("10.0.0.2:8000")];
        for known in [pool(false), idle, connected] {
            assert_eq!(endpoints(&[], 1_010, 300, &known), []);
            assert_eq!(endpoints(&mixed, 1_010, 300, &known), []);
        }
        assert_eq!(endpoints(&mixed[1..], 1_010, 300, &pool(true)), []);
        assert_eq!(endpoints(&mixed, 1_010, 300, &pool(true)).len(), 1);
    }

    #[test]
    fn a_full_index_is_no_fault_of_a_publisher() {
        let known = PublisherContext {
            is_index_full: true,
            ..PublisherContext::default()
        };
        let listed = [endpoint(Trust::Suspect), endpoint(Trust::Partial)];
        assert_eq!(endpoints(&listed, 1_010, 300, &known), []);
        assert!(at(&listed[1..], 1_010)[0].seen.contains("left out"));
    }

    #[test]
    fn engines_that_send_no_events_are_named_where_others_do() {
        let heard = endpoint(Trust::Exact);
        let found = at(&[heard.clone(), routed("10.0.0.2:8000")], 1_010);
        assert_eq!(found.len(), 1, "{found:?}");
        assert_eq!(found[0].subject, "10.0.0.2:8000");
        let portless = EndpointInfo {
            address: "10.0.0.2".to_owned(),
            ..heard
        };
        let one = [portless, routed("10.0.0.2:8000")];
        assert_eq!(at(&one, 1_010), []);
        let two = [&one[..], &[routed("10.0.0.2:8001")]].concat();
        let found = at(&two, 1_010);
        assert!(
            found[0].seen.contains("10.0.0.2:8000 and 10.0.0.2:8001"),
            "{found:?}"
        );
        assert!(
            at(&[routed("10.0.0.2:8000")], 0)[0]
                .seen
                .contains("no publisher")
        );
    }

    #[test]
    fn each_trouble_is_said() {
        let lossy = EndpointInfo {
            lost: 7,
            parked: 3,
            ..endpoint(Trust::Suspect)
        };
        let found = at(&[lossy], 2_000).into_iter();
        let text: Vec<String> = found.map(|found| found.seen).collect();
        assert_eq!(text.len(), 3);
        assert!(text[0].contains("7 messages lost"));
        let suspect = [endpoint(Trust::Suspect)];
        let renewed = at(&suspect, 1_010);
        assert!(renewed[0].seen.contains("connection was renewed"));
        assert!(text[1].contains("3 blocks wait"));
        assert!(text[2].contains("silent for 1000 s"));
        assert!(renewed[0].advice.contains("--replay-port"));
        let name = BTreeSet::from(["c/10.0.0.1:8000#0"]);
        let known = PublisherContext {
            explained: name.clone(),
            connected: name,
            ..PublisherContext::default()
        };
        assert_eq!(endpoints(&suspect, 2_000, 300, &known), []);
        assert!(at(&[], 0)[0].advice.contains("enable_kv_cache_events"));
    }
}
