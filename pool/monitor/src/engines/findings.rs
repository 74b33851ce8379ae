//! Diagnostics for `kvatlas doctor`: engines that are up but differ from what the pool expects, and failing KV
//! transfers or peers' models.

use std::collections::BTreeMap;
use std::time::Duration;

use common_engine::{RankHeaderApiGroup, TransferRole};
use common_server::finding::{Finding, FindingKind, FindingReporter, Level};
use tokio::time::sleep;

use super::revision_findings::unmatched_decode_engines;
use crate::kept_adapters::missing_adapter;
use crate::{Engine, Engines, PoolSnapshot};

const EXAMINE_INTERVAL: Duration = Duration::from_millis(500);
/// The further engines that a finding names.
const NAMES_MAX: usize = 5;

impl Engines {
    pub(crate) async fn report_findings(&self) {
        let reporter = FindingReporter::default();
        let mut reported = Vec::new();
        loop {
            sleep(EXAMINE_INTERVAL).await;

            // A key's file reports its own faults when it is read. This one is rarely needed.
            let _ = self.shared.settings.admin_key.header();

            let found = self.findings();
            if found != reported {
                reporter.set(found.clone());
                reported = found;
            }
        }
    }

    /// Engines with the same fault share a finding, because a fleet's engines are mostly set up alike.
    pub(crate) fn findings(&self) -> Vec<Finding> {
        let snapshot = self.current();
        let mut named = self.path_findings(&snapshot);
        for pool in snapshot.each_pool() {
            named.extend(unmatched_decode_engines(pool));
        }
        for engine in snapshot.all() {
            if engine.peer().is_some() || !engine.takes_requests() {
                continue;
            }

            let checks = [
                refused_key,
                wrong_role,
                other_bootstrap_port,
                ignored_rank,
                several_engines,
                missing_adapter,
            ];
            for finding in checks.iter().filter_map(|check| check(engine)) {
                named.push((engine.endpoint.name.clone(), finding));
            }
        }

        let mut by_subject = BTreeMap::<_, BTreeMap<_, _>>::new();
        for (name, finding) in &named {
            let by_name = by_subject.entry(&finding.subject).or_default();
            by_name.insert(name.as_str(), finding.clone());
        }
        let merged = by_subject.into_values().filter_map(merged);
        merged
            .chain(self.loop_finding())
            .chain(unlisted_target(&snapshot))
            .collect()
    }
}

/// The finding of the first engine, with the names of the others.
fn merged(mut by_engine: BTreeMap<&str, Finding>) -> Option<Finding> {
    let (_, mut finding) = by_engine.pop_first()?;
    if by_engine.is_empty() {
        return Some(finding);
    }

    let names = Vec::from_iter(by_engine.keys().take(NAMES_MAX).copied()).join(", ");
    finding.seen = match by_engine.len().saturating_sub(NAMES_MAX) {
        0 => format!("{}. Likewise {names}", finding.seen),
        more => format!("{}. Likewise {names} and {more} more", finding.seen),
    };
    Some(finding)
}

/// The other targets of a traffic split take such a target's share, so no client may notice a misspelt name.
fn unlisted_target(snapshot: &PoolSnapshot) -> Option<Finding> {
    // An empty pool has a finding of its own.
    snapshot.destinations().find(|engine| !engine.is_worker())?;
    let is_unlisted = |name: &str| {
        snapshot
            .destinations()
            .all(|engine| engine.is_worker() || engine.lists(name) == Some(false))
    };

    let mut targets = Vec::new();
    for view in snapshot.view.pools.iter().chain([&snapshot.view]) {
        targets.extend(&view.default_targets);
        for (name, rule) in &view.models {
            if rule.targets.iter().any(|target| target.name != *name) {
                targets.extend(&rule.targets);
            }
        }
    }
    let target = targets
        .iter()
        .find(|target| target.weight > 0 && is_unlisted(&target.name))?;

    Some(Finding {
        level: Level::Warning,
        kind: FindingKind::RewriteTargetMissing,
        subject: "model rewrites".to_owned(),
        seen: format!("no engine lists the target {}", target.name),
        expected: "an engine for each target with a weight above 0".to_owned(),
        fix:
            "start an engine with this served model name, correct the name, or set its weight to 0"
                .to_owned(),
    })
}

