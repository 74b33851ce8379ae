//! Adds the pickers' pools up to one list, with one entry for each endpoint of each pool.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::net::SocketAddr;
use std::time::Duration;

use common_server::finding::some_names;
use pool_monitor::{EndpointListing, PoolListing};

use super::processes::{ProcessState, Processes};
use super::rate_limiter::{STATUS_INTERVAL, pools_pause_max};
use super::status::{EndpointLoad, PickerPool};
use crate::names::FIXED_POOL;
use crate::onsets::Onsets;

/// Pickers notice a change at different moments, and publish it up to a second later. A disagreement that
/// is shorter than this is not reported. The pause between the lists of a large pool is added.
const DISAGREEMENT_MIN: Duration = STATUS_INTERVAL.saturating_mul(3);

/// The state of an endpoint at a picker that does not have it.
const NOT_LISTED: &str = "not listed";

/// One pool at one picker.
struct PoolAtPicker<'a> {
    picker: &'a str,
    /// A picker that starts or stops has no say in disagreements.
    is_ready: bool,
    cluster: Option<&'a str>,
    pool: &'a PickerPool,
    loads: &'a [EndpointLoad],
}

/// What one picker says of one endpoint.
struct PickerEndpointReport<'a> {
    /// An index of the [`PoolAtPicker`].
    source: usize,
    endpoint: &'a EndpointListing,
    load: EndpointLoad,
}

/// `None` without any picker.
pub(crate) fn merge_pools(processes: &Processes) -> Option<PoolListing> {
    let sources = pools_at_pickers(processes);
    if sources.is_empty() {
        return None;
    }

    let mut merger = PoolMerger {
        sources: &sources,
        picker_counts: picker_counts(&sources),
        shares_pool: HashMap::new(),
    };
    let by_endpoint = opinions_by_endpoint(&sources).into_iter();
    let endpoints = by_endpoint.filter_map(|opinions| merger.merge(&opinions));

    let mut problems = Vec::new();
    for pools in processes
        .present()
        .flat_map(|process| &process.status.pools)
    {
        for problem in &pools.problems {
            if !problems.contains(problem) {
                problems.push(problem.clone());
            }
        }
    }

    Some(PoolListing {
        endpoints: endpoints.collect(),
        problems,
    })
}

fn pools_at_pickers(processes: &Processes) -> Vec<PoolAtPicker<'_>> {
    let mut sources = Vec::new();

    for process in processes.present() {
        let Some(pools) = &process.status.pools else {
            continue;
        };
        let mut loads = process
            .status
            .loads
            .as_deref()
            .map_or(&[][..], Vec::as_slice);

        for pool in &pools.pools {
            let (own_loads, rest) = loads.split_at(pool.endpoints.len().min(loads.len()));
            loads = rest;
            sources.push(PoolAtPicker {
                picker: &process.identity().name,
                is_ready: process.state == ProcessState::Ready,
                cluster: pools.cluster.as_deref(),
                pool,
                loads: own_loads,
            });
        }
    }

    sources.sort_by_key(|source| (source.cluster, &source.pool.name));
    sources
}

/// For each of the sorted `sources`, the number of pickers that have its pool.
fn picker_counts(sources: &[PoolAtPicker<'_>]) -> Vec<usize> {
    let pools = sources
        .chunk_by(|one, other| one.cluster == other.cluster && one.pool.name == other.pool.name);
    pools
        .flat_map(|pickers| std::iter::repeat_n(pickers.len(), pickers.len()))
        .collect()
}

/// In the order in which the endpoints are first listed.
fn opinions_by_endpoint<'a>(sources: &[PoolAtPicker<'a>]) -> Vec<Vec<PickerEndpointReport<'a>>> {
    let mut by_endpoint: Vec<Vec<PickerEndpointReport<'_>>> = Vec::new();
    let mut positions = HashMap::new();

    for (index, source) in sources.iter().enumerate() {
        for (position, endpoint) in source.pool.endpoints.iter().enumerate() {
            let key = (source.cluster, &source.pool.name, identity(endpoint));
            let merged_position = *positions.entry(key).or_insert_with(|| {
                by_endpoint.push(Vec::new());
                by_endpoint.len() - 1
            });

            by_endpoint[merged_position].push(PickerEndpointReport {
                source: index,
                endpoint,
                load: source.loads.get(position).copied().unwrap_or_default(),
            });
        }
    }
    by_endpoint
}

