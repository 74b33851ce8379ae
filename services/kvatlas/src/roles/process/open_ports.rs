//! Says which ports strangers can use, so that nobody takes an open port for a closed one.

use common_server::access::is_loopback;
use common_server::config::ListenAddress;
use common_server::diagnosis::{Diagnoses, Diagnosis, Level};
use indexer_ingest::BindSettings;
use services_config::{Config, Role};

/// Logs what `--private` leaves open. A finding about open ports lasts until the result is dropped.
pub(super) fn report(config: &Config, role: Role) -> Diagnoses {
    if config.access.is_private() {
        tracing::info!(
            "private: other machines get only the clients' port, probes, metrics, and sockets \
             for events that --bind names"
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

    let findings = Diagnoses::default();
    findings.set(Vec::from_iter(finding(config, role)));
    findings
}

fn open_sockets(config: &Config) -> impl Iterator<Item = &BindSettings> {
    config.ingest.bind.iter().filter(|bind| {
        let (host, _) = bind.address.rsplit_once(':').unwrap_or_default();
        !is_loopback(host.trim_start_matches("tcp://").trim_matches(['[', ']']))
    })
}

/// A process with keys, or whose `--listen` is on loopback, looks closed.
fn finding(config: &Config, role: Role) -> Option<Diagnosis> {
    let (listen, http) = match role {
        Role::Gateway => (&config.gateway.http, &config.scorer.http),
        Role::Store => (&config.store.listen, &config.store.http),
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

    let has_index = role == Role::Gateway && config.epp.scorers.is_empty();
    let open = open_ports(config, http, has_index);
    if open.is_empty() {
        return None;
    }

    Some(Diagnosis {
        level: Level::Warning,
        subject: "open ports".to_owned(),
        seen: format!(
            "{why_it_looks_closed}, but other machines can use {} without authentication",
            open.join(", ")
        ),
        expected: "no unauthenticated access to the index".to_owned(),
        advice: "add --private; or --private=false if these ports are open on purpose".to_owned(),
    })
}

/// The name and address of each port that other machines can use without a key.
fn open_ports(config: &Config, http: &ListenAddress, has_index: bool) -> Vec<String> {
    let is_unguarded = config.access.clients.is_none();
    let mut open = Vec::new();

    if is_unguarded && !is_loopback(http.host()) {
        open.push(format!("HTTP ({http})"));
    }
    if !has_index {
        return open;
    }

    let grpc = &config.scorer.grpc;
    if is_unguarded && !is_loopback(grpc.host()) {
        open.push(format!("gRPC ({grpc})"));
    }
    for bind in open_sockets(config) {
        // An operator who has listed clients and named this socket knows that it is open.
        if is_unguarded || bind.is_default {
            open.push(format!("events ({})", bind.address));
        }
    }
    open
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
    fn only_a_process_that_looks_closed_names_its_open_ports() {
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
    fn a_private_process_takes_events_from_others_only_where_it_is_told_to() {
        let bound = |settings| config(settings).ingest.bind.remove(0).address;
        assert_eq!(bound(""), "tcp://*:5557");
        assert_eq!(bound("access.private=true"), "tcp://127.0.0.1:5557");
        let told = r#"access.private=true ingest.bind=[{"address":"tcp://*:5557"}]"#;
        assert_eq!(bound(told), "tcp://*:5557");
    }
}
