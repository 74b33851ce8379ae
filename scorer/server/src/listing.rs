//! Listings for operators: endpoints page by page, sizes per store and in total, and models.
//!
//! Two stores may list the same endpoint name. A position in the list therefore consists of the
//! name, the store, and the cluster in the publisher's own name.

use std::collections::BTreeMap;
use std::sync::Arc;

use proto_api::v1::{
    self, EndpointInfo, LearningInfo, ListEndpointsResponse, MediumBlocks, ModelInfo,
    ModelRendering, StatsResponse, StoreStats,
};
use proto_api::{Candidate, Failure, FailureKind, limits};
use proto_model::{LearningPhase, Publisher};
use scorer_prompt::{HubError, LibraryError, LoadError, Model, with_causes};
use scorer_replica::{KnownPublisher, ReplicaContent};
use serde::Deserialize;

use crate::candidates::{CandidateSet, block_sizes};
use crate::engines::{Engines, Rendering};
use crate::trust::EngineTrust;
use crate::view::{DirectoryReadGuards, IndexReadView};

/// Separates the parts of a page token. No name contains it.
const SEPARATOR: char = '|';

/// Also the parameters of `GET /v1/endpoints`.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct EndpointFilter {
    /// Only endpoints that serve this base model; empty: all.
    pub(crate) model: String,
    pub(crate) cluster: String,
    /// Endpoints per page; 0: the maximum.
    pub(crate) page_size: usize,
    /// Where the last page ended; empty: the first page.
    pub(crate) page_token: String,
}

/// The position just after this entry of the list.
#[derive(Debug)]
struct ListCursor {
    name: Publisher,
    store: usize,
    own_cluster: Option<String>,
}

/// `shared_media` gives the media that a publisher shares with others.
pub(crate) fn endpoints(
    engines: &Engines,
    filter: &EndpointFilter,
    shared_media: impl Fn(&Publisher) -> Vec<String>,
) -> Result<ListEndpointsResponse, Failure> {
    let after = ListCursor::of_token(&filter.page_token)?;
    let size = match filter.page_size {
        0 => limits::PAGE,
        size => size.min(limits::PAGE),
    };

    let view = IndexReadView::of(&engines.replicas);
    let directories = view.directories();
    let mut listed = listed_after(engines, &directories, filter, after.as_ref());
    let has_more = listed.len() > size;
    listed.truncate(size);

    let next_page_token = match listed.last() {
        Some((store, known)) if has_more => page_token(engines, *store, known),
        _ => String::new(),
    };
    let endpoints = listed
        .iter()
        .map(|(store, known)| {
            let trust = EngineTrust::of_listed(engines, &view, &directories, *store, known);
            endpoint_info(
                &view.contents()[*store],
                known,
                trust,
                shared_media(&known.name),
            )
        })
        .collect();
    drop(directories);

    let freshness = view.into_freshness();
    Ok(ListEndpointsResponse {
        endpoints,
        next_page_token,
        revision: freshness.revision.0,
        age_ms: freshness.age_ms,
        stores: freshness.stores,
    })
}

/// Every endpoint and all sizes, as `kvatlas.v1.Index` has them, but without shared tiers.
pub fn index_listing(engines: &Engines) -> Result<(Vec<EndpointInfo>, StatsResponse), Failure> {
    let mut all = Vec::new();
    let mut filter = EndpointFilter::default();
    loop {
        let page = endpoints(engines, &filter, |_| Vec::new())?;
        all.extend(page.endpoints);
        if page.next_page_token.is_empty() {
            return Ok((all, stats(engines)));
        }
        filter.page_token = page.next_page_token;
    }
}

