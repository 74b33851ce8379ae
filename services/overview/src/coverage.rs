//! Compares the engines of all pools with the index, and says why each missing one is missing.
//!
//! The findings, the dashboard, the metric and the log all read this one comparison.
//!
//! A picker can route without events. So its engines are expected only once one of them publishes events or
//! names a port for them. Decode engines, encode engines and those of a model without a KV cache are
//! expected only if the index has routes to them. Workers and engines that have left the pool never are.
//!
//! No events are expected from drained engines, llama.cpp, Ollama or TensorRT-LLM.

mod cause;
mod departures;
mod gauge;
mod outage;
mod pooled;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use common_server::finding::{Finding, Level, some_names};
use indexer_ingest::IngestReport;
use pool_monitor::PoolListing;
use proto_api::v1::{EndpointInfo, ReplicaState, StatsResponse};

use self::cause::MissingEventsCause;
pub(crate) use self::cause::START_WITH_EVENTS;
pub(crate) use self::departures::Departures;
pub(crate) use self::gauge::CoverageGauges;
pub(crate) use self::outage::OutageEvidence;
use self::pooled::{EndpointSet, PooledEngine, pooled_engines};
use crate::names::{address_of, stores_in_state};
use crate::onsets::Onsets;

/// An engine gets this long to open its ports, and to be found and asked by an ingestor.
const INDEXING_GRACE: Duration = Duration::from_secs(20);

/// The engines of the pools that the index does not follow.
#[derive(Debug, Default)]
pub struct EngineCoverage {
    pub(crate) unindexed: Vec<UnindexedEngine>,
    /// Whether the index has the KV events of any engine.
    has_events: bool,
}

#[derive(Debug)]
pub(crate) struct UnindexedEngine {
    pub(crate) name: String,
    pub(crate) address: SocketAddr,
    pub(crate) model: Option<String>,
    /// Whether a picker lists the engine.
    pub(crate) has_picker: bool,
    cluster: Option<String>,
    absence: UnindexedReason,
    /// The absence is shorter than [`INDEXING_GRACE`].
    is_recent: bool,
}

#[derive(Debug)]
enum UnindexedReason {
    /// An ingestor has a connection. An engine publishes nothing before it caches a block.
    Idle,
    /// Pickers estimate the engine's cache, and nothing suggests that it is meant to have events.
    Estimated(MissingEventsCause),
    Missing(MissingEventsCause),
}

/// An engine's cluster, if it is known, and its address.
type EngineKey = (Option<String>, SocketAddr);

/// With whether the engine is expected in the index, so that an idle one that restarts gets its grace.
pub(crate) type AbsenceKey = (EngineKey, bool);

impl EngineCoverage {
    /// Empty without `reports`, because only an ingestor can tell an idle engine from a missing one.
    pub fn of(
        index: &[EndpointInfo],
        reports: &[Arc<IngestReport>],
        pool: Option<&PoolListing>,
    ) -> Self {
        if reports.is_empty() {
            return Self::default();
        }

        let engines = pooled_engines(reports, pool);
        let heard = EnginesWithEvents::of(index, reports);
        let clusters: BTreeSet<_> = engines.iter().filter_map(|engine| engine.cluster).collect();
        let unindexed = engines.iter().filter_map(|engine| {
            Some(UnindexedEngine {
                absence: heard.absence_of(engine)?,
                name: if clusters.len() > 1 {
                    engine.qualified_name()
                } else {
                    engine.name()
                },
                address: engine.address,
                model: engine.model().map(str::to_owned),
                has_picker: engine.at_picker.is_some(),
                cluster: engine.cluster.map(str::to_owned),
                is_recent: false,
            })
        });
        let mut unindexed: Vec<_> = unindexed.collect();
        mark_idle(&mut unindexed, reports, &engines);

        Self {
            unindexed,
            has_events: !heard.models.is_empty(),
        }
    }

    /// A store that is not loaded has one finding, and nothing is known of its engines.
    pub(crate) fn excuse_unloaded_stores(&mut self, stats: &StatsResponse) {
        let clusters = stores_in_state(stats, ReplicaState::Starting);
        let is_only_store = clusters.is_empty() && stats.state() == ReplicaState::Starting;
        if is_only_store {
            self.unindexed.clear();
        }

        self.unindexed.retain(|engine| {
            !engine
                .cluster
                .as_deref()
                .is_some_and(|own| clusters.contains(own))
        });
    }

