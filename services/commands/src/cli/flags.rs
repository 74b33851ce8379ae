//! Flags that stand for settings: `--ext-proc :9002` is short for `--set epp.grpc=:9002`.

use std::collections::BTreeMap;

use clap::{Arg, ArgAction, ArgMatches, Command};
use common_server::access::HostEntry;
use common_server::config::host_port;
use indexer_ingest::{BindSettings, ConnectSettings};
use serde_json::{Value, json};

use self::FlagArity::{HostLists, List, One, Switch};
use super::help_layout::{self, Heading};

/// A flag. `commands` lists the subcommands that have it, separated by spaces.
struct Flag {
    commands: &'static str,
    name: &'static str,
    value_name: &'static str,
    setting: &'static str,
    arity: FlagArity,
    heading: Heading,
    help: &'static str,
}

#[derive(Clone, Copy)]
enum FlagArity {
    One(Parse),
    /// May be repeated, or have several values: the setting is a list.
    List(Parse),
    /// `--name LIST=HOSTS`, for the lists of `access.networks`. May be repeated.
    HostLists,
    /// `--name`, or `--name=false`.
    Switch,
}

/// Converts a flag's text to a setting's value, or returns an error message.
type Parse = fn(&str) -> Result<Value, String>;

const HOST_LISTS: [&str; 4] = [
    "access.networks.api",
    "access.networks.ext_proc",
    "access.networks.events",
    "access.networks.gateway",
];

