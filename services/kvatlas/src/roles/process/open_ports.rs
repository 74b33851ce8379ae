//! Says which ports strangers can use, so that nobody takes an open port for a closed one.

use common_server::access::is_loopback;
use common_server::finding::{Finding, FindingKind, FindingReporter, Level};
use indexer_ingest::BindSettings;
use indexer_store::StoreTls;
use services_config::{Config, Role};

/// Logs the ports that are open. A finding about open ports lasts until the result is dropped.
pub(super) fn report(config: &Config, role: Role) -> FindingReporter {
    if config.access.is_private() {
        tracing::info!(
            "private: other machines get only the client port, sgl-router's port, probes, metrics, \
             and sockets for events that --bind names"
        );
        if role.ingests() {
            for bind in open_sockets(config) {
                tracing::warn!(
                    address = bind.address,
                    "private, but any machine can send events to this socket, because --bind or \
                     ingest.bind in the configuration file names it; remove it there to close it"
                );
            }
        }
    }

    let finding = finding(config, role);
    if finding.is_none()
        && let Some(warning) = warning(config, role)
    {
        tracing::warn!("{warning}");
    }

    let findings = FindingReporter::default();
    findings.set(Vec::from_iter(finding));
    findings
}

fn open_sockets(config: &Config) -> impl Iterator<Item = &BindSettings> {
    config.ingest.bind.iter().filter(|bind| {
        let (host, _) = bind.address.rsplit_once(':').unwrap_or_default();
        !is_loopback(host.trim_start_matches("tcp://").trim_matches(['[', ']']))
    })
}

/// Ports are open by default because released configurations rely on it. That is no finding, since
/// a firewall may protect them.
fn warning(config: &Config, role: Role) -> Option<String> {
    let has_clients = config.access.clients.is_some();
    // The chart lists clients, and its NetworkPolicy protects the socket for events.
    let is_like_chart = has_clients && config.epp.is_in_kubernetes();
    let open = open_ports(config, role);
    if config.access.private.is_some() || is_like_chart || open.is_empty() {
        return None;
    }

    let remedy = if has_clients {
        "add --bind tcp://127.0.0.1:5557 unless engines publish there"
    } else if runs_all_parts(config, role) {
        "add --private, or set access.clients"
    } else if role == Role::Store {
        "set store.tls and access.clients"
    } else {
        "set access.clients"
    };
    Some(format!(
        "other machines can use {} without authentication: {remedy}; set access.private to false \
         if that is intended",
        open.join(", ")
    ))
}

/// A process with keys, or whose `--listen` is on loopback, looks closed.
fn finding(config: &Config, role: Role) -> Option<Finding> {
    let listen = match role {
        Role::Gateway => &config.gateway.http,
        Role::Store => &config.store.listen,
        _ => return None,
    };
    if config.access.private.is_some() {
        return None;
    }

    let why_it_looks_closed = if role == Role::Gateway && config.gateway.keys.is_some() {
        "clients need API keys"
    } else if is_loopback(listen.host()) {
        "--listen is on loopback"
    } else {
        return None;
    };

    let open = open_ports(config, role);
    if open.is_empty() {
        return None;
    }

    Some(Finding {
        level: Level::Warning,
        kind: FindingKind::OpenPorts,
        subject: "open ports".to_owned(),
        seen: format!(
            "{why_it_looks_closed}, but other machines can use {} without authentication",
            open.join(", ")
        ),
        expected: "no unauthenticated access to the index".to_owned(),
        fix: "add --private; or --private=false if these ports are open on purpose".to_owned(),
    })
}

/// The name and address of each port that other machines can use without a key.
fn open_ports(config: &Config, role: Role) -> Vec<String> {
    let is_unguarded = config.access.clients.is_none();
    let mut open = Vec::new();

    let http = config.admin_address(role);
    if is_unguarded && !is_loopback(http.host()) {
        open.push(format!("HTTP ({http})"));
    }

    let is_plaintext_node = role == Role::Store && config.store.tls == StoreTls::default();
    let raft = &config.store.listen;
    if is_plaintext_node && !is_loopback(raft.host()) {
        open.push(format!("gRPC ({raft})"));
    }

    let has_scorer = role == Role::Scorer || runs_all_parts(config, role);
    let grpc = &config.scorer.grpc;
    if has_scorer && is_unguarded && !is_loopback(grpc.host()) {
        open.push(format!("gRPC ({grpc})"));
    }

    let has_ingestor = role == Role::Ingestor || runs_all_parts(config, role);
    if !has_ingestor {
        return open;
    }
    for bind in open_sockets(config) {
        // An operator who has listed clients and named this socket knows that it is open.
        if is_unguarded || bind.is_default {
            open.push(format!("events ({})", bind.address));
        }
    }
    open
}

