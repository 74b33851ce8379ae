//! Sends the engines' kinds, versions and models from pickers and ingestors to the scorers. A scorer in
//! a separate process needs them to tokenize prompts as the engines do.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::http::Uri;
use bytes::Bytes;
use common_engine::{
    BaseUrl, CacheSize, Descriptions, EngineDescription, EngineKind, EngineLocation,
    EngineRevision, ModelList, WeightsRevision,
};
use common_live::{KnownProcess, LiveViewHub, LiveViewMember, StatusSections};
use common_server::access::check_operator;
use ipnet::IpNet;
use parking_lot::Mutex;
use proto_api::v1::RelayEnginesResponse;
use scorer_server::{PoolMembership, Scorer};
use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio::time::{Instant, sleep};

use super::adapters;

/// The section of a process's status. It is a list of [`EngineGroup`].
const SECTION: &str = "engines";

/// Without this section, a scorer of 0.6.0 asks no engine of a pool to tokenize a picker's prompts.
const KEEPS_REGIONS: &str = "keeps_regions";

/// How often a scorer looks for changes, and the shortest pause between two lists of a picker.
const INTERVAL: Duration = Duration::from_millis(100);

/// What the lists of a pool may cost while it keeps changing. An engine takes about 30 bytes, and its
/// name.
const SENT_BYTES_PER_S: f64 = 32_768.0;

/// How long the engines of a process that has gone are still called, which bridges its restart.
/// Afterwards their addresses may belong to others.
const DEPARTED_TTL: Duration = Duration::from_secs(30);

/// Of one picker.
const ENGINES_MAX: usize = 16_384;

/// Engines that differ only in where they are.
#[derive(Serialize, Deserialize)]
struct EngineGroup {
    #[serde(flatten)]
    traits: SharedEngineProperties,
    engines: Vec<ListedEngineAddress>,
}

#[derive(PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct SharedEngineProperties {
    /// A name, because a later release may know more kinds.
    kind: String,
    version: Option<String>,
    /// Without adapters, which change often and which events name.
    models: Vec<ListedModel>,
    /// See [`ModelList::alias`].
    #[serde(skip_serializing_if = "Option::is_none")]
    alias: Option<String>,
    only_decodes: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    weights_label: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    has_hybrid_cache: Option<bool>,
    #[serde(default, skip_serializing_if = "CacheSize::is_unknown")]
    cache_size: CacheSize,
}

/// As in an engine's own list.
#[derive(PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
struct ListedModel {
    id: String,
    root: Option<String>,
}

#[derive(Serialize, Deserialize)]
struct ListedEngineAddress {
    address: SocketAddr,
    /// `None` if the pool names the engine by its address.
    #[serde(skip_serializing_if = "Option::is_none")]
    name: Option<String>,
    /// `None` for plain HTTP at the address.
    #[serde(skip_serializing_if = "Option::is_none")]
    url: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    server_name: Option<String>,
    /// `None` until the process has seen the engine restart.
    #[serde(skip_serializing_if = "Option::is_none")]
    run: Option<u64>,
}

/// The side of a process with a pool. Never returns.
pub(crate) async fn publish_engines(descriptions: Descriptions, member: Arc<LiveViewMember>) {
    let section = (KEEPS_REGIONS.to_owned(), Bytes::from_static(b"true"));
    member.set_status(StatusSections::from([section]));

    let of_adapters = adapters::publish(descriptions.clone(), Arc::clone(&member));
    tokio::join!(publish(descriptions, member), of_adapters);
    std::future::pending::<()>().await;
}

async fn publish(mut descriptions: Descriptions, member: Arc<LiveViewMember>) {
    descriptions.mark_changed();
    while descriptions.changed().await.is_ok() {
        let list = encode(&descriptions.borrow_and_update());
        let pause = Duration::from_secs_f64(list.len() as f64 / SENT_BYTES_PER_S);

        member.set_status(StatusSections::from([(SECTION.to_owned(), list)]));
        sleep(pause.max(INTERVAL)).await;
    }
}

/// A scorer's side.
pub struct EngineListReceiver {
    scorer: Arc<Scorer>,
    operators: Vec<IpNet>,
    started_at: Instant,
    lists: Mutex<ReceivedEngineLists>,
}

#[derive(Default)]
struct ReceivedEngineLists {
    /// From another scorer, while the processes may not find this one.
    copy: Option<RelayEnginesResponse>,
    /// What the scorer was last given: the trusted lists, and the others.
    engines: [Vec<Bytes>; 2],
    adapters: Vec<Bytes>,
}

impl EngineListReceiver {
    /// `operators` is `epp.operator_networks`.
    pub fn new(scorer: Arc<Scorer>, operators: Vec<IpNet>) -> Arc<Self> {
        Arc::new(Self {
            scorer,
            operators,
            started_at: Instant::now(),
            lists: Mutex::default(),
        })
    }

