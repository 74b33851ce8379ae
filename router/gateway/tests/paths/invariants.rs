//! What must hold of every request, judged by its trace and the scenario's faults.

use std::collections::BTreeSet;

use crate::client::{Api, ClientResult};
use crate::faults::{Fault, FaultKind, Part};
use crate::fleet::{EngineSpec, Fleet, HOME, Role, Setup};
use crate::scenario::Scenario;
use crate::trace::{Trace, Visit};

const TRIES_MAX: usize = 3;

type Path = BTreeSet<Part>;

/// Names the first invariant that the request violates.
pub(crate) fn violation(scenario: &Scenario, trace: &Trace) -> Option<String> {
    let result = trace.result;
    let is_after_healing = trace.request.number >= scenario.requests.len();

    if reads_a_transfer_twice(trace) {
        Some("a KV transfer is read twice".to_owned())
    } else if engines_reached(trace) > TRIES_MAX {
        Some("I12: more than three engines".to_owned())
    } else if result == ClientResult::Served {
        None
    } else if is_after_healing {
        Some(format!("after healing: {result:?}"))
    } else {
        (!may_fail(scenario, trace)).then(|| format!("I11: {result:?}"))
    }
}

/// I11: before its first event, a request neither fails nor hangs while a healthy path exists, unless
/// three paths without a common part have failed it.
///
/// - The three paths must differ, and no part may be on all of them. Two may share a part, because
///   small fleets have no three disjoint paths.
/// - A common part is allowed if every healthy path has it too, such as the only decode engine.
/// - A peer that was asked once, and has used the three tries itself, is no common part.
/// - A path on which the request still hangs counts as failed. A connection that never opened does
///   not, and neither does the refusal of a `rid` that the router's own earlier try has taken.
fn may_fail(scenario: &Scenario, trace: &Trace) -> bool {
    if is_exempt(scenario, trace) {
        return true;
    }

    let healthy = healthy_paths(scenario, trace);
    let failed = tried_paths(trace);
    let is_on_all = |paths: &[Path], part| paths.iter().all(|path| path.contains(part));
    let is_peer_asked_once = |part: &Part| {
        trace.crossings.len() == 1 && matches!(part, Part::Cluster(_) | Part::Link(..))
    };
    let mut common_parts = failed
        .iter()
        .flatten()
        .filter(|part| is_on_all(&failed, *part));

    failed.len() >= TRIES_MAX
        && common_parts.all(|part| is_on_all(&healthy, part) || is_peer_asked_once(part))
}

/// Whether I11 promises nothing for this request, however long it waits.
pub(crate) fn is_exempt(scenario: &Scenario, trace: &Trace) -> bool {
    healthy_paths(scenario, trace).is_empty() || is_past_first_event(trace)
}

/// A plain vLLM of the home cluster sends `response.created` at once, and the gateway may pass it on.
///
/// For SGLang, peers and KV transfers, the first event comes with the first token.
fn is_past_first_event(trace: &Trace) -> bool {
    let has_head = matches!(
        trace.result,
        ClientResult::FailsAfterHead | ClientResult::HangsAfterHead
    );
    let is_plain_vllm = |visit: &Visit| {
        visit.engine.cluster == HOME && !visit.engine.setup.is_sglang() && visit.kv_source.is_none()
    };
    let has_opening = trace.request.api == Api::Responses;
    let has_event = has_head && trace.request.is_streamed && has_opening;
    has_event && trace.visits.last().is_some_and(is_plain_vllm)
}

/// I12: a request reaches at most three engines, in all clusters together.
///
/// A prefill and a decode engine count as one, so a cluster counts with the role of which more
/// engines were reached. An engine that is asked again counts once. A peer whose answer was lost
/// counts as one engine, because it could not tell how many it has tried.
fn engines_reached(trace: &Trace) -> usize {
    let engines_by = |crossing| {
        let visits = trace.visits_by(crossing);
        visits
            .filter(|visit| !is_lone_half(trace, visit))
            .map(|visit| visit.engine)
    };

    let mut engines = Vec::from_iter(engines_by(None));
    for (position, crossing) in trace.crossings.iter().enumerate() {
        let known = if crossing.is_answered { usize::MAX } else { 1 };
        engines.extend(engines_by(Some(position)).take(known));
    }
    engines.sort_by_key(|engine| engine.id);
    engines.dedup_by_key(|engine| engine.id);

    let count_pairs = |engines: &[EngineSpec]| {
        let prefill = engines
            .iter()
            .filter(|engine| engine.role == Role::Prefill)
            .count();
        prefill.max(engines.len() - prefill)
    };
    engines
        .chunk_by(|one, next| one.cluster == next.cluster)
        .map(count_pairs)
        .sum()
}

