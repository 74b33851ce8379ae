//! Compares the engines of all pools with the index, and says why each missing one is missing.
//!
//! The findings, the dashboard, the metric and the log all read this one comparison.

mod cause;
mod gauge;
mod pooled;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use common_server::diagnosis::Diagnosis;
use indexer_ingest::IngestReport;
use proto_api::v1::EndpointInfo;
use router_admin::PoolListing;

use self::cause::MissingCause;
pub(crate) use self::cause::START_WITH_EVENTS;
pub(crate) use self::gauge::MissingEnginesGauge;
use self::pooled::{EndpointSet, PooledEngine, pooled_engines};
use crate::names::some_names;
use crate::onsets::Onsets;

/// An engine gets this long to open its ports, and to be found and asked by an ingestor.
const INDEXING_GRACE: Duration = Duration::from_secs(20);

/// The engines of the pools that the index does not follow.
#[derive(Debug, Default)]
pub struct Coverage {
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
    absence: Absence,
    /// The absence is shorter than [`INDEXING_GRACE`].
    is_recent: bool,
}

#[derive(Debug)]
enum Absence {
    /// An ingestor has a connection. An engine publishes nothing before it caches a block.
    Idle,
    /// Pickers estimate the engine's cache, and nothing suggests that it is meant to have events.
    Estimated(MissingCause),
    Missing(MissingCause),
}

/// An engine's cluster, if it is known, and its address.
pub(crate) type EngineKey = (Option<String>, SocketAddr);

impl Coverage {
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
        let heard = HeardEngines::of(index, reports, &engines);
        let unindexed = engines.iter().filter_map(|engine| {
            Some(UnindexedEngine {
                absence: heard.absence_of(engine)?,
                name: engine.name(),
                address: engine.address,
                model: engine.model().map(str::to_owned),
                has_picker: engine.at_picker.is_some(),
                cluster: engine.cluster.map(str::to_owned),
                is_recent: false,
            })
        });

        Self {
            unindexed: unindexed.collect(),
            has_events: !heard.models.is_empty(),
        }
    }

    /// Must be called regularly.
    pub(crate) fn note(&self, onsets: &Onsets<EngineKey>) {
        onsets.note(self.unindexed.iter().map(UnindexedEngine::key));
    }

    pub(crate) fn excuse_recent(&mut self, onsets: &Onsets<EngineKey>) {
        for engine in &mut self.unindexed {
            engine.is_recent = !onsets.has_lasted(&engine.key(), INDEXING_GRACE);
        }
    }

    /// The engines that should be in the index, and have had the time.
    pub(crate) fn missing(&self) -> impl Iterator<Item = &UnindexedEngine> {
        let engines = self.unindexed.iter();
        engines.filter(|engine| engine.fault().is_some())
    }

    pub(crate) fn findings(&self) -> impl Iterator<Item = Diagnosis> {
        self.unindexed.iter().filter_map(UnindexedEngine::finding)
    }

    /// Accounts for the engines that are neither in the index nor in a finding.
    pub(crate) fn hint(&self) -> Option<String> {
        let mut estimated = Vec::new();
        let mut idle = Vec::new();
        let mut awaited = 0;
        for engine in &self.unindexed {
            match &engine.absence {
                Absence::Estimated(MissingCause::Down(_) | MissingCause::Unsupported) => {}
                Absence::Estimated(_) => estimated.push(engine.name.as_str()),
                Absence::Idle if !engine.is_recent => idle.push(engine.name.as_str()),
                Absence::Missing(_) if engine.is_recent => awaited += 1,
                Absence::Idle | Absence::Missing(_) => {}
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
                 index the caches, {START_WITH_EVENTS}."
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
            Absence::Idle => "idle",
            _ if self.is_recent => "starting",
            Absence::Missing(MissingCause::Down(_)) => "down",
            Absence::Missing(_) | Absence::Estimated(_) => "without events",
        }
    }

    fn key(&self) -> EngineKey {
        (self.cluster.clone(), self.address)
    }

    fn fault(&self) -> Option<&MissingCause> {
        match &self.absence {
            Absence::Missing(cause) if !self.is_recent => Some(cause),
            _ => None,
        }
    }

    fn finding(&self) -> Option<Diagnosis> {
        Some(self.fault()?.finding(&self.name, self.address))
    }
}

/// What the index and the ingestors have of engines' events.
#[derive(Default)]
struct HeardEngines<'a> {
    indexed: EndpointSet<'a>,
    /// The models of `indexed`.
    models: BTreeSet<&'a str>,
    /// The index has routes to these, and no events.
    routed: EndpointSet<'a>,
    connected: EndpointSet<'a>,
    /// An ingestor has lost its connection to these. Another may have one.
    disconnected: EndpointSet<'a>,
    /// The hosts of the connections that have not said yet whose they are.
    silent_hosts: BTreeSet<IpAddr>,
    /// One of these is no engine's host. Behind a proxy or NAT, the connection may be any engine's.
    has_unknown_silent_host: bool,
}

impl<'a> HeardEngines<'a> {
    fn of(
        index: &'a [EndpointInfo],
        reports: &'a [Arc<IngestReport>],
        engines: &[PooledEngine<'_>],
    ) -> Self {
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
            if reported.connections > 0 {
                heard.connected.insert_publisher(&reported.publisher);
            } else {
                heard.disconnected.insert_publisher(&reported.publisher);
            }
        }

        let silent_hosts = reports.iter().flat_map(|report| &report.silent_hosts);
        let engine_hosts = engines.iter().map(|engine| engine.address.ip()).collect();
        heard.silent_hosts = silent_hosts.map(IpAddr::to_canonical).collect();
        heard.has_unknown_silent_host = !heard.silent_hosts.is_subset(&engine_hosts);
        heard
    }

    /// `None` if the index follows the engine.
    fn absence_of(&self, engine: &PooledEngine<'_>) -> Option<Absence> {
        let is_connected = engine.is_left_to_other || self.connected.contains(engine);
        if self.indexed.contains(engine) && (is_connected || !self.disconnected.contains(engine)) {
            return None;
        }

        let cause = MissingCause::of(engine);
        let may_be_connected = match cause {
            MissingCause::Down(_) | MissingCause::Unsupported => false,
            _ => self.has_unknown_silent_host || self.silent_hosts.contains(&engine.address.ip()),
        };

        Some(if is_connected || may_be_connected {
            Absence::Idle
        } else if self.expects_events(engine, &cause) {
            Absence::Missing(cause)
        } else {
            Absence::Estimated(cause)
        })
    }

    /// Pickers work without any events. An engine that only ingestors list is there for its events.
    fn expects_events(&self, engine: &PooledEngine<'_>, cause: &MissingCause) -> bool {
        let Some(listed) = engine.at_picker else {
            return true;
        };

        match cause {
            MissingCause::Unsupported => false,
            MissingCause::NotConnected => true,
            _ if self.models.is_empty() => false,
            _ if self.routed.contains(engine) => true,
            // Such an engine may run without a prefix cache.
            _ if matches!(listed.role.as_deref(), Some("decode" | "encode")) => false,
            // The engines of an embedding model may have no KV cache.
            _ => {
                let is_indexed = |model| self.models.contains(model);
                listed.kv_tokens.is_some() || engine.model().is_none_or(is_indexed)
            }
        }
    }
}