    /// Never returns.
    pub async fn follow(self: Arc<Self>) {
        loop {
            self.update();
            sleep(INTERVAL).await;
        }
    }

    /// Whether any process besides the scorer's own reports to it.
    pub fn has_reports(&self) -> bool {
        let processes = self.scorer.hub().processes();
        processes
            .iter()
            .filter(|process| process.departure.is_none())
            .count()
            > 1
    }

    /// Takes over the best of the other scorers' lists. Returns whether any was of use.
    ///
    /// Only a scorer that is older, or has the reports that this one lacks, is copied. Otherwise two
    /// scorers could keep passing an outdated list to each other.
    pub fn copy_best(&self, lists: impl Iterator<Item = RelayEnginesResponse>) -> bool {
        let uptime_ms = self.uptime_ms();
        let has_reports = self.has_reports();
        let best = lists
            .filter(|other| other.uptime_ms > uptime_ms || (other.has_reports && !has_reports))
            .max_by_key(|other| (other.has_reports, other.uptime_ms));
        let Some(best) = best else {
            return false;
        };

        self.scorer
            .engines()
            .describe_former(Vec::from_iter(decode(&best.former)));
        self.lists.lock().copy = Some(best);
        self.update();
        true
    }

    pub fn drop_copy(&self) {
        self.lists.lock().copy = None;
    }

    pub(crate) fn make_copy(&self) -> RelayEnginesResponse {
        let list = |membership| encode(&self.scorer.engines().descriptions(membership));
        let adapters = adapters::decode(&self.lists.lock().adapters);
        RelayEnginesResponse {
            trusted: list(PoolMembership::Trusted),
            untrusted: list(PoolMembership::Untrusted),
            former: list(PoolMembership::Former),
            adapters: adapters::encode(adapters),
            uptime_ms: self.uptime_ms(),
            has_reports: self.has_reports(),
        }
    }

    fn uptime_ms(&self) -> u64 {
        self.started_at.elapsed().as_millis() as u64
    }

    fn update(&self) {
        let engines = self.scorer.engines();
        let processes = recent_processes(self.scorer.hub());

        let (trusted, others): (Vec<_>, Vec<_>) = processes
            .iter()
            .partition(|process| is_trusted(process, &self.operators));
        let mut trusted = distinct_lists(trusted, SECTION);
        let mut others = distinct_lists(others, SECTION);
        let mut of_adapters = distinct_lists(&processes, adapters::SECTION);

        let mut known = self.lists.lock();
        if let Some(copy) = known.copy.clone() {
            trusted.push(copy.trusted);
            others.push(copy.untrusted);
            of_adapters.push(copy.adapters);
        }

        let lists = [trusted, others];
        if lists != known.engines {
            let [trusted, others] = lists
                .each_ref()
                .map(|lists| lists.iter().flat_map(|list| decode(list)).collect());
            engines.describe_remote(trusted, others);
            known.engines = lists;
        }
        if of_adapters != known.adapters {
            engines.describe_remote_adapters(adapters::decode(&of_adapters));
            known.adapters = of_adapters;
        }
    }
}

/// Without a list of clients anybody may report to a scorer. Only operators may then name the addresses
/// that get the engines' key and other callers' prompts.
fn is_trusted(process: &KnownProcess, operators: &[IpNet]) -> bool {
    process.caller.right().is_some() || check_operator(&process.caller, operators).is_ok()
}

/// The present ones first, in the same order at every scorer.
fn recent_processes(hub: &LiveViewHub) -> Vec<KnownProcess> {
    let mut processes = hub.processes();
    processes.retain(|process| {
        process
            .departure
            .is_none_or(|end| end.at.elapsed() < DEPARTED_TTL)
    });
    processes.sort_by_key(|process| process.departure.is_some());
    processes
}

fn distinct_lists<'a>(
    processes: impl IntoIterator<Item = &'a KnownProcess>,
    section: &str,
) -> Vec<Bytes> {
    let mut lists = Vec::new();
    for list in processes
        .into_iter()
        .filter_map(|process| process.status.get(section))
    {
        if !lists.contains(list) {
            lists.push(list.clone());
        }
    }
    lists
}

