//! Checks of pickers' pools.

use common_server::finding::{Finding, FindingKind, Level, some_names};
use pool_monitor::{EndpointListing, ListedPeer, PoolListing};

/// Findings for engines that are not up or hide their load, and for those about which pickers disagree.
pub(super) fn diagnose(pool: &PoolListing) -> Vec<Finding> {
    let mut found = Vec::new();

    for endpoint in pool
        .distinct_endpoints()
        .filter(|endpoint| !endpoint.drained && !endpoint.is_worker())
    {
        found.extend(match &endpoint.peer {
            Some(peer) => diagnose_peer(endpoint, peer),
            None => diagnose_engine(endpoint),
        });
    }

    found.extend(pool.endpoints.iter().filter_map(disagreement));
    found.extend(bypassed_prefill_engines(pool));
    found
}

fn bypassed_prefill_engines(pool: &PoolListing) -> Option<Finding> {
    let names: Vec<_> = pool
        .distinct_endpoints()
        .filter(|endpoint| endpoint.is_bypassed && !endpoint.drained)
        .map(|endpoint| endpoint.name.as_str())
        .collect();
    if names.is_empty() {
        return None;
    }

    Some(Finding {
        level: Level::Warning,
        kind: FindingKind::PrefillBypassed,
        subject: "prefill engines".to_owned(),
        seen: format!(
            "chosen for prompts, but idle: {}. The decode engines compute these prompts themselves",
            some_names(&names)
        ),
        expected: "a gateway or a sidecar that sends each prompt to its prefill engine".to_owned(),
        fix: "for kvatlas gateway, set gateway.hand_over (in the chart, \
                 gateway.disaggregatedPrefill); otherwise run llm-d's sidecar in the decode pods, and \
                 route to its port"
            .to_owned(),
    })
}

/// The problems of a pool's source and of host name lookups.
pub fn examine_pool_problems(problems: &[String]) -> Vec<Finding> {
    let finding = |problem: &String| Finding {
        level: Level::Warning,
        kind: FindingKind::PoolUnreadable,
        subject: "pool".to_owned(),
        seen: problem.clone(),
        expected: "a pool definition that can be read and is valid".to_owned(),
        fix: "fix the reported problem; the pool is reloaded automatically".to_owned(),
    };
    problems.iter().map(finding).collect()
}

fn disagreement(endpoint: &EndpointListing) -> Option<Finding> {
    let states = endpoint.disagreement.as_ref()?;
    let kind = if endpoint.peer.is_some() {
        "peer"
    } else {
        "endpoint"
    };

    Some(Finding {
        level: Level::Warning,
        kind: FindingKind::PickersDisagree,
        subject: format!("{kind} {}", endpoint.qualified_name()),
        seen: format!("pickers disagree: {states}"),
        expected: "one state at all pickers of its pool".to_owned(),
        fix:
            "check the network between these pickers and the endpoint, and whether it was added or \
                 drained at only some of them; an engine in epp.endpoints reaches all pickers and ingestors"
                .to_owned(),
    })
}

/// The finding for a pool that refuses every request, although its engines may all work.
pub fn refuses_all_requests(endpoints: &[EndpointListing]) -> Option<Finding> {
    let takes_requests = |endpoint: &EndpointListing| {
        endpoint.decodes() && !endpoint.drained && !endpoint.is_worker()
    };
    if endpoints.is_empty() || endpoints.iter().any(takes_requests) {
        return None;
    }

    let (seen, fix) = if endpoints.iter().all(EndpointListing::is_worker) {
        (
            "it has only workers of engines on several nodes",
            "list the node that serves HTTP, or select the leader's pod",
        )
    } else if endpoints.iter().any(EndpointListing::decodes) {
        (
            "all engines that answer are drained",
            "kvatlas pool add ENDPOINT, or start new pods if these are terminating",
        )
    } else {
        (
            "it has no decode engine",
            "add one with --decode, or with the label llm-d.ai/role: decode",
        )
    };
    Some(Finding {
        level: Level::Error,
        kind: FindingKind::PoolRefusesRequests,
        subject: "pool".to_owned(),
        seen: format!("{seen}, so requests get 503"),
        expected: "an engine that takes requests".to_owned(),
        fix: fix.to_owned(),
    })
}