fn wrong_role(engine: &Engine) -> Option<Finding> {
    let reported = engine.reported_role()?;
    let listed = engine.listed_role();
    if reported == listed {
        return None;
    }

    let name = &engine.endpoint.name;
    let (started_as, flag) = role_in_words(reported);
    let (listed_as, _) = role_in_words(listed);
    let mode = match listed {
        TransferRole::Prefill => "with --disaggregation-mode prefill",
        TransferRole::Decode => "with --disaggregation-mode decode",
        TransferRole::Whole => "without --disaggregation-mode",
    };
    Some(Finding {
        level: Level::Error,
        kind: FindingKind::EngineRoleMismatch,
        subject: format!("{started_as} engines listed as {listed_as} engines"),
        seen: format!(
            "{name} says that it is a {started_as} engine, but the pool has it as a {listed_as} engine"
        ),
        expected: "the same role at the engine and in the pool".to_owned(),
        fix: format!("list it with {flag}, or start SGLang {mode}"),
    })
}

/// The role's name, and how an operator gives it to an endpoint.
fn role_in_words(role: TransferRole) -> (&'static str, &'static str) {
    match role {
        TransferRole::Prefill => ("prefill", "--prefill or the label llm-d.ai/role: prefill"),
        TransferRole::Decode => ("decode", "--decode or the label llm-d.ai/role: decode"),
        TransferRole::Whole => ("regular", "--endpoint or without the label llm-d.ai/role"),
    }
}

fn other_bootstrap_port(engine: &Engine) -> Option<Finding> {
    let configured = engine.endpoint.configured_bootstrap_port()?;
    let reported = engine.reported_bootstrap_port()?;
    if configured == reported || engine.reported_role() != Some(TransferRole::Prefill) {
        return None;
    }

    let name = &engine.endpoint.name;
    Some(Finding {
        level: Level::Warning,
        kind: FindingKind::BootstrapPortMismatch,
        subject: "bootstrap ports".to_owned(),
        seen: format!("{name} listens at {reported}, but decode engines are sent to {configured}"),
        expected: "the port of the engine's --disaggregation-bootstrap-port".to_owned(),
        fix: "unless the one port is mapped to the other, remove the port after --prefill, or the \
                 label sglang.ai/bootstrap-port"
            .to_owned(),
    })
}

fn ignored_rank(engine: &Engine) -> Option<Finding> {
    let route = engine.route_without_rank()?;
    let upgrade = engine.upgrade_for_ranks(route)?;

    let name = &engine.endpoint.name;
    let kind = engine.kind().unwrap_or_default();
    let version = engine.version().unwrap_or_default();
    let routes = match route {
        RankHeaderApiGroup::Responses => "/v1/responses",
        RankHeaderApiGroup::Other => "every route",
    };
    Some(Finding {
        level: Level::Warning,
        kind: FindingKind::RankHeaderIgnored,
        subject: format!("data-parallel ranks of {kind}"),
        seen: format!(
            "{name} ({kind} {version}) ignores x-data-parallel-rank on {routes}, so a conversation is \
             computed at several ranks"
        ),
        expected: "an engine that sends a request to the rank that has its prefix".to_owned(),
        fix: format!(
            "upgrade to {kind} {upgrade} or later, or give each rank an address of its own"
        ),
    })
}

fn refused_key(engine: &Engine) -> Option<Finding> {
    let name = &engine.endpoint.name;
    let is_refused = engine.shared.settings.has_key() && engine.wants_key();
    is_refused.then(|| Finding {
        level: Level::Error,
        kind: FindingKind::EngineKeyRefused,
        subject: "the engines' API key".to_owned(),
        seen: format!(
            "{name} answers /v1/models with 401 or 403, although KVAtlas is set up with a key"
        ),
        expected: "the key that the engine accepts".to_owned(),
        fix: "write that key into the file that gateway.engine_key or epp.scrape.key_file names. \
                 KVAtlas reads the file again by itself"
            .to_owned(),
    })
}

fn several_engines(engine: &Engine) -> Option<Finding> {
    let name = &engine.endpoint.name;
    engine.is_several_engines().then(|| Finding {
        level: Level::Warning,
        kind: FindingKind::SeveralEngines,
        subject: "endpoints with several engines".to_owned(),
        seen: format!(
            "the start time or the counters in the metrics of {name} keep going back. They probably come \
             from several engines in turn, so neither its load nor its cache is known"
        ),
        expected: "one engine behind each address".to_owned(),
        fix: "list the engines instead of their load balancer; in Kubernetes, use a headless Service \
                 or epp.pool.selector"
            .to_owned(),
    })
}
