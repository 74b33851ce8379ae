//! The log filters of the releases up to 0.1.0 (Raft 6), which may name crates whose code has moved.

/// A target of those releases, and the target that its log lines have.
const MOVED_TARGETS: [(&str, &str); 11] = [
    ("kvatlas", "indexer_ingest::warm_up"),
    ("kvatlas", "indexer_store::backup_http"),
    ("kvatlas", "indexer_store_raft::bootstrap"),
    ("kvatlas", "router_decision::departed"),
    ("kvatlas", "router_discovery::announced"),
    ("services_edge", "common_server"),
    ("router_discovery", "router_monitor"),
    ("router_discovery::monitor", "router_monitor"),
    ("scorer_server", "scorer_replica"),
    ("scorer_server::replica", "scorer_replica"),
    ("scorer_server::engines", "scorer_server::engine_watch"),
];

/// The same for targets whose modules have kept their names.
const MOVED_PREFIXES: [(&str, &str); 2] = [
    ("services_edge::", "common_server::"),
    ("scorer_server::replica::", "scorer_replica::"),
];

/// Adds a directive for each moved target, unless the filter names its new place itself.
pub(super) fn add_moved_targets(directives: &mut Vec<String>) {
    let mut added: Vec<_> = directives.iter().flat_map(|given| moved(given)).collect();
    added.retain(|new| {
        directives
            .iter()
            .all(|given| target_of(given) != target_of(new))
    });
    directives.extend(added);
}

fn moved(directive: &str) -> Vec<String> {
    for (old, new) in MOVED_PREFIXES {
        if let Some(module) = directive.strip_prefix(old) {
            return vec![format!("{new}{module}")];
        }
    }

    MOVED_TARGETS
        .iter()
        .filter(|(old, _)| *old == target_of(directive))
        .map(|(old, new)| directive.replacen(old, new, 1))
        .collect()
}

fn target_of(directive: &str) -> &str {
    directive.split(['=', '[']).next().unwrap_or(directive)
}

#[cfg(test)]
mod tests {
    use crate::telemetry::TelemetrySettings;

    #[test]
    fn log_filter_maps_old_module_names_to_new_ones() {
        for (log_level, added) in [
            ("info,services_edge=debug", ",common_server=debug"),
            ("warn,services_edge::tls=off", ",common_server::tls=off"),
            ("info,router_discovery=debug", ",router_monitor=debug"),
            ("info,router_discovery::monitor=off", ",router_monitor=off"),
            ("info,router_discovery::files=debug", ""),
            ("info,scorer_server=debug", ",scorer_replica=debug"),
            (
                "info,scorer_server::replica::follow=off",
                ",scorer_replica::follow=off",
            ),
            ("info,router_discovery=off,router_monitor=debug", ""),
        ] {
            let settings = TelemetrySettings {
                log_level: log_level.to_owned(),
                ..Default::default()
            };

            assert_eq!(settings.filter(), format!("{log_level}{added}"));
        }
    }
}