/// The publishers that pass the filter, each with its store's index, in the order of the list.
fn listed_after<'a>(
    engines: &Engines,
    directories: &'a DirectoryReadGuards<'_>,
    filter: &EndpointFilter,
    after: Option<&ListCursor>,
) -> Vec<(usize, &'a KnownPublisher)> {
    let is_covered = engines.covered_by(&filter.model, directories);

    let mut listed = Vec::new();
    for (store, directory) in directories.iter().enumerate() {
        for known in directory.publishers_from(after.map(|after| &after.name)) {
            let is_wanted = (filter.model.is_empty() || is_covered(known))
                && (filter.cluster.is_empty() || known.name.endpoint.cluster() == filter.cluster)
                && after.is_none_or(|after| after.is_before(store, known));
            if is_wanted {
                listed.push((store, known));
            }
        }
    }

    // The sort is stable, so equal names stay in the order of their stores.
    listed.sort_by(|(_, a), (_, b)| a.name.cmp(&b.name));
    listed
}

/// The token of the page that begins after this publisher.
fn page_token(engines: &Engines, store: usize, known: &KnownPublisher) -> String {
    if !engines.replicas.may_share_names() {
        return known.name.to_string();
    }
    let own = known.own_cluster.as_deref().unwrap_or("");
    format!("{}{SEPARATOR}{store}{SEPARATOR}{own}", known.name)
}

impl ListCursor {
    fn of_token(token: &str) -> Result<Option<Self>, Failure> {
        if token.is_empty() {
            return Ok(None);
        }
        let position = Self::parse(token);
        position.map(Some).ok_or_else(|| {
            let text = "page_token is none that this service gave; send the last next_page_token";
            Failure::of_field(FailureKind::InvalidArgument, "page_token", text)
        })
    }

    fn parse(token: &str) -> Option<Self> {
        let mut parts = token.split(SEPARATOR);
        let name = parts.next()?.parse::<Candidate>().ok()?.exact()?;
        let store = match parts.next() {
            Some(number) => number.parse().ok()?,
            // After every entry with this name.
            None => usize::MAX,
        };
        let own_cluster = parts.next().filter(|own| !own.is_empty());
        Some(Self {
            name,
            store,
            own_cluster: own_cluster.map(str::to_owned),
        })
    }

    fn is_before(&self, store: usize, known: &KnownPublisher) -> bool {
        let here = (&self.name, self.store, self.own_cluster.as_deref());
        here < (&known.name, store, known.own_cluster.as_deref())
    }
}

fn endpoint_info(
    content: &ReplicaContent,
    known: &KnownPublisher,
    trust: EngineTrust,
    shared_tiers: Vec<String>,
) -> EndpointInfo {
    let status = known.status.as_ref();
    let cursor = status.map(|status| status.cursor);

    // The markers of a hybrid model's groups are keys, but no blocks. A model without full attention has
    // nothing else, so it lists the mean of its groups.
    let markers_only = known
        .layout(known.model())
        .filter(|layout| layout.anchor == Some(0));
    let held = known.holder.map(|holder| content.index().held_by(holder));
    let mut blocks = held.unwrap_or_default();
    if let Some(status) = status {
        for (blocks, markers) in blocks.iter_mut().zip(status.markers) {
            *blocks = blocks.saturating_sub(markers);
            if let Some(layout) = markers_only {
                *blocks += markers / layout.groups.len().max(1) as u64;
            }
        }
    }
    let [gpu, cpu, disk, remote] = blocks;

    let name = status.map_or(&*known.name, |status| &status.publisher);
    EndpointInfo {
        cluster: name.endpoint.cluster().to_owned(),
        stored_cluster: known.own_cluster.clone().unwrap_or_default(),
        address: name.endpoint.address().to_owned(),
        rank: name.rank.0,
        model: known.model().to_owned(),
        trust: trust.level.into(),
        trust_reason: trust.reason.into(),
        incarnation: cursor.map_or(0, |cursor| cursor.incarnation.0),
        next_sequence: cursor.map_or(0, |cursor| cursor.next),
        last_event_us: cursor.map_or(0, |cursor| cursor.timestamp.0),
        blocks: Some(MediumBlocks {
            gpu,
            cpu,
            disk,
            remote,
        }),
        parked: status.map_or(0, |status| status.parked),
        lost: status.map_or(0, |status| status.lost),
        unheard_ms: trust.unheard_ms,
        behind: known.is_behind(trust.unheard_ms),
        learning: learning_info(content, known),
        spaces: known.spaces.iter().map(|space| (&**space).into()).collect(),
        shared_tiers,
        has_chunks: known.has_chunks,
    }
}