const FLAGS: &[Flag] = &[
    Flag {
        commands: "standalone gateway epp ingestor scorer store",
        name: "allow",
        value_name: "LIST=HOSTS",
        setting: "access.networks",
        arity: HostLists,
        heading: Heading::Access,
        help: "Admit other hosts, by address, network or name, such as api=10.0.0.0/24. LIST is \
               api (schedulers, dashboards and KVAtlas's other processes), ext_proc (Envoy), \
               events (engines outside the pool) or gateway",
    },
    Flag {
        commands: "standalone gateway epp ingestor scorer store",
        name: "private",
        value_name: "BOOL",
        setting: "access.private",
        arity: Switch,
        heading: Heading::Access,
        help: "Restrict the APIs to this machine, and KV events too unless --bind or --allow asks \
               for them. `--private=false` opens every port to everybody",
    },
    Flag {
        commands: "standalone gateway ingestor",
        name: "bind",
        value_name: "tcp://ADDR:PORT",
        setting: "ingest.bind",
        arity: List(bind),
        heading: Heading::Events,
        help: "Listen address for engines that connect to KVAtlas to publish KV events",
    },
    Flag {
        commands: "standalone gateway ingestor",
        name: "connect",
        value_name: "TARGET",
        setting: "ingest.connect",
        arity: List(connect),
        heading: Heading::Events,
        help: "Subscribe to an engine's KV events: \
               tcp://IP:PORT[,endpoint=IP:PORT][,model=M][,replay=tcp://IP:PORT][,ranks=N]",
    },
    Flag {
        commands: "standalone gateway ingestor",
        name: "replay-port",
        value_name: "PORT",
        setting: "ingest.replay_port",
        arity: One(number),
        heading: Heading::Events,
        help: "The replay port of engines that connect to KVAtlas, for recovering lost KV events",
    },
    Flag {
        commands: "standalone gateway scorer",
        name: "model",
        value_name: "NAME=SOURCE",
        setting: "models",
        arity: List(model),
        heading: Heading::Index,
        help: "A model's tokenizer, from a directory or the Hugging Face Hub: NAME=DIRECTORY, \
               NAME=HUB_NAME or HUB_NAME",
    },
    Flag {
        commands: "standalone gateway scorer",
        name: "shared-tier",
        value_name: "cpu|disk|remote",
        setting: "scorer.shared_tiers",
        arity: List(tier),
        heading: Heading::Index,
        help: "A cache tier that all engines share, so that each can read the others' blocks",
    },
    Flag {
        commands: "ingestor scorer",
        name: "store",
        value_name: "HOST:PORT",
        setting: "store.addresses",
        arity: List(text),
        heading: Heading::Index,
        help: "The address of a store node. Selects the Raft backend",
    },
    Flag {
        commands: "standalone gateway epp ingestor",
        name: "manifests",
        value_name: "FILE|DIR",
        setting: "epp.manifests",
        arity: List(path),
        heading: Heading::Discovery,
        help: "A manifest file, a directory of manifests, or a file with one endpoint per line",
    },
    Flag {
        commands: "standalone gateway epp ingestor",
        name: "endpoint",
        value_name: "HOST:PORT",
        setting: "epp.endpoints",
        arity: List(text),
        heading: Heading::Discovery,
        help: "An engine, as IP:PORT, HOST:PORT or a URL, optionally followed by =NAME. \
               +HOST after the port adds another node of the same engine. \
               `announced` adds every engine that publishes KV events to this process. \
               `candidates` adds the engines that schedulers pass to the Pick API",
    },
    Flag {
        commands: "gateway",
        name: "prefill",
        value_name: "HOST:PORT",
        setting: "epp.prefill_endpoints",
        arity: List(text),
        heading: Heading::Routing,
        help: "A prefill engine for disaggregated prefill (P/D), optionally followed by SGLang's \
               bootstrap port",
    },
    Flag {
        commands: "gateway",
        name: "decode",
        value_name: "HOST:PORT",
        setting: "epp.decode_endpoints",
        arity: List(text),
        heading: Heading::Routing,
        help: "A decode engine for disaggregated prefill",
    },
    Flag {
        commands: "standalone gateway epp scorer",
        name: "peer",
        value_name: "NAME=URL",
        setting: "epp.peers",
        arity: List(peer),
        heading: Heading::Clusters,
        help: "The gateway of a peer cluster, for multi-cluster routing: \
               NAME=URL[,region=REGION][,key_file=FILE]",
    },
    Flag {
        commands: "standalone gateway epp",
        name: "region",
        value_name: "NAME",
        setting: "epp.region",
        arity: One(text),
        heading: Heading::Clusters,
        help: "The region of this cluster",
    },
    Flag {
        commands: "standalone gateway epp",
        name: "fetch",
        value_name: "BOOL",
        setting: "epp.fetch.enabled",
        arity: Switch,
        heading: Heading::Routing,
        help: "Let engines fetch prefixes from each other by P2P KV transfer. Needs vLLM's p2p \
               tier",
    },
    Flag {
        commands: "standalone gateway epp",
        name: "admit-by-cache",
        value_name: "BOOL",
        setting: "epp.flow_control.by_cache",
        arity: Switch,
        heading: Heading::Routing,
        help: "Queue new conversations while active ones fill the engines' KV caches",
    },
    Flag {
        commands: "standalone gateway epp ingestor",
        name: "pool-name",
        value_name: "NAME",
        setting: "epp.pool.name",
        arity: One(text),
        heading: Heading::Discovery,
        help: "The name of the InferencePool",
    },
    Flag {
        commands: "standalone gateway epp ingestor",
        name: "pool-namespace",
        value_name: "NAME",
        setting: "epp.pool.namespace",
        arity: One(text),
        heading: Heading::Discovery,
        help: "The namespace of the pool",
    },
    Flag {
        commands: "standalone gateway epp ingestor",
        name: "pool-group",
        value_name: "GROUP",
        setting: "epp.pool.group",
        arity: One(text),
        heading: Heading::Discovery,
        help: "The API group of the InferencePool",
    },
    Flag {
        commands: "standalone gateway epp ingestor",
        name: "kubernetes",
        value_name: "BOOL",
        setting: "epp.kubernetes",
        arity: Switch,
        heading: Heading::Discovery,
        help: "Discover engines through the Kubernetes API. Implied by --pool-name without \
               --manifests or --endpoint",
    },
    Flag {
        commands: "standalone epp",
        name: "ext-proc",
        value_name: "ADDR:PORT",
        setting: "epp.grpc",
        arity: One(text),
        heading: Heading::Envoy,
        help: "Listen address for Envoy's ext_proc protocol",
    },
    Flag {
        commands: "standalone epp",
        name: "grpc-port",
        value_name: "PORT",
        setting: "epp.grpc",
        arity: One(port),
        heading: Heading::Envoy,
        help: "Like --ext-proc, on all interfaces",
    },
    Flag {
        commands: "standalone epp",
        name: "health",
        value_name: "ADDR:PORT",
        setting: "epp.health",
        arity: One(text),
        heading: Heading::Envoy,
        help: "Listen address for gRPC health checks",
    },
    Flag {
        commands: "standalone epp",
        name: "grpc-health-port",
        value_name: "PORT",
        setting: "epp.health",
        arity: One(port),
        heading: Heading::Envoy,
        help: "Like --health, on all interfaces",
    },
    Flag {
        commands: "standalone epp",
        name: "secure-serving",
        value_name: "BOOL",
        setting: "epp.serve.tls",
        arity: Switch,
        heading: Heading::Envoy,
        help: "Serve TLS on the ext_proc port",
    },
    Flag {
        commands: "standalone epp",
        name: "cert-path",
        value_name: "DIR",
        setting: "epp.serve.certificates",
        arity: One(path_or_none),
        heading: Heading::Envoy,
        help: "The directory with tls.crt and tls.key for the ext_proc port",
    },
    Flag {
        commands: "standalone epp",
        name: "health-checking",
        value_name: "BOOL",
        setting: "epp.serve.health_checking",
        arity: Switch,
        heading: Heading::Envoy,
        help: "Also serve health checks on the ext_proc port",
    },
    Flag {
        commands: "epp",
        name: "scorer",
        value_name: "HOST:PORT",
        setting: "epp.scorers",
        arity: List(text),
        heading: Heading::Index,
        help: "The address of a scorer. All addresses of a host name are used",
    },
    Flag {
        commands: "epp",
        name: "http",
        value_name: "ADDR:PORT",
        setting: "epp.http",
        arity: One(text),
        heading: Heading::Access,
        help: "Listen address for the dashboard, metrics and health checks",
    },
    Flag {
        commands: "epp",
        name: "metrics-port",
        value_name: "PORT",
        setting: "epp.http",
        arity: One(port),
        heading: Heading::Access,
        help: "Like --http, on all interfaces",
    },
    Flag {
        commands: "epp",
        name: "drain-timeout",
        value_name: "DURATION",
        setting: "drain_timeout",
        arity: One(text),
        heading: Heading::Operation,
        help: "How long to wait for in-flight requests at shutdown, such as 30s",
    },
    Flag {
        commands: "gateway",
        name: "listen",
        value_name: "ADDR:PORT",
        setting: "gateway.http",
        arity: One(text),
        heading: Heading::Access,
        help: "Listen address of the OpenAI-compatible API. Default: port 8080",
    },
    Flag {
        commands: "gateway",
        name: "keys",
        value_name: "FILE",
        setting: "gateway.keys",
        arity: One(path),
        heading: Heading::Access,
        help: "A file with the clients' API keys, one per line",
    },
    Flag {
        commands: "gateway",
        name: "scorer",
        value_name: "HOST:PORT",
        setting: "epp.scorers",
        arity: List(text),
        heading: Heading::Index,
        help: "Use this scorer instead of keeping an index in the gateway",
    },
    Flag {
        commands: "ingestor scorer store",
        name: "scorer",
        value_name: "HOST:PORT",
        setting: "epp.scorers",
        arity: List(text),
        heading: Heading::Operation,
        help: "Report to this scorer, so that the dashboard and `kvatlas doctor` include this \
               process",
    },
    Flag {
        commands: "standalone gateway",
        name: "data",
        value_name: "DIR",
        setting: "store.data",
        arity: One(path),
        heading: Heading::Index,
        help: "Persist the index in this directory. Default: memory only",
    },
    Flag {
        commands: "standalone gateway scorer",
        name: "grpc",
        value_name: "ADDR:PORT",
        setting: "scorer.grpc",
        arity: One(text),
        heading: Heading::Access,
        help: "The scorer's gRPC listen address",
    },
    Flag {
        commands: "gateway",
        name: "http",
        value_name: "ADDR:PORT",
        setting: "gateway.admin_http",
        arity: One(text),
        heading: Heading::Access,
        help: "Listen address for the dashboard, HTTP queries, metrics and health checks",
    },
    Flag {
        commands: "standalone scorer",
        name: "http",
        value_name: "ADDR:PORT",
        setting: "scorer.http",
        arity: One(text),
        heading: Heading::Access,
        help: "Listen address for the dashboard, HTTP queries, metrics and health checks",
    },
    Flag {
        commands: "ingestor",
        name: "http",
        value_name: "ADDR:PORT",
        setting: "ingest.http",
        arity: One(text),
        heading: Heading::Access,
        help: "Listen address for metrics, health checks and operator commands",
    },
    Flag {
        commands: "standalone gateway epp ingestor scorer store",
        name: "log-level",
        value_name: "LEVEL",
        setting: "telemetry.log_level",
        arity: One(text),
        heading: Heading::Operation,
        help: "The log level: error, warn, info, debug or trace",
    },
    Flag {
        commands: "store",
        name: "node-id",
        value_name: "N",
        setting: "store.node_id",
        arity: One(number),
        heading: Heading::Options,
        help: "The unique ID of this node, 1 or higher",
    },
    Flag {
        commands: "store",
        name: "advertise",
        value_name: "HOST:PORT",
        setting: "store.advertise",
        arity: One(address),
        heading: Heading::Options,
        help: "The address at which other processes reach this node",
    },
    Flag {
        commands: "store",
        name: "listen",
        value_name: "ADDR:PORT",
        setting: "store.listen",
        arity: One(text),
        heading: Heading::Access,
        help: "gRPC listen address",
    },
    Flag {
        commands: "store",
        name: "http",
        value_name: "ADDR:PORT",
        setting: "store.http",
        arity: One(text),
        heading: Heading::Access,
        help: "Listen address for metrics and health checks",
    },
    Flag {
        commands: "store",
        name: "data",
        value_name: "DIR",
        setting: "store.data",
        arity: One(path),
        heading: Heading::Index,
        help: "The data directory. Default: ./kvatlas-data",
    },
];

