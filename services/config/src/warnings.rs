//! Mistakes that one process starts with, and that break a deployment of several.
//!
//! One file may serve all roles, and the role that fails may be unable to report. So every role warns.

use std::collections::BTreeMap;

use common_server::config::ValidationErrors;
use indexer_store::{Backend, StoreTls};

use crate::config::Config;
use crate::role::Role;

pub(crate) const STORE_TLS_TOO: &str =
    "store.tls too: a node knows its callers by their certificates";

pub(crate) fn check(config: &Config, role: Option<Role>, errors: &mut ValidationErrors) {
    check_peer_addresses(config, errors);
    check_scorer_tls(config, errors);
    check_store_tls(config, role, errors);
}

fn check_peer_addresses(config: &Config, errors: &mut ValidationErrors) {
    let mut nodes_by_address = BTreeMap::new();
    for (id, address) in &config.store.peers {
        let first = nodes_by_address.entry(comparable(address)).or_insert(id);
        if *first != id {
            errors.warn(
                &format!("store.peers.{id}"),
                format!("{address}, which is also the address of node {first}"),
                "an address of its own for each node",
            );
        }
    }
}

/// Removes the differences between spellings of one `host:port`.
fn comparable(address: &str) -> String {
    let address = address.trim().to_lowercase().replace(".:", ":");
    match address.strip_prefix("localhost:") {
        Some(port) => format!("127.0.0.1:{port}"),
        None => address,
    }
}

fn check_scorer_tls(config: &Config, errors: &mut ValidationErrors) {
    let mut scorers = config.epp.scorers.iter();
    if config.access.certificate.is_some()
        && let Some(plaintext) = scorers.find(|scorer| !scorer.starts_with("https://"))
    {
        errors.warn(
            "epp.scorers",
            format!("{plaintext} without https://, and access.certificate"),
            format!("https://{plaintext}: a scorer with that certificate accepts only TLS"),
        );
    }
}

/// For a store node this is an error. A file without nodes' settings may be meant only for their clients.
fn check_store_tls(config: &Config, role: Option<Role>, errors: &mut ValidationErrors) {
    let store = &config.store;
    let is_for_nodes = !store.peers.is_empty()
        || store.node_id.is_some()
        || store.member_pattern.is_some()
        || (role.is_none() && store.backend == Backend::Raft);

    if is_for_nodes && config.access.clients.is_some() && store.tls == StoreTls::default() {
        let saw = "set without store.tls, so no store node starts with these settings";
        errors.warn("access.clients", saw, STORE_TLS_TOO);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{ConfigArgs, load};

    /// The paths that have a warning. A semicolon separates the settings.
    fn warned(settings: &str, role: Option<Role>) -> String {
        let args = ConfigArgs {
            config: None,
            overrides: settings.split("; ").map(str::to_owned).collect(),
        };
        let config = load(&args, Vec::new(), role).unwrap();
        Vec::from_iter(config.warnings.into_iter().map(|warning| warning.path)).join(" ")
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
        let file = concat!(env!("CARGO_MANIFEST_DIR"), "/Cargo.toml");
        let with_tls =
            format!("{of_nodes}; store.tls={{certificate: {file}, key: {file}, ca: {file}}}");

        assert_eq!(warned(of_clients, None), "access.clients");
        assert_eq!(warned(&of_nodes, Some(Role::Scorer)), "access.clients");
        assert_eq!(warned(of_clients, Some(Role::Scorer)), "");
        assert_eq!(warned(&with_tls, None), "");
        assert_eq!(warned("access.clients=c", None), "");
    }
}
