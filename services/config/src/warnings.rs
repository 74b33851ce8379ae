//! Settings that are read as they are written, but that probably keep some role from working.
//!
//! One file may serve all roles, and the role that fails may be unable to report. So every role warns.

use std::collections::BTreeMap;

use common_server::finding::{Finding, FindingKind, Level};
use indexer_store::{Backend, StoreTls};

use crate::config::Config;
use crate::role::Role;

pub(crate) fn find(config: &Config, role: Option<Role>) -> Vec<Finding> {
    let mut found = shared_peer_addresses(config);
    found.extend(plaintext_scorer(config));
    found.extend(clients_without_store_tls(config, role));
    found
}

fn shared_peer_addresses(config: &Config) -> Vec<Finding> {
    let mut found = Vec::new();
    let mut nodes_by_address = BTreeMap::new();
    for (id, address) in &config.store.peers {
        let first = nodes_by_address.entry(comparable(address)).or_insert(id);
        if *first != id {
            found.push(Finding {
                level: Level::Warning,
                kind: FindingKind::StorePeersShareAddress,
                subject: format!("setting store.peers.{id}"),
                seen: format!(
                    "{address} is also the address of node {first}, so no store forms with both"
                ),
                expected: "one address for each node".to_owned(),
                fix: "give each node its own address in store.peers".to_owned(),
            });
        }
    }
    found
}

/// Removes the differences between spellings of one `host:port`.
fn comparable(address: &str) -> String {
    let address = address.trim().to_lowercase().replace(".:", ":");
    match address.strip_prefix("localhost:") {
        Some(port) => format!("127.0.0.1:{port}"),
        None => address,
    }
}

fn plaintext_scorer(config: &Config) -> Option<Finding> {
    let mut scorers = config.epp.scorers.iter();
    let plaintext = scorers.find(|scorer| !scorer.starts_with("https://"))?;

    config.access.certificate.is_some().then(|| Finding {
        level: Level::Warning,
        kind: FindingKind::PlaintextScorer,
        subject: "setting epp.scorers".to_owned(),
        seen: format!("{plaintext} is called in plaintext, but a scorer with access.certificate accepts only TLS"),
        expected: "https:// before each scorer that has a certificate".to_owned(),
        fix: format!("write https://{plaintext}, unless that scorer has no certificate"),
    })
}

/// For a store node this is an error. A file without nodes' settings may be meant only for their clients.
fn clients_without_store_tls(config: &Config, role: Option<Role>) -> Option<Finding> {
    let store = &config.store;
    let is_for_nodes = !store.peers.is_empty()
        || store.node_id.is_some()
        || store.member_pattern.is_some()
        || (role.is_none() && store.backend == Backend::Raft);
    let lacks_tls = config.access.clients.is_some() && store.tls == StoreTls::default();

    (is_for_nodes && lacks_tls).then(|| Finding {
        level: Level::Warning,
        kind: FindingKind::ClientsWithoutStoreTls,
        subject: "setting access.clients".to_owned(),
        seen: "it is set without store.tls, so no store node starts with these settings".to_owned(),
        expected: "both, because a node knows its callers by their certificates".to_owned(),
        fix: "set store.tls, or give the nodes a file without access.clients".to_owned(),
    })
}

#[cfg(test)]
mod tests {
    use common_server::config::Sources;

    use super::*;

    /// The settings that have a warning. A semicolon separates the given ones.
    fn warned(settings: &str, role: Option<Role>) -> String {
        let pairs = settings.split("; ").filter_map(|pair| pair.split_once('='));
        let overrides = pairs.map(|(key, value)| (key.to_owned(), value.to_owned()));
        let sources = Sources::new(None, overrides.collect());
        let config = sources.load(|_: &Config, _| {}).unwrap();

        let found = find(&config, role).into_iter();
        found
            .map(|warning| warning.subject.replace("setting ", ""))
            .collect()
    }

    #[test]
    fn store_nodes_with_one_address_get_a_warning() {
        for (peers, expected) in [
            ("{1: a:1, 2: b:1, 3: a:1}", "store.peers.3"),
            ("{1: a.test:1, 2: A.test.:1}", "store.peers.2"),
            ("{1: localhost:1, 2: 127.0.0.1:1}", "store.peers.2"),
            ("{1: a:1, 2: a:2, 3: b:1}", ""),
        ] {
            assert_eq!(warned(&format!("store.peers={peers}"), None), expected);
        }
    }

    #[test]
    fn plaintext_scorer_beside_a_certificate_gets_a_warning() {
        let tls = "access={certificate: c, key: k}";
        for (access, scorers, expected) in [
            (tls, "https://a:1,b:1", "epp.scorers"),
            (tls, "http://a:1", "epp.scorers"),
            (tls, "https://a:1", ""),
            ("access={}", "a:1", ""),
        ] {
            let settings = format!("{access}; epp.scorers={scorers}");
            assert_eq!(warned(&settings, None), expected, "{settings}");
        }
    }

    #[test]
    fn clients_without_store_tls_get_a_warning_if_store_nodes_may_read_them() {
        let of_clients = "access.clients=c; store={backend: raft, addresses: [a:1]}";
        let of_nodes = format!("{of_clients}; store.peers={{1: a:1}}");
        let with_tls = format!("{of_nodes}; store.tls={{certificate: c, key: k, ca: a}}");

        assert_eq!(warned(of_clients, None), "access.clients");
        assert_eq!(warned(&of_nodes, Some(Role::Scorer)), "access.clients");
        assert_eq!(warned(of_clients, Some(Role::Scorer)), "");
        assert_eq!(warned(&with_tls, None), "");
        assert_eq!(warned("access.clients=c", None), "");
    }
}
