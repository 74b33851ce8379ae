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

use proto_model::{Endpoint, Publisher, Trust};

use super::Warnings;
use super::answer::Row;
use super::view::{Directories, NameCount};
use crate::replica::Directory;

/// Leaves one row per name.
pub(crate) fn deduplicate(
    directories: &Directories<'_>,
    rows: &mut Vec<Row>,
    warnings: &mut Warnings,
) {
    let mut shared: BTreeMap<Arc<Publisher>, NameCount> = BTreeMap::new();
    for row in &*rows {
        if shared.contains_key(&row.publisher) {
            continue;
        }
        let listed = directories.count_named(&row.publisher);
        if listed.all > 1 {
            shared.insert(Arc::clone(&row.publisher), listed);
        }
    }
    if shared.is_empty() {
        return;
    }
    let mut doubtful = shared.iter().filter(|(_, listed)| listed.by_events > 1);
    let first = doubtful.next().map(|(name, _)| name.to_string());
    let more = doubtful.count();
    let (mut of_shared, mut others): (Vec<_>, Vec<_>) = std::mem::take(rows)
        .into_iter()
        .partition(|row| shared.contains_key(&row.publisher));
    of_shared.sort_by(|a, b| a.publisher.cmp(&b.publisher));
    for same in of_shared.chunk_by(|a, b| a.publisher == b.publisher) {
        let listed = shared.get(&same[0].publisher).copied().unwrap_or_default();
        others.extend(match listed.by_events {
            0 | 1 => best(same),
            by_events => worst(same, by_events),
        });
    }
    *rows = others;
    if let Some(first) = first {
        warnings.push(format!(
            "{first} and {more} other names are listed by several stores, or by several clusters \
             of one; the least of what each of them holds is told. Give every store a cluster of \
             its own",
        ));
    }
}

fn by_score(a: &&Row, b: &&Row) -> Ordering {
    let key = |row: &Row| (row.score, row.reusable_tokens(), row.held.matched);
    key(a).partial_cmp(&key(b)).unwrap_or(Ordering::Equal)
}

/// The best of one engine's rows, with the cursor of its events if it has one.
fn best(same: &[Row]) -> Option<Row> {
    let mut row = same.iter().max_by(by_score)?.clone();
    row.cursor = same.iter().find_map(|row| row.cursor);
    Some(row)
}

/// The worst of the rows of a name that `listed` publishers share. A publisher without a row holds
/// nothing.
fn worst(same: &[Row], listed: usize) -> Option<Row> {
    let mut row = same.iter().min_by(by_score)?.clone();
    if same.len() < listed {
        row.clear_match();
    }
    row.cap_trust(Trust::Suspect);
    Some(row)
}

/// Addresses that occur in several clusters. Replies that name endpoints by address add the cluster
/// to these, so that two engines do not appear as one.
#[derive(Debug, Default)]
pub(crate) struct SharedAddresses(BTreeSet<String>);

impl SharedAddresses {
    pub(crate) fn among<'a>(
        directories: &Directories<'_>,
        endpoints: impl Iterator<Item = &'a Endpoint>,
    ) -> Self {
        if in_one_cluster(directories) {
            return Self::default();
        }
        let elsewhere = |endpoint: &&Endpoint| {
            let near = directories
                .iter()
                .flat_map(|directory| directory.at_address(endpoint.address()));
            let mut names = near.map(|known| &known.name.endpoint);
            names.any(|name| {
                name.address() == endpoint.address() && name.cluster() != endpoint.cluster()
            })
        };
        let shared = endpoints.filter(elsewhere);
        Self(
            shared
                .map(|endpoint| endpoint.address().to_owned())
                .collect(),
        )
    }

    /// The endpoint's address, or its full name if the address is shared.
    pub(crate) fn name<'a>(&self, endpoint: &'a Endpoint) -> Cow<'a, str> {
        match self.0.contains(endpoint.address()) {
            true => Cow::Owned(endpoint.to_string()),
            false => Cow::Borrowed(endpoint.address()),
        }
    }
}

/// Whether all known endpoints are in one cluster, which is the usual case.
fn in_one_cluster(directories: &Directories<'_>) -> bool {
    let filled = directories.iter().filter(|directory| !directory.is_empty());
    let mut clusters = filled.map(Directory::only_cluster);
    match clusters.next() {
        Some(first) => first.is_some() && clusters.all(|cluster| cluster == first),
        None => true,
    }
}