/// One parsed occurrence of a flag.
#[derive(Debug, Clone)]
struct FlagValue {
    setting: &'static str,
    value: Value,
}

/// Adds the flags of `role`, if that is the name of a role. Two flags for the same setting conflict.
pub(super) fn add_to(mut command: Command, role: &str) -> Command {
    let mut flags: Vec<&Flag> = FLAGS
        .iter()
        .filter(|flag| flag.commands.split(' ').any(|name| name == role))
        .collect();
    if flags.is_empty() {
        return command;
    }

    // clap prints flags and headings in the order in which they are added.
    let position = |flag: &Flag| help_layout::position(role, flag.name, flag.heading);
    flags.sort_by_key(|flag| position(flag));

    for &flag in &flags {
        let conflicting = flags
            .iter()
            .filter(|other| other.setting == flag.setting && other.name != flag.name)
            .map(|other| other.name);
        let mut argument = flag.argument().conflicts_with_all(conflicting);

        let (heading, _) = position(flag);
        if let Some(title) = heading.title() {
            argument = argument.help_heading(title);
        }
        command = command.arg(argument);
    }
    help_layout::with_config_flags_last(command)
}

impl Flag {
    fn argument(&self) -> Arg {
        let Self { setting, help, .. } = *self;
        let argument = Arg::new(self.name)
            .long(self.name)
            .value_name(self.value_name)
            .help(format!("{help} ({setting})"));
        let one =
            |parse: Parse| move |text: &str| parse(text).map(|value| FlagValue { setting, value });

        match self.arity {
            One(parse) => argument.value_parser(one(parse)),
            List(parse) => argument
                .help(format!("{help} ({setting}). May be repeated"))
                .action(ArgAction::Append)
                .num_args(1..)
                // Other routers have another name for this flag.
                .aliases((self.name == "endpoint").then_some("worker-urls"))
                .value_parser(move |text: &str| {
                    parse(text).map(|element| FlagValue {
                        setting,
                        value: vec![element].into(),
                    })
                }),
            HostLists => argument
                .help(format!("{help} ({setting}). May be repeated"))
                .action(ArgAction::Append)
                .value_parser(host_list),
            Switch => argument
                .num_args(0..=1)
                .require_equals(true)
                .default_missing_value("true")
                .value_parser(one(boolean)),
        }
    }
}