/// Engines behind one proxy share an address, and differ in their URLs. A peer is known by its URL alone,
/// because each picker may resolve it to another address.
fn identity(endpoint: &EndpointListing) -> (Option<SocketAddr>, &str) {
    match endpoint.peer {
        Some(_) => (None, &endpoint.url),
        None => (Some(endpoint.address), &endpoint.url),
    }
}

struct PoolMerger<'a> {
    sources: &'a [PoolAtPicker<'a>],
    /// In the order of `sources`.
    picker_counts: Vec<usize>,
    /// The answers of [`Self::is_expected_at`] for lists of fixed endpoints.
    shares_pool: HashMap<(usize, usize), bool>,
}

impl PoolMerger<'_> {
    fn merge(&mut self, opinions: &[PickerEndpointReport<'_>]) -> Option<EndpointListing> {
        let shown = opinions.iter().min_by_key(|opinion| {
            let lacks_metrics = opinion.load.metrics.is_none();
            (precedence(&opinion.endpoint.state), lacks_metrics)
        })?;
        let source = &self.sources[shown.source];

        let mut merged = shown.endpoint.clone();
        shown.load.put_into(&mut merged);
        merged.pool = Some(source.pool.name.clone());
        merged.cluster = source.cluster.map(str::to_owned);
        merged.disagreement = self.disagreement(opinions);

        // Each picker counts the requests and conversations of all pickers, so these are not added up.
        for opinion in opinions {
            let (requests, conversations, live_tokens) = opinion.load.usage;
            merged.requests = merged.requests.max(requests);
            merged.conversations = merged.conversations.max(conversations);
            merged.live_tokens = merged.live_tokens.max(live_tokens);
            merged.drained &= opinion.endpoint.drained;
            merged.is_terminating &= opinion.endpoint.is_terminating;
            merged.is_bypassed |= opinion.endpoint.is_bypassed;
            merged.is_p2p_source |= opinion.endpoint.is_p2p_source;
        }
        Some(merged)
    }

    /// Each state with the pickers that see it, if there is more than one.
    fn disagreement(&mut self, opinions: &[PickerEndpointReport<'_>]) -> Option<String> {
        let sources = self.sources;
        let first = opinions
            .iter()
            .find(|opinion| sources[opinion.source].is_ready)?;

        // Nearly always, every picker of the pool lists the endpoint, and in the same state.
        let by_picker = opinions.chunk_by(|one, other| one.source == other.source);
        let agrees =
            |opinion: &PickerEndpointReport<'_>| opinion.endpoint.state == first.endpoint.state;
        if by_picker.count() == self.picker_counts[first.source] && opinions.iter().all(agrees) {
            return None;
        }

        let mut pickers_by_state: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
        for (index, source) in sources.iter().enumerate() {
            if !source.is_ready {
                continue;
            }
            let state = match opinions.iter().find(|opinion| opinion.source == index) {
                Some(opinion) => opinion.endpoint.state.as_str(),
                None if self.is_expected_at(index, first) => NOT_LISTED,
                None => continue,
            };
            pickers_by_state
                .entry(state)
                .or_default()
                .push(source.picker);
        }
        if pickers_by_state.len() < 2 {
            return None;
        }

        let parts: Vec<_> = pickers_by_state
            .iter()
            .map(|(state, pickers)| format!("{state} at {}", some_names(pickers)))
            .collect();
        Some(parts.join("; "))
    }

    /// Whether the source at `index` should have an endpoint that another picker lists.
    fn is_expected_at(&mut self, index: usize, listed: &PickerEndpointReport<'_>) -> bool {
        let source = &self.sources[index];
        let other = &self.sources[listed.source];

        // Callers bring their candidates to one picker, and an engine announces itself to one process.
        let is_local = matches!(listed.endpoint.listed_by.as_str(), "caller" | "engine");
        if is_local || (source.cluster, &source.pool.name) != (other.cluster, &other.pool.name) {
            return false;
        }
        if source.pool.name != FIXED_POOL {
            return true;
        }

        // All fixed lists have one name. Two of them mean the same pool if one contains the other.
        let is_contained = || {
            let others: HashSet<_> = other.pool.endpoints.iter().map(identity).collect();
            let own = &source.pool.endpoints;
            !own.is_empty() && own.iter().all(|own| others.contains(&identity(own)))
        };
        let key = (index, listed.source);
        *self.shares_pool.entry(key).or_insert_with(is_contained)
    }
}

/// Where pickers disagree, the state with the lowest number is shown. A fault that one picker sees costs
/// requests. An engine that one picker uses is neither starting nor drained.
fn precedence(state: &str) -> u8 {
    match state {
        "up" => 1,
        "starting" => 2,
        "draining" => 3,
        "removed" => 4,
        _ => 0,
    }
}

/// Since when pickers have disagreed about each endpoint.
#[derive(Default)]
pub(crate) struct PickerDisagreements {
    onsets: Onsets<EndpointKey>,
}

/// Cluster, pool and name.
type EndpointKey = (Option<String>, Option<String>, String);

fn key(endpoint: &EndpointListing) -> EndpointKey {
    let name = endpoint.name.clone();
    (endpoint.cluster.clone(), endpoint.pool.clone(), name)
}

impl PickerDisagreements {
    pub(crate) fn note(&self, endpoints: &[EndpointListing]) {
        let disputed = endpoints
            .iter()
            .filter(|endpoint| endpoint.disagreement.is_some());
        self.onsets.note(disputed.map(key));
    }

    /// Removes the disagreements that were not noted long enough ago.
    pub(crate) fn keep_lasting(&self, endpoints: &mut [EndpointListing]) {
        let duration_min = DISAGREEMENT_MIN + pools_pause_max(endpoints.len());

        for endpoint in endpoints {
            if endpoint.disagreement.is_some()
                && !self.onsets.has_lasted(&key(endpoint), duration_min)
            {
                endpoint.disagreement = None;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use serde_json::json;

    use super::*;
    use crate::cluster::ClusterProcess;
    use crate::cluster::status::PickerPools;
    use crate::cluster::status::tests::status;

    /// `pool` is `NAME` or `CLUSTER:NAME`. An engine is its port and its state, and has 7 requests.
    fn picker(name: &str, pool: &str, engines: &[(u16, &str)]) -> ClusterProcess {
        let (cluster, pool) = match pool.split_once(':') {
            Some((cluster, pool)) => (Some(cluster.to_owned()), pool),
            None => (None, pool),
        };
        let listing = |(port, state): &(u16, &str)| {
            let listing = json!({
                "name": port.to_string(), "address": format!("127.0.0.1:{port}"), "url": "",
                "listed_by": "pool", "drained": *state == "draining", "requests": 0, "state": state,
            });
            serde_json::from_value(listing).unwrap()
        };
        let load = EndpointLoad {
            usage: (7, 0, 0),
            ..EndpointLoad::default()
        };

        let mut status = status("gateway", name, 0);
        status.loads = Some(Arc::new(vec![load; engines.len()]));
        status.pools = Some(Arc::new(PickerPools {
            takes_candidates: false,
            cluster,
            pools: vec![PickerPool {
                name: pool.to_owned(),
                endpoints: engines.iter().map(listing).collect(),
            }],
            problems: Vec::new(),
        }));
        ClusterProcess::present(status)
    }

    fn merged(pickers: Vec<ClusterProcess>) -> Vec<EndpointListing> {
        merge_pools(&Processes::new(pickers)).unwrap().endpoints
    }

    fn disagreements(pickers: Vec<ClusterProcess>) -> Vec<String> {
        let endpoints = merged(pickers).into_iter();
        endpoints
            .filter_map(|endpoint| endpoint.disagreement)
            .collect()
    }

    #[test]
    fn merged_pool_shows_one_pickers_bad_state_and_does_not_sum_requests() {
        let endpoints = merged(vec![
            picker("a", "n/p", &[(1, "up"), (2, "draining"), (3, "up")]),
            picker("b", "n/p", &[(1, "stalled"), (2, "up"), (3, "up")]),
        ]);

        let states: Vec<_> = endpoints.iter().map(|endpoint| &endpoint.state).collect();
        assert_eq!(states, ["stalled", "up", "up"]);
        assert_eq!(
            endpoints[0].disagreement.as_deref(),
            Some("stalled at b; up at a")
        );
        assert!(!endpoints[1].drained);
        assert_eq!(endpoints[2].disagreement, None);
        assert_eq!(endpoints[2].requests, 7);
    }

    #[test]
    fn pools_and_clusters_that_share_an_address_stay_apart() {
        for other_pool in ["n/q", "west:n/p"] {
            let endpoints = merged(vec![
                picker("a", "n/p", &[(1, "up"), (2, "up")]),
                picker("b", other_pool, &[(1, "draining")]),
            ]);

            assert_eq!(endpoints.len(), 3);
            assert!(endpoints[2].drained && !endpoints[0].drained);
            assert!(
                endpoints
                    .iter()
                    .all(|endpoint| endpoint.disagreement.is_none())
            );
        }
    }

    #[test]
    fn engines_with_several_urls_at_one_address_stay_apart() {
        let behind_proxy = |name| {
            let mut process = picker(name, "n/p", &[(1, "up"), (1, "silent")]);
            let pools = Arc::get_mut(process.status.pools.as_mut().unwrap()).unwrap();
            pools.pools[0].endpoints[1].url = "http://127.0.0.1:1/other".to_owned();
            process
        };
        let processes = Processes::new(vec![behind_proxy("a"), behind_proxy("b")]);
        let listing = merge_pools(&processes).unwrap();

        let endpoints = listing.distinct_endpoints();
        let states: Vec<_> = endpoints.map(|endpoint| &endpoint.state).collect();
        assert_eq!(states, ["up", "silent"]);
    }

    #[test]
    fn unlisted_engine_is_a_disagreement_only_among_ready_pickers_of_its_pool() {
        let beside =
            |pool, other| disagreements(vec![picker("a", pool, &[(1, "up"), (2, "up")]), other]);
        let missed = ["not listed at b; up at a"];

        assert_eq!(beside("n/p", picker("b", "n/p", &[(1, "up")])), missed);
        assert_eq!(
            beside(FIXED_POOL, picker("b", FIXED_POOL, &[(1, "up")])),
            missed
        );
        assert!(beside(FIXED_POOL, picker("b", FIXED_POOL, &[(3, "up")])).is_empty());

        let mut starting = picker("b", "n/p", &[]);
        starting.state = ProcessState::Starting;
        assert!(beside("n/p", starting).is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn picker_disagreement_is_reported_only_if_it_persists() {
        let noted = PickerDisagreements::default();
        let is_reported = |state| {
            let mut endpoints = merged(vec![
                picker("a", "n/p", &[(1, "up")]),
                picker("b", "n/p", &[(1, state)]),
            ]);
            noted.note(&endpoints);
            noted.keep_lasting(&mut endpoints);
            endpoints[0].disagreement.is_some()
        };

        assert!(!is_reported("silent"));
        tokio::time::sleep(DISAGREEMENT_MIN).await;
        assert!(is_reported("silent"));
        assert!(!is_reported("up"));
        assert!(!is_reported("silent"));
    }
}