/// An engine of SGLang's pair computes nothing if the other has never got the request.
fn is_lone_half(trace: &Trace, visit: &Visit) -> bool {
    let is_other_half =
        |other: &Visit| other.transfer == visit.transfer && other.engine.id != visit.engine.id;

    visit.engine.setup == Setup::SglangDisaggregated
        && visit.transfer.is_some()
        && !trace.visits.iter().any(is_other_half)
}

/// vLLM does not check that a transfer's blocks are still the prompt's. SGLang's rooms do not count,
/// because its prefill engine sends the blocks.
fn reads_a_transfer_twice(trace: &Trace) -> bool {
    let mut read = BTreeSet::new();
    let at_vllm = trace
        .visits
        .iter()
        .filter(|visit| !visit.engine.setup.is_sglang());
    at_vllm
        .filter_map(|visit| visit.transfer)
        .any(|transfer| !read.insert(transfer))
}

/// The paths without a fault from long enough before the request until its end.
pub(crate) fn healthy_paths(scenario: &Scenario, trace: &Trace) -> Vec<Path> {
    let fleet = &scenario.fleet;
    let mut paths = all_paths(fleet, trace.request.model);

    // A P2P source that gives nothing still serves its own requests.
    for fault in
        faults_during(scenario, trace).filter(|fault| fault.kind != FaultKind::FetchBringsNothing)
    {
        paths.retain(|path| !path.iter().any(|part| fault.affects(*part, fleet)));
    }
    paths
}

/// Includes the faults that have healed too recently for the monitor to know.
pub(crate) fn faults_during<'a>(
    scenario: &'a Scenario,
    trace: &Trace,
) -> impl Iterator<Item = &'a Fault> {
    scenario.faults.iter().filter(|fault| {
        let is_recent = |heals_at| heals_at + fault.kind.recovery_time() > trace.request.sent_at;
        fault.begins_at <= trace.ended_at && fault.heals_at.is_none_or(is_recent)
    })
}

/// A vLLM needs no KV source, so it is a path by itself.
fn all_paths(fleet: &Fleet, model: &str) -> Vec<Path> {
    let mut paths = Vec::new();
    for engine in &fleet.engines {
        if engine.model != model || engine.role == Role::Prefill {
            continue;
        }

        for link in 0..fleet.clusters[engine.cluster].links {
            if engine.setup == Setup::SglangDisaggregated {
                let kv_sources = fleet
                    .engines
                    .iter()
                    .filter(|kv_source| engine.reads_from(kv_source));
                paths.extend(kv_sources.map(|kv_source| path_to(engine, Some(kv_source.id), link)));
            } else {
                paths.push(path_to(engine, None, link));
            }
        }
    }
    paths
}

pub(crate) fn tried_paths(trace: &Trace) -> Vec<Path> {
    let is_void = |visit: &Visit| {
        let is_refused_half = |other: &Visit| {
            other.is_duplicate && other.transfer.is_some() && other.transfer == visit.transfer
        };
        visit.is_duplicate || trace.visits.iter().any(is_refused_half)
    };

    let mut paths = BTreeSet::new();
    for crossing in &trace.crossings {
        paths.insert(path_to_cluster(crossing.cluster, crossing.link));
    }
    for visit in trace.visits.iter().filter(|visit| !is_void(visit)) {
        let link = visit
            .crossing
            .map_or(0, |position| trace.crossings[position].link);
        paths.insert(path_to(&visit.engine, visit.kv_source, link));
    }

    // A crossing, a prefill and the plain body after a transfer are steps of a longer path. A fetch
    // sends its P2P source no request, so a visit there is a try of its own.
    let is_try_at_source = |path: &Path, longer: &Path| {
        let at_p2p = |visit: &&Visit| visit.engine.setup == Setup::VllmP2p;
        trace.visits.iter().filter(at_p2p).any(|reader| {
            reader.kv_source.is_some_and(|source| {
                path.contains(&Part::Engine(source))
                    && longer.contains(&Part::Pair(source, reader.engine.id))
            })
        })
    };
    let is_step = |path: &Path| {
        paths
            .iter()
            .any(|other| other != path && other.is_superset(path) && !is_try_at_source(path, other))
    };
    paths
        .iter()
        .filter(|path| !is_step(path))
        .cloned()
        .collect()
}

fn path_to(engine: &EngineSpec, kv_source: Option<usize>, link: usize) -> Path {
    let mut path = path_to_cluster(engine.cluster, link);
    path.insert(Part::Engine(engine.id));
    if let Some(kv_source) = kv_source {
        path.extend([Part::Engine(kv_source), Part::Pair(kv_source, engine.id)]);
    }
    path
}

fn path_to_cluster(cluster: usize, link: usize) -> Path {
    match cluster {
        HOME => Path::new(),
        _ => Path::from([Part::Cluster(cluster), Part::Link(cluster, link)]),
    }
}