    /// Must be called regularly.
    pub(crate) fn note(&self, onsets: &Onsets<AbsenceKey>) {
        onsets.note(self.unindexed.iter().map(UnindexedEngine::absence_key));
    }

    pub(crate) fn excuse_recent(&mut self, onsets: &Onsets<AbsenceKey>) {
        for engine in &mut self.unindexed {
            engine.is_recent = !onsets.has_lasted(&engine.absence_key(), INDEXING_GRACE);
        }
    }

    /// The engines that should be in the index, and have had the time.
    pub(crate) fn missing(&self) -> impl Iterator<Item = &UnindexedEngine> {
        let engines = self.unindexed.iter();
        engines.filter(|engine| engine.fault().is_some())
    }

    pub(crate) fn findings(&self) -> impl Iterator<Item = Finding> {
        self.unindexed.iter().filter_map(UnindexedEngine::finding)
    }

    /// Accounts for the engines that are neither in the index nor in a finding.
    pub(crate) fn hint(&self) -> Option<String> {
        let mut estimated = Vec::new();
        let mut idle = Vec::new();
        let mut awaited = 0;
        for engine in &self.unindexed {
            match &engine.absence {
                UnindexedReason::Estimated(
                    MissingEventsCause::Down(_) | MissingEventsCause::Unsupported,
                ) => {}
                UnindexedReason::Estimated(_) => estimated.push(engine.name.as_str()),
                UnindexedReason::Idle if !engine.is_recent => idle.push(engine.name.as_str()),
                UnindexedReason::Missing(_) if engine.is_recent => awaited += 1,
                UnindexedReason::Idle | UnindexedReason::Missing(_) => {}
            }
        }

        let mut sentences = Vec::new();
        if !estimated.is_empty() {
            let lack = if self.has_events {
                format!("No KV events come from {}", some_names(&estimated))
            } else {
                "No engine has sent KV events".to_owned()
            };
            sentences.push(format!(
                "{lack}, so Score finds no cached tokens, and routing can only estimate them. To \
                 index the caches, {START_WITH_EVENTS}. Without events, several gateways must share a \
                 scorer (--scorer), or their conversations change engines."
            ));
        }
        if !idle.is_empty() {
            sentences.push(format!(
                "Waiting for the first KV event of {}. If an engine has served a long prompt, check \
                 that its prefix caching and its KV events are on.",
                some_names(&idle)
            ));
        }
        if awaited > 0 {
            sentences.push(format!(
                "The index still lacks {awaited} of the engines. Each gets {} s, and then a finding \
                 says why.",
                INDEXING_GRACE.as_secs()
            ));
        }
        (!sentences.is_empty()).then(|| sentences.join(" "))
    }
}

impl UnindexedEngine {
    /// For the dashboard, where no picker has a state for the engine.
    pub(crate) fn state(&self) -> &'static str {
        match self.absence {
            UnindexedReason::Idle => "idle",
            _ if self.is_recent => "starting",
            UnindexedReason::Missing(MissingEventsCause::Down(_)) => "down",
            UnindexedReason::Missing(_) | UnindexedReason::Estimated(_) => "without events",
        }
    }

    fn key(&self) -> EngineKey {
        (self.cluster.clone(), self.address)
    }

    fn absence_key(&self) -> AbsenceKey {
        (self.key(), self.is_expected())
    }

    fn is_expected(&self) -> bool {
        matches!(self.absence, UnindexedReason::Missing(_))
    }

    fn fault(&self) -> Option<&MissingEventsCause> {
        match &self.absence {
            UnindexedReason::Missing(cause) if !self.is_recent => Some(cause),
            _ => None,
        }
    }

    fn finding(&self) -> Option<Finding> {
        Some(self.fault()?.finding(&self.name, self.address))
    }
}

/// What the index and the ingestors have of engines' events.
#[derive(Default)]
struct EnginesWithEvents<'a> {
    indexed: EndpointSet<'a>,
    /// The models of `indexed`.
    models: BTreeSet<&'a str>,
    /// The index has routes to these, and no events.
    routed: EndpointSet<'a>,
    connected: EndpointSet<'a>,
    /// An ingestor has lost its connection to these. Another may have one.
    disconnected: EndpointSet<'a>,
    /// An ingestor's store has events of these, and the index has none.
    stored_elsewhere: EndpointSet<'a>,
}