/// The settings from a command's flags, as `section.key` and YAML. Flags for a list replace the
/// whole list, except for `--allow`.
pub(super) fn settings(matches: &ArgMatches) -> Vec<(String, String)> {
    let mut settings = BTreeMap::new();
    for id in matches.ids() {
        // Flags of other types stand for no setting.
        let Ok(Some(given)) = matches.try_get_many::<FlagValue>(id.as_str()) else {
            continue;
        };
        for FlagValue { setting, value } in given {
            match (settings.entry(*setting).or_insert(Value::Null), value) {
                (Value::Array(list), Value::Array(more)) => list.extend(more.iter().cloned()),
                (present, value) => *present = value.clone(),
            }
        }
    }

    if settings.contains_key("store.addresses") {
        settings.insert("store.backend", "raft".into());
    }

    // The values are printed as JSON, which is valid YAML.
    settings
        .into_iter()
        .filter(|(_, value)| !value.is_null())
        .map(|(setting, value)| (setting.to_owned(), value.to_string()))
        .collect()
}

/// Reads `LIST=HOST[,HOST]...`.
fn host_list(text: &str) -> Result<FlagValue, String> {
    let (list, hosts) = text.split_once('=').unwrap_or_default();
    let wanted = format!("access.networks.{}", list.trim().replace('-', "_"));
    let Some(setting) = HOST_LISTS.into_iter().find(|setting| *setting == wanted) else {
        return Err(
            "write LIST=HOSTS, such as api=10.0.0.0/24, where LIST is api, ext_proc, events or \
             gateway"
                .to_owned(),
        );
    };

    let hosts = HostEntry::split(hosts).map_err(|wanted| format!("write {wanted}"))?;
    let value = json!(hosts);
    Ok(FlagValue { setting, value })
}

