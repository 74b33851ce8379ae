//! Flags that stand for settings: `--ext-proc :9002` is short for `--set epp.grpc=:9002`.

use std::collections::BTreeMap;

use clap::{Arg, ArgAction, ArgMatches};
use common_server::config::host_port;
use indexer_ingest::{BindSettings, ConnectSettings};
use serde_json::{Value, json};

use self::FlagArity::{List, One, Switch};

/// A flag. `commands` lists the subcommands that have it, separated by spaces.
struct Flag {
    commands: &'static str,
    name: &'static str,
    value_name: &'static str,
    setting: &'static str,
    arity: FlagArity,
    help: &'static str,
}

#[derive(Clone, Copy)]
enum FlagArity {
    One(Parse),
    /// May be repeated, or have several values: the setting is a list.
    List(Parse),
    /// `--name`, or `--name=false`.
    Switch,
}

/// Converts a flag's text to a setting's value, or returns an error message.
type Parse = fn(&str) -> Result<Value, String>;

#[rustfmt::skip]
const FLAGS: &[Flag] = &[
    flag("standalone gateway epp ingestor scorer store", "private", "BOOL", "access.private", Switch,
        "Every port but the clients' serves only this machine, apart from probes and metrics; \
         engines elsewhere that connect to us need --bind too"),
    flag("standalone gateway ingestor", "bind", "tcp://ADDR:PORT", "ingest.bind", List(bind),
        "Bind a subscriber that engines connect to"),
    flag("standalone gateway ingestor", "connect", "TARGET", "ingest.connect", List(connect),
        "Connect to an engine: \
         tcp://IP:PORT[,endpoint=IP:PORT][,model=M][,replay=tcp://IP:PORT][,ranks=N]"),
    flag("standalone gateway ingestor", "replay-port", "PORT", "ingest.replay_port", One(number),
        "Port of the replay sockets of engines that connect to us"),
    flag("standalone gateway scorer", "model", "NAME=SOURCE", "models", List(model),
        "A model's tokenizer: NAME=DIRECTORY, NAME=HUB_NAME, or HUB_NAME alone"),
    flag("standalone gateway scorer", "shared-tier", "disk|remote", "scorer.shared_tiers", List(tier),
        "All engines read the blocks that any of them has written to this medium"),
    flag("ingestor scorer", "store", "HOST:PORT", "store.addresses", List(text),
        "A node of the store; store.backend is then raft"),
    flag("standalone gateway epp ingestor", "manifests", "FILE|DIR", "epp.manifests", List(path),
        "Manifests: a file, or a folder of them; or a file with one endpoint on each line"),
    flag("standalone gateway epp ingestor", "endpoint", "HOST:PORT", "epp.endpoints", List(text),
        "An endpoint beside those of manifests: IP:PORT, HOST:PORT or a URL, each also with \
         =NAME; `announced`: every engine that publishes its events here; `candidates`: the engines \
         that schedulers name to Pick"),
    flag("gateway", "prefill", "HOST:PORT", "epp.prefill_endpoints", List(text),
        "An engine that computes prompts for those of --decode; SGLang's bootstrap port may follow"),
    flag("gateway", "decode", "HOST:PORT", "epp.decode_endpoints", List(text),
        "An engine that answers with the KV cache of those of --prefill"),
    flag("standalone gateway epp scorer", "peer", "NAME=URL", "epp.peers", List(peer),
        "The gateway of another cluster: NAME=URL[,region=REGION][,key_file=FILE]"),
    flag("standalone gateway epp", "region", "NAME", "epp.region", One(text),
        "The region of this cluster"),
    flag("standalone gateway epp", "fetch", "BOOL", "epp.fetch.enabled", Switch,
        "The engines have vLLM's p2p tier: tell them where to fetch a prefix"),
    flag("standalone gateway epp ingestor", "pool-name", "NAME", "epp.pool.name", One(text),
        "The InferencePool"),
    flag("standalone gateway epp ingestor", "pool-namespace", "NAME", "epp.pool.namespace", One(text),
        "Its namespace"),
    flag("standalone gateway epp ingestor", "pool-group", "GROUP", "epp.pool.group", One(text),
        "Its API group"),
    flag("standalone gateway epp ingestor", "kubernetes", "BOOL", "epp.kubernetes", Switch,
        "The pool and its endpoints from Kubernetes; so they are too where a pool is named, and \
         neither manifests nor endpoints are given"),
    flag("standalone epp", "ext-proc", "ADDR:PORT", "epp.grpc", One(text),
        "ext_proc listen address"),
    flag("standalone epp", "grpc-port", "PORT", "epp.grpc", One(port),
        "The same on every interface"),
    flag("standalone epp", "health", "ADDR:PORT", "epp.health", One(text),
        "gRPC health listen address"),
    flag("standalone epp", "grpc-health-port", "PORT", "epp.health", One(port),
        "The same on every interface"),
    flag("standalone epp", "secure-serving", "BOOL", "epp.serve.tls", Switch,
        "TLS on the ext_proc port"),
    flag("standalone epp", "cert-path", "DIR", "epp.serve.certificates", One(path_or_none),
        "The folder of tls.crt and tls.key"),
    flag("standalone epp", "health-checking", "BOOL", "epp.serve.health_checking", Switch,
        "Health checks on the ext_proc port too"),
    flag("epp", "scorer", "HOST:PORT", "epp.scorers", List(text),
        "A scorer; a name stands for every address that it leads to"),
    flag("epp", "http", "ADDR:PORT", "epp.http", One(text),
        "HTTP listen address: metrics, health"),
    flag("epp", "metrics-port", "PORT", "epp.http", One(port),
        "The same on every interface"),
    flag("epp", "drain-timeout", "DURATION", "drain_timeout", One(text),
        "How long open streams may take to end, such as 30s"),
    flag("gateway", "listen", "ADDR:PORT", "gateway.http", One(text),
        "Where clients ask; default: port 8080"),
    flag("gateway", "keys", "FILE", "gateway.keys", One(path),
        "API keys that clients must have, one per line"),
    flag("gateway", "scorer", "HOST:PORT", "epp.scorers", List(text),
        "Ask this scorer, and run none here"),
    flag("standalone gateway", "data", "DIR", "store.data", One(path),
        "Keep the index on disk, in this folder; default: memory only"),
    flag("standalone gateway scorer", "grpc", "ADDR:PORT", "scorer.grpc", One(text),
        "The scorer's gRPC listen address"),
    flag("standalone gateway scorer", "http", "ADDR:PORT", "scorer.http", One(text),
        "HTTP listen address: queries, metrics, health"),
    flag("ingestor", "http", "ADDR:PORT", "ingest.http", One(text),
        "HTTP listen address: metrics, health, operators"),
    flag("standalone gateway epp ingestor scorer store", "log-level", "LEVEL", "telemetry.log_level", One(text),
        "error, warn, info, debug or trace"),
    flag("store", "node-id", "N", "store.node_id", One(number),
        "The number of this node: no other node may have it"),
    flag("store", "advertise", "HOST:PORT", "store.advertise", One(address),
        "What others reach it by"),
    flag("store", "listen", "ADDR:PORT", "store.listen", One(text),
        "gRPC listen address"),
    flag("store", "http", "ADDR:PORT", "store.http", One(text),
        "HTTP listen address: metrics, health"),
    flag("store", "data", "DIR", "store.data", One(path),
        "The folder of its data; default: ./kvatlas-data"),
];

