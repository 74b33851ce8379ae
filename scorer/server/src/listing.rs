//! Listings for operators: endpoints page by page, sizes per store and in total, and models.
//!
//! Two stores may list the same endpoint name. A position in the list therefore consists of the
//! name, the store, and the cluster in the publisher's own name.

use std::collections::BTreeMap;

use proto_api::{
    Candidate, EndpointInfo, Failure, FailureKind, ModelInfo, StatsInfo, StoreStats, limits, v1,
};
use proto_model::{Publisher, PublisherStatus, Trust};
use scorer_prompt::with_causes;
use serde::Deserialize;

use crate::replica::{Content, KnownPublisher, StoreFreshness};
use crate::scoring::{Directories, Scoring, View, serves};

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

#[derive(Debug)]
pub(crate) struct EndpointPage {
    pub(crate) endpoints: Vec<EndpointInfo>,
    pub(crate) next_page_token: String,
    pub(crate) freshness: StoreFreshness,
}

/// The position just after this entry of the list.
#[derive(Debug)]
struct ListCursor {
    name: Publisher,
    store: usize,
    own_cluster: Option<String>,
}

pub(crate) fn endpoints(
    scoring: &Scoring,
    filter: &EndpointFilter,
) -> Result<EndpointPage, Failure> {
    let after = ListCursor::of_token(&filter.page_token)?;
    let size = match filter.page_size {
        0 => limits::PAGE,
        size => size.min(limits::PAGE),
    };
    let wanted = |(store, known): &(usize, &KnownPublisher)| {
        (filter.model.is_empty() || serves(known, &filter.model))
            && (filter.cluster.is_empty() || known.name.endpoint.cluster() == filter.cluster)
            && after
                .as_ref()
                .is_none_or(|after| after.is_before(*store, known))
    };
    let view = View::of(scoring.replicas());
    let directories = view.directories();
    let listed = directories
        .iter()
        .enumerate()
        .flat_map(|(store, directory)| {
            let from = directory.publishers_from(after.as_ref().map(|after| &after.name));
            from.map(move |known| (store, known))
        });
    let mut listed: Vec<_> = listed.filter(wanted).collect();
    // The sort is stable, so equal names stay in the order of their stores.
    listed.sort_by(|(_, a), (_, b)| a.name.cmp(&b.name));
    let has_more = listed.len() > size;
    listed.truncate(size);
    let next_page_token = match listed.last().filter(|_| has_more) {
        Some((store, known)) if scoring.replicas().may_share_names() => token(*store, known),
        Some((_, known)) => known.name.to_string(),
        None => String::new(),
    };
    let contents = view.contents();
    let endpoints = listed
        .iter()
        .map(|(store, known)| info(&contents[*store], known));
    let endpoints = endpoints.collect();
    drop(directories);
    Ok(EndpointPage {
        endpoints,
        next_page_token,
        freshness: view.into_freshness(),
    })
}

/// Every endpoint and all sizes, as `kvatlas.v1.Index` has them.
pub fn index_listing(
    scoring: &Scoring,
) -> Result<(Vec<v1::EndpointInfo>, v1::StatsResponse), Failure> {
    let (mut all, mut filter) = (Vec::new(), EndpointFilter::default());
    loop {
        let page = endpoints(scoring, &filter)?;
        all.extend(page.endpoints.iter().map(v1::EndpointInfo::from));
        if page.next_page_token.is_empty() {
            return Ok((all, v1::StatsResponse::from(&stats(scoring))));
        }
        filter.page_token = page.next_page_token;
    }
}