fn text(text: &str) -> Result<Value, String> {
    Ok(text.into())
}

fn address(text: &str) -> Result<Value, String> {
    Ok(host_port::plain(text).into())
}

fn path(path: &str) -> Result<Value, String> {
    match path {
        "" => Err("a path is needed".to_owned()),
        path => Ok(path.into()),
    }
}

/// Charts pass an empty path where there is none.
fn path_or_none(path: &str) -> Result<Value, String> {
    match path {
        "" => Ok(Value::Null),
        path => Ok(path.into()),
    }
}

fn number(text: &str) -> Result<Value, String> {
    let number = text.parse::<u64>();
    number.map(Value::from).map_err(|error| error.to_string())
}

fn boolean(text: &str) -> Result<Value, String> {
    let boolean = text.parse::<bool>();
    boolean.map(Value::from).map_err(|error| error.to_string())
}

/// A port on every interface.
fn port(text: &str) -> Result<Value, String> {
    let port = text.parse::<u16>().map_err(|error| error.to_string())?;
    Ok(format!(":{port}").into())
}

fn bind(address: &str) -> Result<Value, String> {
    Ok(json!(BindSettings::new(address)))
}

/// Reads `tcp://IP:PORT[,key=value]...`.
fn connect(text: &str) -> Result<Value, String> {
    let mut parts = text.split(',');
    let mut target = json!({ "address": parts.next() });
    for part in parts {
        let (key, value) = part
            .split_once('=')
            .ok_or_else(|| format!("{part:?} is not key=value"))?;
        target[key] = match value.parse::<u32>() {
            Ok(ranks) if key == "ranks" => ranks.into(),
            _ => value.into(),
        };
    }

    // Checked here, so that the error names the flag.
    serde_json::from_value::<ConnectSettings>(target.clone()).map_err(|error| error.to_string())?;
    Ok(target)
}