impl<'a> EnginesWithEvents<'a> {
    fn of(index: &'a [EndpointInfo], reports: &'a [Arc<IngestReport>]) -> Self {
        let mut heard = Self::default();

        for endpoint in index {
            if endpoint.incarnation > 0 {
                heard.indexed.insert(&endpoint.cluster, &endpoint.address);
                heard.models.insert(&endpoint.model);
            } else {
                heard.routed.insert(&endpoint.cluster, &endpoint.address);
            }
        }

        for reported in reports.iter().flat_map(|report| &report.publishers) {
            // A scorer may give its store's endpoints another cluster.
            if reported.is_stored && !heard.indexed.has_address(address_of(&reported.publisher)) {
                heard.stored_elsewhere.insert_publisher(&reported.publisher);
            }

            if reported.connections > 0 {
                heard.connected.insert_publisher(&reported.publisher);
            } else {
                heard.disconnected.insert_publisher(&reported.publisher);
            }
        }
        heard
    }

    /// `None` if the index follows the engine.
    fn absence_of(&self, engine: &PooledEngine<'_>) -> Option<UnindexedReason> {
        let is_connected = engine.is_left_to_other || self.connected.contains(engine);
        if self.indexed.contains(engine) && (is_connected || !self.disconnected.contains(engine)) {
            return None;
        }

        let cause = MissingEventsCause::of(engine);
        Some(if is_connected && self.stored_elsewhere.contains(engine) {
            UnindexedReason::Missing(MissingEventsCause::OtherStore)
        } else if is_connected {
            UnindexedReason::Idle
        } else if self.expects_events(engine, &cause) {
            UnindexedReason::Missing(cause)
        } else {
            UnindexedReason::Estimated(cause)
        })
    }

    /// Pickers work without any events. An engine that only ingestors list is there for its events.
    fn expects_events(&self, engine: &PooledEngine<'_>, cause: &MissingEventsCause) -> bool {
        let Some(listed) = engine.at_picker else {
            return true;
        };

        match cause {
            MissingEventsCause::Unsupported => return false,
            MissingEventsCause::NotConnected | MissingEventsCause::WantsKey => return true,
            MissingEventsCause::NoModel if engine.names_event_port() => return true,
            // The engine is loading its model, and the picker's finding says so.
            MissingEventsCause::Down(outage)
                if outage.level == Level::Warning && listed.cause.is_some() =>
            {
                return false;
            }
            _ => {}
        }
        if self.models.is_empty() {
            return false;
        }

        // The engines of an embedding model may have no KV cache, and these roles no prefix cache.
        let is_indexed = |model| self.models.contains(model);
        let has_kv_cache = listed.kv_tokens.is_some() || engine.model().is_none_or(is_indexed);
        let computes_prompts = !matches!(listed.role.as_deref(), Some("decode" | "encode"));
        self.routed.contains(engine) || (has_kv_cache && computes_prompts)
    }
}

/// A connection does not say whose it is before its first event. So engines count as idle if their host
/// has such a connection for each of them. One from no engine's host may have passed a proxy or NAT.
fn mark_idle(
    unindexed: &mut [UnindexedEngine],
    reports: &[Arc<IngestReport>],
    engines: &[PooledEngine<'_>],
) {
    let engine_hosts: BTreeSet<_> = engines.iter().map(|engine| engine.address.ip()).collect();
    let mut connections: BTreeMap<Option<IpAddr>, usize> = BTreeMap::new();
    for host in reports.iter().flat_map(|report| &report.silent_hosts) {
        let origin = engine_hosts.get(&host.to_canonical()).copied();
        *connections.entry(origin).or_default() += 1;
    }

    let mut by_origin: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for engine in unindexed {
        let (UnindexedReason::Missing(cause) | UnindexedReason::Estimated(cause)) = &engine.absence
        else {
            continue;
        };
        let host = Some(engine.address.ip());
        let origin = match cause {
            MissingEventsCause::Down(_)
            | MissingEventsCause::Unsupported
            | MissingEventsCause::OtherStore => {
                continue;
            }
            MissingEventsCause::NotConnected => host,
            _ => host.filter(|_| connections.contains_key(&host)),
        };
        by_origin.entry(origin).or_default().push(engine);
    }

    for (origin, unheard) in by_origin {
        let expected = unheard.iter().filter(|engine| engine.is_expected()).count();
        if connections
            .get(&origin)
            .is_some_and(|count| *count >= expected)
        {
            for engine in unheard {
                engine.absence = UnindexedReason::Idle;
            }
        }
    }
}