fn runs_all_parts(config: &Config, role: Role) -> bool {
    role == Role::Standalone || (role == Role::Gateway && config.epp.scorers.is_empty())
}

#[cfg(test)]
mod tests {
    use services_config::ConfigArgs;

    use super::*;

    /// Of `key=value` pairs between spaces.
    fn config(settings: &str) -> Config {
        let overrides = settings.split_whitespace().map(str::to_owned).collect();
        let args = ConfigArgs {
            config: None,
            overrides,
        };
        services_config::load(&args, Vec::new(), None).unwrap()
    }

    #[test]
    fn open_ports_finding_appears_only_for_a_partly_secured_process() {
        for (role, settings, expected) in [
            (Role::Gateway, "", ""),
            (Role::Gateway, "gateway.keys=k", "HTTP gRPC events"),
            (
                Role::Gateway,
                "gateway.http=localhost:1 scorer.http=127.0.0.1:2",
                "gRPC events",
            ),
            (Role::Gateway, "gateway.keys=k epp.scorers=s:1", "HTTP"),
            (Role::Gateway, "gateway.keys=k access.clients=c", "events"),
            (Role::Gateway, "gateway.keys=k access.private=true", ""),
            (Role::Gateway, "gateway.keys=k access.private=false", ""),
            (Role::Store, "store.listen=127.0.0.1:1", "HTTP"),
            (Role::Scorer, "gateway.keys=k", ""),
        ] {
            let seen = finding(&config(settings), role)
                .map(|finding| finding.seen)
                .unwrap_or_default();

            let mut named = vec!["HTTP", "gRPC", "events"];
            named.retain(|name| seen.contains(name));
            assert_eq!(named.join(" "), expected, "{settings}");
        }
    }

    #[test]
    fn every_role_warns_of_ports_that_are_open_by_default() {
        for (role, settings, expected) in [
            (Role::Gateway, "", "HTTP gRPC events --private"),
            (Role::Scorer, "", "HTTP gRPC"),
            (Role::Store, "", "HTTP gRPC"),
            (Role::Ingestor, "", "HTTP events"),
            (
                Role::Ingestor,
                "access.clients=c epp.endpoints=e:1",
                "events --bind",
            ),
            (Role::Ingestor, "access.clients=c", "events --bind"),
            (
                Role::Ingestor,
                "access.clients=c epp.manifests=[m]",
                "events --bind",
            ),
            (
                Role::Gateway,
                "epp.scorers=s:1 gateway.admin_http=127.0.0.1:1",
                "",
            ),
            (Role::Epp, "epp.http=127.0.0.1:1", ""),
            (Role::Standalone, "access.private=false", ""),
        ] {
            let text = warning(&config(settings), role).unwrap_or_default();

            let mut named = vec!["HTTP", "gRPC", "events", "--private", "--bind"];
            named.retain(|name| text.contains(name));
            assert_eq!(named.join(" "), expected, "{role:?} {settings}");
        }
    }

    #[test]
    fn client_list_silences_the_open_port_warning_in_kubernetes() {
        let warns = |settings| warning(&config(settings), Role::Ingestor).is_some();
        assert!(warns("epp.pool.name=p"));
        assert!(!warns("epp.pool.name=p access.clients=c"));
    }

    #[test]
    fn private_process_binds_events_to_loopback_unless_configured() {
        let bound = |settings| config(settings).ingest.bind.remove(0).address;
        assert_eq!(bound(""), "tcp://*:5557");
        assert_eq!(bound("access.private=true"), "tcp://127.0.0.1:5557");
        let told = r#"access.private=true ingest.bind=[{"address":"tcp://*:5557"}]"#;
        assert_eq!(bound(told), "tcp://*:5557");
    }
}