fn learning_info(content: &ReplicaContent, known: &KnownPublisher) -> Option<LearningInfo> {
    let learning = known.learning?;
    let checked_percent = match learning.phase {
        LearningPhase::Checking { percent } => percent.into(),
        LearningPhase::Linking | LearningPhase::Done => 0,
    };
    Some(LearningInfo {
        phase: v1::LearningPhase::from(learning.phase).into(),
        checked_percent,
        open_questions: content.questions().count_of(known.slot) as u32,
        hashes_proven: learning.has_proven_hashes,
    })
}

pub fn stats(engines: &Engines) -> StatsResponse {
    let replicas = &engines.replicas;
    let view = IndexReadView::of(replicas);
    let models = models(engines, &view.directories());
    let resets = replicas.iter().map(|replica| replica.resets()).sum();
    let sizes: Vec<_> = view
        .contents()
        .iter()
        .map(|content| (content.directory().len() as u64, content.index().stats()))
        .collect();
    let freshness = view.into_freshness();

    // The list is empty where there is only one store.
    let stores = freshness
        .stores
        .into_iter()
        .zip(&sizes)
        .zip(replicas.iter())
        .map(|((status, (publishers, index)), replica)| StoreStats {
            standing: Some(status),
            publishers: *publishers,
            memberships: index.memberships,
            blocks: index.blocks as u64,
            bytes: index.bytes as u64,
            resets: replica.resets(),
            trouble: replica.store_failure().unwrap_or_default(),
        });

    StatsResponse {
        cluster: engines.settings.cluster.clone(),
        peers: engines.peers.stats(),
        revision: freshness.revision.0,
        age_ms: freshness.age_ms,
        state: freshness.state.into(),
        stores: stores.collect(),
        left_out: sizes.iter().map(|(_, index)| index.overflowed).sum(),
        trouble: replicas.first().store_failure().unwrap_or_default(),
        publishers: sizes.iter().map(|(publishers, _)| publishers).sum(),
        memberships: sizes.iter().map(|(_, index)| index.memberships).sum(),
        blocks: sizes.iter().map(|(_, index)| index.blocks as u64).sum(),
        bytes: sizes.iter().map(|(_, index)| index.bytes as u64).sum(),
        models,
        resets,
        version: env!("CARGO_PKG_VERSION").to_owned(),
    }
}

/// Every model that endpoints serve or the configuration names.
fn models(engines: &Engines, directories: &DirectoryReadGuards<'_>) -> Vec<ModelInfo> {
    let mut publishers: BTreeMap<&str, u64> = BTreeMap::new();
    for known in directories
        .iter()
        .flat_map(|directory| directory.publishers())
    {
        *publishers.entry(known.model()).or_default() += 1;
    }

    let served = engines.served();
    let catalog = engines.models.catalog();
    let mut names = directories.models();
    // Before a model's first event, probes can differ and its files can be unusable.
    let has_finding = |name: &&str| {
        engines.difference(name).is_some()
            || has_unusable_files(engines, name)
            || engines.agreement.failure(name).is_some()
    };
    names.extend(served.bases().map(|(name, _)| name).filter(has_finding));
    names.extend(catalog.models().map(|model| model.name.as_str()));

    // A model with events is listed only under its stored names.
    for stored in directories.models() {
        let base = served.names.base(stored);
        if !directories.know_model(base) {
            names.remove(base);
        }
    }

    let info = |name| {
        let publishers = publishers.get(name).copied().unwrap_or(0);
        model_info(engines, directories, name, publishers)
    };
    names.into_iter().map(info).collect()
}

