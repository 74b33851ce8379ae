//! What the checks of publishers and of their trust have in common.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use common_server::escape::shell_word;
use common_server::finding::{Finding, FindingKind, Level};
use proto_api::Candidate;

use crate::names::address_of;

/// What is known of publishers besides the scorer's list.
#[derive(Debug, Default)]
pub(super) struct PublisherDiagnosticEvidence<'a> {
    /// Publishers whose lack of trust is explained by an ingestor's finding.
    pub(super) explained: BTreeSet<&'a str>,
    /// Publishers that are connected to an ingestor.
    pub(super) connected: BTreeSet<&'a str>,
    /// Publishers that were connected to an ingestor, and are to none.
    pub(super) disconnected: BTreeSet<&'a str>,
    /// Publishers that their cluster's pool does not list, and that may therefore fall silent.
    pub(super) departed: BTreeSet<String>,
    /// Publishers whose replay socket an ingestor knows.
    pub(super) with_replay: BTreeSet<&'a str>,
    /// Publishers with messages that an ingestor could not recover.
    pub(super) with_losses: BTreeSet<&'a str>,
    /// The index is full, which makes every publisher suspect.
    pub(super) is_index_full: bool,
    /// The scorer has lost a store, so it sees none of its leases renewed.
    pub(super) is_scorer_stale: bool,
    /// Among several stores, those that the scorer follows nevertheless.
    pub(super) live_stores: BTreeSet<&'a str>,
    /// The engines of the pool, and whether their kind can publish events.
    pub(super) engines: BTreeMap<SocketAddr, bool>,
    /// The hosts from which a connection has published nothing yet.
    pub(super) silent_hosts: BTreeSet<IpAddr>,
    /// The addresses of other clusters' gateways. They get requests, and have no events.
    pub(super) peers: BTreeSet<String>,
    /// The addresses of the engines whose lack of events has a finding with its cause.
    pub(super) missing: BTreeSet<String>,
}

impl PublisherDiagnosticEvidence<'_> {
    /// Whether the scorer has lost the store of this cluster.
    pub(super) fn is_stale(&self, cluster: &str) -> bool {
        self.is_scorer_stale && !self.live_stores.contains(cluster)
    }

    pub(super) fn has_stopped_as_planned(&self, publisher: &str) -> bool {
        self.departed.contains(publisher) && !self.connected.contains(publisher)
    }

    /// Whether a silent connection comes from the host of this publisher or address. An engine
    /// that has just started publishes nothing before its first request.
    pub(super) fn may_be_idle(&self, name: &str) -> bool {
        let host = Candidate::host_of(address_of(name)).parse();
        host.is_ok_and(|host| self.silent_hosts.contains(&host))
    }

    /// Whether there is a harmless reason why the engine at this address has published nothing.
    pub(super) fn explains_silence(&self, address: &str) -> bool {
        let can_publish = address
            .parse()
            .ok()
            .and_then(|engine| self.engines.get(&engine));
        can_publish == Some(&false)
            || self.peers.contains(address)
            || self.may_be_idle(address)
            || self
                .connected
                .iter()
                .any(|name| address_of(name) == address)
    }
}

/// A scorer takes no removals, and the command asks one by default.
pub(super) fn forget_command(endpoint: &str) -> String {
    let endpoint = shell_word(endpoint);
    format!(
        "`kvatlas forget {endpoint} --http URL` with the URL of an ingestor (port 7501) or a standalone"
    )
}

/// It names no engine, so that the findings of a fleet are merged.
pub(super) fn forget_if_gone() -> String {
    let forget = forget_command("CLUSTER/ADDRESS");
    format!("the engine is gone, run {forget}, or wait for ingest.forget_after")
}

pub(super) fn warning(
    kind: FindingKind,
    subject: &str,
    seen: &str,
    expected: &str,
    fix: &str,
) -> Finding {
    Finding {
        level: Level::Warning,
        kind,
        subject: subject.to_owned(),
        seen: seen.to_owned(),
        expected: expected.to_owned(),
        fix: fix.to_owned(),
    }
}
