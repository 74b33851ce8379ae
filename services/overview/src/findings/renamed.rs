//! Engines that the store also lists under an earlier value of the setting `cluster`.

use std::collections::{BTreeMap, BTreeSet};

use common_server::finding::{Finding, FindingKind, some_names};
use proto_api::v1::{EndpointInfo, TrustReason};

use super::publisher_context::{forget_command, warning};

/// Returns a finding for each earlier name. Removes the endpoints whose problems these findings explain.
pub(super) fn extract(endpoints: &mut Vec<&EndpointInfo>) -> Vec<Finding> {
    let mut heard_addresses = BTreeSet::new();
    let mut heard_clusters = BTreeSet::new();
    for endpoint in endpoints
        .iter()
        .copied()
        .filter(|endpoint| is_in_contact(endpoint))
    {
        heard_addresses.insert(address_in_store(endpoint));
        heard_clusters.insert(cluster_in_store(endpoint));
    }

    // Private addresses repeat among the clusters of one store, so a cluster that is still heard is another one.
    let is_old = |endpoint: &EndpointInfo| {
        heard_addresses.contains(&address_in_store(endpoint))
            && !heard_clusters.contains(&cluster_in_store(endpoint))
    };
    let mut listed_twice = BTreeSet::new();
    let mut by_old_name: BTreeMap<_, BTreeSet<&str>> = BTreeMap::new();
    for old in endpoints.extract_if(.., |endpoint| is_old(endpoint)) {
        listed_twice.insert(address_in_store(old));
        by_old_name
            .entry(cluster_in_store(old))
            .or_default()
            .insert(&old.address);
    }

    endpoints.retain(|endpoint| {
        endpoint.trust_reason() != TrustReason::SharedName
            || !listed_twice.contains(&address_in_store(endpoint))
    });
    by_old_name
        .into_iter()
        .map(|((_, old_name), addresses)| finding(old_name, &Vec::from_iter(addresses)))
        .collect()
}

fn is_in_contact(endpoint: &EndpointInfo) -> bool {
    endpoint.unheard_ms == 0 || endpoint.behind
}

/// The store's label, if it has one, and the cluster that an ingestor gave the endpoint.
fn cluster_in_store(endpoint: &EndpointInfo) -> (Option<&str>, &str) {
    match endpoint.stored_cluster.as_str() {
        "" => (None, &endpoint.cluster),
        stored => (Some(&endpoint.cluster), stored),
    }
}

fn address_in_store(endpoint: &EndpointInfo) -> (Option<&str>, &str) {
    let (label, _) = cluster_in_store(endpoint);
    (label, &endpoint.address)
}

/// `addresses` is not empty.
fn finding(old_name: &str, addresses: &[&str]) -> Finding {
    let seen = format!(
        "no engine is heard under this name, and these are listed under another one too: {}",
        some_names(addresses)
    );
    let fix = format!(
        "if the setting `cluster` was changed, remove each old entry, as in {}. Or wait for \
         ingest.forget_after. If this is another cluster, check its ingestors",
        forget_command(&format!("{old_name}/{}", addresses[0]))
    );
    warning(
        FindingKind::ClusterRenamed,
        &format!("cluster {old_name}"),
        &seen,
        "one entry for each engine",
        &fix,
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(label: Option<&str>, cluster: &str, host: u8, unheard_ms: u64) -> EndpointInfo {
        EndpointInfo {
            cluster: label.unwrap_or(cluster).to_owned(),
            stored_cluster: label.map_or("", |_| cluster).to_owned(),
            address: format!("10.0.0.{host}:8000"),
            unheard_ms,
            ..EndpointInfo::default()
        }
    }

    #[test]
    fn renamed_cluster_has_one_finding_with_the_stored_name_also_under_a_label() {
        for label in [None, Some("paris")] {
            let listed = [
                entry(label, "default", 1, 20_000),
                entry(label, "default", 2, 20_000),
                entry(label, "paris", 1, 0),
                entry(label, "paris", 2, 0),
            ];
            let mut unexplained = Vec::from_iter(&listed);

            let found = extract(&mut unexplained);

            assert_eq!(found.len(), 1);
            assert!(
                found[0]
                    .fix
                    .contains("kvatlas forget default/10.0.0.1:8000")
            );
            assert_eq!(unexplained, [&listed[2], &listed[3]]);
        }
    }

    #[test]
    fn dead_engine_whose_address_repeats_in_another_cluster_or_store_is_not_called_renamed() {
        let listed = [
            entry(None, "ohio", 1, 20_000),
            entry(None, "ohio", 2, 0),
            entry(None, "paris", 1, 0),
            entry(Some("tokyo"), "default", 1, 20_000),
        ];

        assert_eq!(extract(&mut Vec::from_iter(&listed)), []);
    }
}