fn token(store: usize, known: &KnownPublisher) -> String {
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

fn info(content: &Content, known: &KnownPublisher) -> EndpointInfo {
    let mut status = known
        .status
        .clone()
        .unwrap_or_else(|| unreported(&known.name));
    if content.has_overflowed() {
        status.cursor.trust = status.cursor.trust.min(Trust::Suspect);
    }
    let held = known.holder.map(|holder| content.index().held_by(holder));
    let mut blocks = held.unwrap_or_default();
    for (blocks, markers) in blocks.iter_mut().zip(status.markers) {
        *blocks = blocks.saturating_sub(markers);
    }
    EndpointInfo {
        status,
        blocks,
        spaces: known.spaces.iter().map(|space| (**space).clone()).collect(),
    }
}

/// A placeholder for a publisher whose status the store has not sent yet.
fn unreported(name: &Publisher) -> PublisherStatus {
    PublisherStatus {
        publisher: name.clone(),
        model: String::new(),
        cursor: proto_model::Cursor {
            incarnation: proto_model::Incarnation(0),
            next: 0,
            timestamp: proto_model::Timestamp(0),
            trust: Trust::Estimated,
        },
        parked: 0,
        lost: 0,
        markers: Default::default(),
    }
}

pub(crate) fn stats(scoring: &Scoring) -> StatsInfo {
    let replicas = scoring.replicas();
    let view = View::of(replicas);
    let models = models(scoring, &view.directories());
    let resets = replicas.iter().map(|replica| replica.resets()).sum();
    let sizes: Vec<_> = view
        .contents()
        .iter()
        .map(|content| (content.directory().len() as u64, content.index().stats()))
        .collect();
    let freshness = view.into_freshness();
    // Empty where there is only one store.
    let stores = freshness
        .stores
        .into_iter()
        .zip(&sizes)
        .zip(replicas.iter());
    let stores = stores.map(|((standing, (publishers, index)), replica)| StoreStats {
        standing,
        publishers: *publishers,
        memberships: index.memberships,
        blocks: index.blocks as u64,
        bytes: index.bytes as u64,
        resets: replica.resets(),
        trouble: replica.last_error(),
    });
    StatsInfo {
        revision: freshness.revision,
        age_ms: freshness.age_ms,
        state: freshness.state,
        stores: stores.collect(),
        left_out: sizes.iter().map(|(_, index)| index.overflowed).sum(),
        trouble: replicas.first().last_error(),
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
fn models(scoring: &Scoring, directories: &Directories<'_>) -> Vec<ModelInfo> {
    let mut publishers: BTreeMap<&str, u64> = BTreeMap::new();
    for known in directories
        .iter()
        .flat_map(|directory| directory.publishers())
    {
        *publishers.entry(known.model()).or_default() += 1;
    }
    let served = scoring.engines().served();
    let mut names = directories.models();
    // Probes can differ before a model's first event.
    let listed = served.bases().map(|(name, _)| name);
    names.extend(listed.filter(|name| scoring.engines().difference(name).is_some()));
    names.extend(scoring.catalog().models().map(|model| model.name.as_str()));
    let info = |name: &str| {
        let known = scoring.library().known(name);
        let configured = scoring.catalog().find(name);
        let configured = configured.is_some_and(|(model, _)| model.source.is_some());
        let engines = scoring.engines();
        let problem = known.as_ref().and_then(|known| match known {
            Ok(loaded) => Some(with_causes(&loaded.model.chat_error()?)),
            Err(error) => Some(with_causes(error)),
        });
        let is_left_to_engines = problem.is_some() && engines.asks_about_prompts();
        ModelInfo {
            name: name.to_owned(),
            publishers: publishers.get(name).copied().unwrap_or(0),
            spaces: directories
                .spaces(name)
                .into_iter()
                .map(|space| (**space).clone())
                .collect(),
            tokenizer: is_left_to_engines || known.as_ref().map_or(configured, Result::is_ok),
            tokenizer_error: if is_left_to_engines {
                engines.failure()
            } else {
                problem
            },
            token_difference: engines.difference(name),
            commit: known.and_then(|known| Some(known.ok()?.commit?.as_ref().to_owned())),
        }
    };
    names.into_iter().map(info).collect()
}