const fn flag(
    commands: &'static str,
    name: &'static str,
    value_name: &'static str,
    setting: &'static str,
    arity: FlagArity,
    help: &'static str,
) -> Flag {
    Flag {
        commands,
        name,
        value_name,
        setting,
        arity,
        help,
    }
}

/// One parsed occurrence of a flag.
#[derive(Debug, Clone)]
struct FlagValue {
    setting: &'static str,
    value: Value,
}

/// The flags of a command. Two flags for the same setting conflict.
pub(super) fn of(command: &str) -> Vec<Arg> {
    let has = |flag: &&Flag| flag.commands.split(' ').any(|name| name == command);
    let flags: Vec<&Flag> = FLAGS.iter().filter(has).collect();
    let argument = |flag: &&Flag| {
        let others = flags.iter().filter(|other| other.name != flag.name);
        let same = others.filter(|other| other.setting == flag.setting);
        flag.argument()
            .conflicts_with_all(same.map(|other| other.name))
    };
    flags.iter().map(argument).collect()
}

impl Flag {
    fn argument(&self) -> Arg {
        let (setting, help) = (self.setting, self.help);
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
                .aliases((self.name == "endpoint").then_some("worker-urls"))
                .value_parser(move |text: &str| {
                    parse(text).map(|element| FlagValue {
                        setting,
                        value: vec![element].into(),
                    })
                }),
            Switch => argument
                .num_args(0..=1)
                .require_equals(true)
                .default_missing_value("true")
                .value_parser(one(boolean)),
        }
    }
}

/// The settings from a command's flags, as `section.key` and YAML. Flags for a list replace the
/// whole list.
pub(super) fn settings(matches: &ArgMatches) -> Vec<(String, String)> {
    let mut settings = BTreeMap::new();
    for id in matches.ids() {
        // Flags of other types stand for no setting.
        let given = matches
            .try_get_many::<FlagValue>(id.as_str())
            .ok()
            .flatten();
        for FlagValue { setting, value } in given.into_iter().flatten() {
            match (settings.entry(*setting).or_insert(Value::Null), value) {
                (Value::Array(list), Value::Array(more)) => list.extend(more.iter().cloned()),
                (present, value) => *present = value.clone(),
            }
        }
    }
    if settings.contains_key("store.addresses") {
        settings.insert("store.backend", "raft".into());
    }
    let given = settings.into_iter().filter(|(_, value)| !value.is_null());
    // JSON is YAML.
    let given = given.map(|(setting, value)| (setting.to_owned(), value.to_string()));
    given.collect()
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
    Ok(Some(path).filter(|path| !path.is_empty()).into())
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
        let number = value.parse::<u32>().ok().filter(|_| key == "ranks");
        target[key] = number.map_or_else(|| value.into(), Value::from);
    }
    serde_json::from_value::<ConnectSettings>(target.clone()).map_err(|error| error.to_string())?;
    Ok(target)
}

/// Reads `NAME=URL[,key=value]...`.
fn peer(text: &str) -> Result<Value, String> {
    let mut pairs = text.split(',').map(|part| {
        let pair = part.split_once('=');
        let pair = pair.map(|(key, value)| (key.trim(), value.trim()));
        pair.ok_or("write NAME=URL[,region=REGION][,key_file=FILE]")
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
    use crate::config::cli::Cli;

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
    }

    #[test]
    fn a_target_is_read_or_its_wrong_part_is_named() {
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
    fn a_peer_may_be_written_with_spaces() {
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