/// The reason why a peer does not answer is among the findings of the process.
fn diagnose_peer(endpoint: &EndpointListing, peer: &ListedPeer) -> Option<Finding> {
    let seen = match &endpoint.cause {
        Some(cause) => format!("{}: {}", endpoint.state, cause.seen),
        None if peer.ranks == 0 => "no engine works there".to_owned(),
        None => return None,
    };
    Some(Finding {
        level: Level::Warning,
        kind: FindingKind::PeerDown,
        subject: format!("peer {}", endpoint.qualified_name()),
        seen,
        expected: format!("a cluster that serves at {}", endpoint.url),
        fix: "check the link, and run kvatlas doctor in that cluster".to_owned(),
    })
}

fn diagnose_engine(endpoint: &EndpointListing) -> Option<Finding> {
    let subject = format!("endpoint {}", endpoint.qualified_name());
    let url = &endpoint.url;

    if let Some(cause) = &endpoint.cause {
        return Some(Finding {
            level: cause.level,
            kind: FindingKind::of_engine_outage(cause.level),
            subject,
            seen: format!("{}: {}", endpoint.state, cause.seen),
            expected: format!("an engine that serves at {url}"),
            fix: cause.advice.clone(),
        });
    }
    if endpoint.load.is_some() {
        return None;
    }

    if endpoint.state == "up" && endpoint.models.is_empty() {
        return Some(Finding {
            level: Level::Warning,
            kind: FindingKind::EngineNoModels,
            subject,
            seen: format!("{url} has neither a list of models nor metrics"),
            expected: "an inference engine".to_owned(),
            fix: "check the port; epp.scrape.key_file names the engines' API key".to_owned(),
        });
    }

    // An engine of a kind without metrics is not expected to have a load.
    let path = endpoint.kind.traits().metrics.as_ref()?.path;
    let seen = format!("no load from {url}{path} at {}", endpoint.address);
    let (seen, fix) = match &endpoint.no_load {
        Some(cause) => (format!("{seen}: {}", cause.seen), cause.advice.as_str()),
        None => (
            seen,
            "start vLLM without --disable-log-stats, SGLang with --enable-metrics \
             (behind a mapping of ports, without --metrics-server-port), \
             llama-server with --metrics, TensorRT-LLM with \
             return_perf_metrics and enable_iter_perf_stats; epp.scrape.key_file names the \
             engines' API key",
        ),
    };
    Some(Finding {
        level: Level::Warning,
        kind: FindingKind::EngineNoMetrics,
        subject,
        seen,
        expected: "metrics, without which only KVAtlas's own requests count as load".to_owned(),
        fix: fix.to_owned(),
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn failed_load_scrape_finding_keeps_its_cause_and_advice() {
        let endpoint = json!({
            "name": "a", "address": "127.0.0.1:1", "url": "", "listed_by": "pool", "drained": false,
            "requests": 0, "state": "up", "kind": "sglang", "models": ["q"],
            "no_load": {"level": "warning", "seen": "too slow", "advice": "wait longer"},
        });
        let found = diagnose_engine(&serde_json::from_value(endpoint).unwrap()).unwrap();
        assert!(found.seen.ends_with(": too slow") && found.fix == "wait longer");
    }

    #[test]
    fn bypassed_prefill_engines_are_one_finding_with_the_remedy() {
        let endpoint = |port: u16, is_bypassed: bool| {
            json!({
                "name": format!("prefill-{port}"), "address": format!("127.0.0.1:{port}"), "url": "",
                "listed_by": "pool", "drained": false, "requests": 0, "state": "up",
                "load": {"waiting": 0, "running": 0, "kv_usage": 0.0}, "bypassed": is_bypassed,
            })
        };
        let endpoints = [endpoint(1, true), endpoint(2, false), endpoint(3, true)];
        let pool = serde_json::from_value(json!({"endpoints": endpoints, "troubles": []}));

        let found = diagnose(&pool.unwrap());
        assert_eq!(found.len(), 1);
        assert!(found[0].seen.contains("prefill-1, prefill-3."));
        assert!(found[0].fix.contains("gateway.hand_over"));
    }
}