/// Leaves out engines that have listed no models, so that another picker's description counts.
fn encode(engines: &[Arc<EngineDescription>]) -> Bytes {
    let mut groups = BTreeMap::<_, Vec<_>>::new();
    for engine in engines {
        let Some(models) = &engine.models else {
            continue;
        };

        let alias = models.alias().map(|alias| alias.id.clone());
        let models = models.base_models().map(|model| ListedModel {
            id: model.id.clone(),
            root: model.root.clone(),
        });
        let traits = SharedEngineProperties {
            kind: engine.revision.kind.to_string(),
            version: engine.revision.version.clone(),
            models: models.collect(),
            alias,
            only_decodes: engine.only_decodes,
            weights_label: engine.revision.weights.label.clone(),
            has_hybrid_cache: engine.revision.has_hybrid_cache,
            cache_size: engine.cache_size,
        };
        groups
            .entry(traits)
            .or_default()
            .push(ListedEngineAddress::of(engine));
    }

    let groups: Vec<_> = groups
        .into_iter()
        .map(|(traits, engines)| EngineGroup { traits, engines })
        .collect();
    serde_json::to_vec(&groups).unwrap_or_default().into()
}

/// A list that cannot be read counts as empty.
fn decode(list: &[u8]) -> impl Iterator<Item = Arc<EngineDescription>> + use<> {
    let groups: Vec<EngineGroup> = serde_json::from_slice(list).unwrap_or_default();
    groups
        .into_iter()
        .flat_map(EngineGroup::into_descriptions)
        .take(ENGINES_MAX)
}

impl EngineGroup {
    fn into_descriptions(self) -> impl Iterator<Item = Arc<EngineDescription>> {
        let Self { traits, engines } = self;
        let kind = EngineKind::KNOWN
            .into_iter()
            .find(|kind| kind.traits().name == traits.kind);
        let list = json!({ "data": traits.models }).to_string();
        let models = ModelList::read(list.as_bytes()).map(|list| match &traits.alias {
            Some(alias) => Arc::new(list.with_alias(alias)),
            None => Arc::new(list),
        });
        let revision = EngineRevision {
            kind: kind.unwrap_or_default(),
            version: traits.version,
            weights: WeightsRevision::new(models.as_deref(), traits.weights_label),
            has_hybrid_cache: traits.has_hybrid_cache,
        };

        engines.into_iter().filter_map(move |mut listed| {
            let name = listed.name.take();
            Some(Arc::new(EngineDescription {
                name: name.unwrap_or_else(|| listed.address.to_string()),
                run: listed.run.unwrap_or(0),
                location: listed.into_location()?,
                revision: revision.clone(),
                models: models.clone(),
                ranks: Vec::new(),
                nodes: Vec::new(),
                cache_size: traits.cache_size,
                event_sources: None,
                only_decodes: traits.only_decodes,
            }))
        })
    }
}

impl ListedEngineAddress {
    fn of(engine: &EngineDescription) -> Self {
        let EngineLocation {
            address,
            url,
            server_name,
        } = &engine.location;
        Self {
            address: *address,
            name: (engine.name != address.to_string()).then(|| engine.name.clone()),
            url: (*url != BaseUrl::of(*address)).then(|| url.to_string()),
            server_name: server_name.clone(),
            run: (engine.run > 0).then_some(engine.run),
        }
    }

    fn into_location(self) -> Option<EngineLocation> {
        let mut location = EngineLocation::of(self.address);
        location.server_name = self.server_name;
        if let Some(url) = self.url {
            location.url = BaseUrl::of_uri(&url.parse::<Uri>().ok()?)?;
        }
        Some(location)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unidentified_process_is_not_trusted() {
        let process = KnownProcess {
            id: 1,
            host: "localhost".to_owned(),
            caller: Default::default(),
            status: StatusSections::new(),
            departure: None,
        };
        assert!(!is_trusted(&process, &[]));
    }

    #[test]
    fn engine_descriptions_round_trip_through_json() {
        let list = json!([
            {"kind": "sglang", "version": "1.0.1", "models": [{"id": "q", "root": "/q"}], "alias": "/new",
                "only_decodes": true, "weights_label": "b", "has_hybrid_cache": true,
                "cache_size": {"gpu_tokens": 64, "gpu_blocks": 4, "cpu_tokens": 0},
                "engines": [{"address": "10.0.0.1:443", "url": "https://engine.example/one",
                    "server_name": "engines.example", "run": 2}]},
            {"kind": "vllm", "version": null, "models": [{"id": "q", "root": null}], "only_decodes": false,
                "engines": [{"address": "10.0.0.2:80", "name": "ns/pod"}, {"address": "[fd00::3]:80"}]},
        ]);
        let engines: Vec<_> = decode(list.to_string().as_bytes()).collect();

        let kinds: Vec<_> = engines.iter().map(|engine| engine.revision.kind).collect();
        assert_eq!(
            kinds,
            [EngineKind::Sglang, EngineKind::Vllm, EngineKind::Vllm]
        );
        assert_eq!(encode(&engines), list.to_string());
        assert_eq!(decode(b"{}").count(), 0);
    }
}
