//! Names and addresses that several endpoints share.
//!
//! Private addresses repeat from cluster to cluster. Two stores, or two clusters under one label,
//! can therefore list different engines by one name. Two stores can also list the same engine, and
//! a scorer cannot tell these cases apart. So it never adds up their matches, and reports the
//! smallest one as `suspect`.
//!
//! If at most one publisher of the name has sent events, the others come from routes that were
//! recorded before the engine's own cluster was known. All are then the same engine, and the
//! largest match is reported.

use std::borrow::Cow;
use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use proto_model::{Endpoint, Publisher};
use scorer_replica::PublisherDirectory;

use super::scored_endpoint::ScoredEndpoint;
use crate::view::{DirectoryReadGuards, SameNamePublisherCount, Warnings};

/// Leaves one score per name.
pub(crate) fn deduplicate(
    directories: &DirectoryReadGuards<'_>,
    scored_endpoints: &mut Vec<ScoredEndpoint>,
    warnings: &mut Warnings,
) {
    let shared = shared_names(directories, scored_endpoints);
    if shared.is_empty() {
        return;
    }

    let mut of_shared: Vec<_> = scored_endpoints
        .extract_if(.., |scored| shared.contains_key(&scored.publisher))
        .collect();
    of_shared.sort_by(|a, b| a.publisher.cmp(&b.publisher));
    for same in of_shared.chunk_by(|a, b| a.publisher == b.publisher) {
        scored_endpoints.extend(match shared[&same[0].publisher].by_events {
            0 | 1 => best(same),
            by_events => worst(same, by_events),
        });
    }

    let mut ambiguous = shared.iter().filter(|(_, count)| count.by_events > 1);
    if let Some((first, _)) = ambiguous.next() {
        let names = match ambiguous.count() {
            0 => format!("{first} is"),
            more => format!("{first} and {more} more are"),
        };
        warnings.push(format!(
            "{names} listed by several stores, or by several clusters of one, so the shortest match \
             counts; see kvatlas doctor",
        ));
    }
}

/// The names in `scored_endpoints` that several publishers have.
fn shared_names(
    directories: &DirectoryReadGuards<'_>,
    scored_endpoints: &[ScoredEndpoint],
) -> BTreeMap<Arc<Publisher>, SameNamePublisherCount> {
    let mut shared = BTreeMap::new();
    for scored in scored_endpoints {
        if shared.contains_key(&scored.publisher) {
            continue;
        }
        let count = directories.count_named(&scored.publisher);
        if count.all > 1 {
            shared.insert(Arc::clone(&scored.publisher), count);
        }
    }
    shared
}

fn by_score(a: &&ScoredEndpoint, b: &&ScoredEndpoint) -> Ordering {
    let key =
        |scored: &ScoredEndpoint| (scored.score, scored.reusable_tokens(), scored.held.matched);
    key(a).partial_cmp(&key(b)).unwrap_or(Ordering::Equal)
}

/// The best of one engine's scores, with the cursor of its events if it has one.
fn best(same: &[ScoredEndpoint]) -> Option<ScoredEndpoint> {
    let mut scored = same.iter().max_by(by_score)?.clone();
    if let Some(by_events) = same.iter().find(|scored| scored.cursor.is_some()) {
        scored.cursor = by_events.cursor;
        scored.learning = by_events.learning;
        scored.trust = by_events.trust;
    }
    Some(scored)
}

/// The worst of the scores of a name that `listed` publishers share. A publisher without a score holds
/// nothing.
fn worst(same: &[ScoredEndpoint], listed: usize) -> Option<ScoredEndpoint> {
    let mut scored = same.iter().min_by(by_score)?.clone();
    if same.len() < listed {
        scored.clear_match();
    }
    scored.trust.note_shared_name();
    Some(scored)
}

/// Addresses that occur in several clusters. Replies that name endpoints by address add the cluster
/// to these, so that two engines do not appear as one.
#[derive(Debug, Default)]
pub(crate) struct SharedAddresses(BTreeSet<String>);

impl SharedAddresses {
    pub(crate) fn among<'a>(
        directories: &DirectoryReadGuards<'_>,
        endpoints: impl Iterator<Item = &'a Endpoint>,
    ) -> Self {
        if in_one_cluster(directories) {
            return Self::default();
        }

        let mut shared = BTreeSet::new();
        for endpoint in endpoints {
            let address = endpoint.address();
            let is_in_other_cluster = directories
                .iter()
                .flat_map(|directory| directory.at_address(address))
                .map(|known| &known.name.endpoint)
                .any(|other| other.address() == address && other.cluster() != endpoint.cluster());
            if is_in_other_cluster {
                shared.insert(address.to_owned());
            }
        }
        Self(shared)
    }

    /// The endpoint's address, or its full name if the address is shared.
    pub(crate) fn name<'a>(&self, endpoint: &'a Endpoint) -> Cow<'a, str> {
        if self.0.contains(endpoint.address()) {
            Cow::Owned(endpoint.to_string())
        } else {
            Cow::Borrowed(endpoint.address())
        }
    }
}

/// Whether all known endpoints are in one cluster, which is the usual case.
fn in_one_cluster(directories: &DirectoryReadGuards<'_>) -> bool {
    let filled = directories.iter().filter(|directory| !directory.is_empty());
    let mut clusters = filled.map(PublisherDirectory::only_cluster);
    match clusters.next() {
        Some(first) => first.is_some() && clusters.all(|cluster| cluster == first),
        None => true,
    }
}
