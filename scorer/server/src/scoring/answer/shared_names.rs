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
use scorer_replica::Directory;

use super::row::Row;
use crate::view::{Directories, NameCount, Warnings};

/// Leaves one row per name.
pub(crate) fn deduplicate(
    directories: &Directories<'_>,
    rows: &mut Vec<Row>,
    warnings: &mut Warnings,
) {
    let shared = shared_names(directories, rows);
    if shared.is_empty() {
        return;
    }

    let mut of_shared: Vec<_> = rows
        .extract_if(.., |row| shared.contains_key(&row.publisher))
        .collect();
    of_shared.sort_by(|a, b| a.publisher.cmp(&b.publisher));
    for same in of_shared.chunk_by(|a, b| a.publisher == b.publisher) {
        rows.extend(match shared[&same[0].publisher].by_events {
            0 | 1 => best(same),
            by_events => worst(same, by_events),
        });
    }

    let mut doubtful = shared.iter().filter(|(_, count)| count.by_events > 1);
    if let Some((first, _)) = doubtful.next() {
        let names = match doubtful.count() {
            0 => format!("{first} is"),
            more => format!("{first} and {more} more are"),
        };
        warnings.push(format!(
            "{names} listed by several stores, or by several clusters of one, so the shortest match \
             counts; see kvatlas doctor",
        ));
    }
}

/// The names in `rows` that several publishers have.
fn shared_names(
    directories: &Directories<'_>,
    rows: &[Row],
) -> BTreeMap<Arc<Publisher>, NameCount> {
    let mut shared = BTreeMap::new();
    for row in rows {
        if shared.contains_key(&row.publisher) {
            continue;
        }
        let count = directories.count_named(&row.publisher);
        if count.all > 1 {
            shared.insert(Arc::clone(&row.publisher), count);
        }
    }
    shared
}

fn by_score(a: &&Row, b: &&Row) -> Ordering {
    let key = |row: &Row| (row.score, row.reusable_tokens(), row.held.matched);
    key(a).partial_cmp(&key(b)).unwrap_or(Ordering::Equal)
}

/// The best of one engine's rows, with the cursor of its events if it has one.
fn best(same: &[Row]) -> Option<Row> {
    let mut row = same.iter().max_by(by_score)?.clone();
    if let Some(by_events) = same.iter().find(|row| row.cursor.is_some()) {
        row.cursor = by_events.cursor;
        row.learning = by_events.learning;
        row.trust = by_events.trust;
    }
    Some(row)
}

/// The worst of the rows of a name that `listed` publishers share. A publisher without a row holds
/// nothing.
fn worst(same: &[Row], listed: usize) -> Option<Row> {
    let mut row = same.iter().min_by(by_score)?.clone();
    if same.len() < listed {
        row.clear_match();
    }
    row.trust.note_shared_name();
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
fn in_one_cluster(directories: &Directories<'_>) -> bool {
    let filled = directories.iter().filter(|directory| !directory.is_empty());
    let mut clusters = filled.map(Directory::only_cluster);
    match clusters.next() {
        Some(first) => first.is_some() && clusters.all(|cluster| cluster == first),
        None => true,
    }
}
