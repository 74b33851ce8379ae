//! The order of a role's flags in `--help`: those that everybody needs, then the rest by topic.

use clap::Command;

/// The flags that each role's help begins with.
const FIRST_FLAGS: [(&str, &[&str]); 6] = [
    ("gateway", &["endpoint", "model", "listen"]),
    ("standalone", &["endpoint", "model", "grpc"]),
    ("epp", &["endpoint", "scorer", "ext-proc"]),
    ("ingestor", &["endpoint", "store"]),
    ("scorer", &["store", "model", "grpc"]),
    ("store", &["node-id", "advertise", "data"]),
];

/// The sections of the help, in their order.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Heading {
    Options,
    Discovery,
    Events,
    Index,
    Routing,
    Clusters,
    Envoy,
    Access,
    Operation,
}

impl Heading {
    /// `None` for clap's own first section, which also has `--config` and `--help`.
    pub(super) fn title(self) -> Option<&'static str> {
        match self {
            Self::Options => None,
            Self::Discovery => Some("Engine discovery"),
            Self::Events => Some("KV events"),
            Self::Index => Some("Cache index"),
            Self::Routing => Some("Routing"),
            Self::Clusters => Some("Multi-cluster"),
            Self::Envoy => Some("Envoy"),
            Self::Access => Some("Ports and access"),
            Self::Operation => Some("Operation"),
        }
    }
}

/// The section and the rank of a flag in the help of `role`. The role's first flags leave their
/// usual `heading`, and all other flags have equal ranks.
pub(super) fn position(role: &str, flag: &str, heading: Heading) -> (Heading, usize) {
    let rank = FIRST_FLAGS
        .iter()
        .find(|(name, _)| *name == role)
        .and_then(|(_, first_flags)| first_flags.iter().position(|name| *name == flag));

    match rank {
        Some(rank) => (Heading::Options, rank),
        None => (heading, usize::MAX),
    }
}

/// Lists `--config` and `--set` after a role's first flags. clap's own `--help` has the order 999.
pub(super) fn with_config_flags_last(command: Command) -> Command {
    command
        .mut_arg("config", |config| config.display_order(997))
        .mut_arg("overrides", |set| set.display_order(998))
}

#[cfg(test)]
mod tests {
    use crate::cli::Cli;

    use super::*;

    /// The headings and the long flags of a command's help, in their printed order.
    fn outline(command: &str) -> Vec<String> {
        let printed = Cli::with_flags().try_get_matches_from(["kvatlas", command, "--help"]);
        let help = printed.unwrap_err().to_string();

        let mut outline = Vec::new();
        for line in help.lines().skip_while(|line| *line != "Options:") {
            // The continued lines of a description are indented further than a flag.
            if let Some(flag) = line.strip_prefix("      --") {
                let name = flag.split([' ', '[']).next().unwrap();
                outline.push(format!("--{name}"));
            } else if line.ends_with(':') && !line.starts_with(' ') {
                outline.push(line.to_owned());
            }
        }
        outline
    }

    #[test]
    fn gateway_help_begins_with_endpoint_model_and_listen_and_groups_the_rest() {
        let expected = [
            "Options: --endpoint --model --listen --config --set",
            "Engine discovery: --manifests --pool-name --pool-namespace --pool-group --kubernetes",
            "KV events: --bind --connect --replay-port",
            "Cache index: --shared-tier --scorer --data",
            "Routing: --prefill --decode --fetch --admit-by-cache",
            "Multi-cluster: --peer --region",
            "Ports and access: --allow --private --keys --grpc --http",
            "Operation: --log-level",
            "Example:",
        ];
        assert_eq!(outline("gateway").join(" "), expected.join(" "));
    }

    #[test]
    fn role_help_lists_only_the_main_flags_before_the_config_flag() {
        for (role, first_flags) in FIRST_FLAGS {
            let printed = outline(role).join(" ");

            let expected = format!("Options: --{} --config --set ", first_flags.join(" --"));
            assert!(printed.starts_with(&expected), "{role}: {printed}");
        }
    }

    /// A wrapped example cannot be pasted into a shell.
    #[test]
    fn help_examples_fit_80_columns() {
        let root = Cli::with_flags();
        let commands = root.get_subcommands().chain([&root]);

        for footer in commands.filter_map(Command::get_after_help) {
            let footer = footer.to_string();
            for example in footer.lines().filter(|line| line.starts_with(' ')) {
                assert!(example.len() <= 80, "{example}");
            }
        }
    }

    #[test]
    fn client_help_lists_own_flags_before_those_of_the_connection() {
        assert_eq!(
            outline("forget").join(" "),
            "Options: --json --rank Connection: --http --server --config --ca --token-file"
        );
    }
}