/// Reads `NAME=URL[,key=value]...`.
fn peer(text: &str) -> Result<Value, String> {
    let mut pairs = text.split(',').map(|part| {
        part.split_once('=')
            .map(|(key, value)| (key.trim(), value.trim()))
            .ok_or("write NAME=URL[,region=REGION][,key_file=FILE]")
    });

    let (name, url) = pairs.next().transpose()?.unwrap_or_default();
    let mut peer = json!({ "name": name, "url": url });
    for pair in pairs {
        let (key, value) = pair?;
        peer[key] = value.into();
    }
    Ok(peer)
}

fn tier(medium: &str) -> Result<Value, String> {
    Ok(json!({ "medium": medium }))
}

fn model(text: &str) -> Result<Value, String> {
    let (name, source) = text.split_once('=').unwrap_or((text, text));
    Ok(json!({ "name": name, "source": source }))
}

#[cfg(test)]
mod tests {
    use crate::cli::Cli;

    fn settings_of(line: &str) -> Vec<(String, String)> {
        let matches = Cli::with_flags().try_get_matches_from(line.split(' '));
        let matches = matches.unwrap();
        let (_, of_role) = matches.subcommand().unwrap();
        super::settings(of_role)
    }

    fn owned<const N: usize>(settings: [(&str, &str); N]) -> Vec<(String, String)> {
        let owned = settings.map(|(key, value)| (key.to_owned(), value.to_owned()));
        owned.into()
    }

    #[test]
    fn clap_accepts_every_flag() {
        Cli::with_flags().debug_assert();
    }

    #[test]
    fn flags_become_settings() {
        let line = "kvatlas epp --endpoint a:1 --endpoint b:2 --grpc-port 9 --kubernetes \
                    --secure-serving=false --cert-path= --pool-name 7";
        let expected = owned([
            ("epp.endpoints", r#"["a:1","b:2"]"#),
            ("epp.grpc", r#"":9""#),
            ("epp.kubernetes", "true"),
            ("epp.pool.name", r#""7""#),
            ("epp.serve.tls", "false"),
        ]);
        assert_eq!(settings_of(line), expected);

        let expected = owned([
            ("store.addresses", r#"["a:1"]"#),
            ("store.backend", r#""raft""#),
        ]);
        assert_eq!(settings_of("kvatlas scorer --store a:1"), expected);

        let expected = owned([("gateway.admin_http", r#"":1""#)]);
        assert_eq!(settings_of("kvatlas gateway --http :1"), expected);
    }

    #[test]
    fn allow_flag_fills_the_list_that_it_names() {
        let line = "kvatlas epp --allow api=10.0.0.7,10.1.0.0/16 --allow ext-proc=envoy \
                    --allow api=ops";
        let expected = owned([
            (
                "access.networks.api",
                r#"["10.0.0.7/32","10.1.0.0/16","ops"]"#,
            ),
            ("access.networks.ext_proc", r#"["envoy"]"#),
        ]);
        assert_eq!(settings_of(line), expected);

        for wrong in ["10.0.0.7", "apis=10.0.0.7", "api=", "api=10.0.0.7:80"] {
            assert!(super::host_list(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn connect_flag_parses_or_names_its_invalid_part() {
        let read = super::connect("tcp://a:1,model=org/M,ranks=2");
        let expected = serde_json::json!({"address": "tcp://a:1", "model": "org/M", "ranks": 2});
        assert_eq!(read, Ok(expected));

        for (part, named) in [
            ("modle=x", "modle"),
            ("ranks=two", "two"),
            ("replay", "replay"),
        ] {
            let error = super::connect(&format!("tcp://a:1,{part}")).unwrap_err();
            assert!(error.contains(named), "{error}");
        }
    }

    #[test]
    fn peer_flag_tolerates_spaces() {
        let expected = serde_json::json!({"name": "ohio", "url": "a:1", "region": "us"});
        assert_eq!(super::peer("ohio = a:1, region=us "), Ok(expected));
    }

    #[test]
    fn flags_for_one_setting_exclude_each_other() {
        let line = "kvatlas epp --http a:1 --metrics-port 2";
        let error = Cli::with_flags().try_get_matches_from(line.split(' '));
        assert!(error.unwrap_err().to_string().contains("--metrics-port"));
    }
}