fn model_info(
    engines: &Engines,
    directories: &DirectoryReadGuards<'_>,
    stored: &str,
    publishers: u64,
) -> ModelInfo {
    let served = engines.served();
    let base = served.find(stored).map_or(stored, |(base, ..)| base);
    let name = engines.tokenizer_name(base, stored);

    let loaded = engines.models.library().known(name);
    let catalog = engines.models.catalog();
    let configured = catalog.find(name);
    let has_source = configured.is_some_and(|(model, _)| model.source.is_some());

    let stall = engines.models.library().stall(name);
    let is_expected = has_source && stall.is_none();
    let mut tokenizer = loaded.as_ref().map_or(is_expected, Result::is_ok);
    let mut problem = match &loaded {
        Some(Ok(loaded)) => chat_problem(engines, name, &loaded.model),
        Some(Err(error)) => Some(with_causes(error)),
        None => stall.map(|stall| stall.to_string()),
    };
    let token_difference = engines.difference(name);

    let lacks_own_tokens = !tokenizer || problem.is_some();
    let needs_engines = lacks_own_tokens || token_difference.is_some();
    let engine_error = engines.agreement.failure(name).filter(|_| needs_engines);
    let tokens_from_engines =
        needs_engines && engine_error.is_none() && engines.agreement.has_answers(name);

    let is_broken = has_unusable_files(engines, name);
    if problem.is_some() && engines.settings.prompts == Some(true) {
        // The operator has left such models to the engines, so only their failure is a problem.
        tokenizer = true;
        problem.clone_from(&engine_error);
    } else if tokens_from_engines && !is_broken {
        tokenizer = true;
        problem = None;
    }

    // After a rollout at the same addresses, the old name's key spaces stay for a while.
    let is_retired = publishers == 0 && configured.is_none() && served.find(stored).is_none();
    let needs_tokenizer = tokenizer || has_source || is_broken || engines.models.needs_tokenizers();

    let commit = match &loaded {
        Some(Ok(loaded)) => loaded.commit.as_ref(),
        _ => None,
    };
    let spaces = directories.spaces(stored).into_iter();
    ModelInfo {
        name: stored.to_owned(),
        publishers,
        spaces: spaces.map(|space| (&**space).into()).collect(),
        tokenizer,
        tokenizer_unneeded: is_retired || !needs_tokenizer,
        tokenizer_error: problem.unwrap_or_default(),
        token_difference: token_difference.unwrap_or_default(),
        tokens_from_engines,
        engine_error: engine_error.unwrap_or_default(),
        commit: commit.map_or_else(String::new, |commit| commit.as_ref().to_owned()),
        renderings: renderings(engines, directories, name, stored),
    }
}

/// Whether the model's tokenizer fails to load or has stalled, as opposed to having none.
fn has_unusable_files(engines: &Engines, name: &str) -> bool {
    match engines.models.library().known(name) {
        Some(Err(LibraryError::Load(error))) => !matches!(*error, LoadError::Missing { .. }),
        Some(Err(LibraryError::Hub(error))) => matches!(*error, HubError::Transfer { .. }),
        Some(_) => false,
        None => engines.models.library().stall(name).is_some(),
    }
}

/// Why chats have no tokens for some of the model's engines.
fn chat_problem(engines: &Engines, name: &str, model: &Arc<Model>) -> Option<String> {
    let problem = |rules| match Arc::clone(model).rendered_by(rules) {
        Ok(rendering) => rendering.chat_error().map(|error| with_causes(&error)),
        Err(error) => Some(with_causes(&error)),
    };
    let renderings = engines.renderings_in_use(name).into_iter();
    renderings.map(|id| id.rules).find_map(problem)
}

fn renderings(
    engines: &Engines,
    directories: &DirectoryReadGuards<'_>,
    name: &str,
    stored: &str,
) -> Vec<ModelRendering> {
    let all = CandidateSet::new(&[]);
    let describe = |rendering: Rendering| {
        let sizes = block_sizes(directories, &all, stored, |address| {
            rendering.covers(address)
        });
        ModelRendering {
            engine: rendering.rules.to_string(),
            block_sizes: sizes.into_iter().collect(),
        }
    };

    let several = engines.renderings(name).several();
    several.into_iter().map(describe).collect()
}
