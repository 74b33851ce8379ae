//! The command line: subcommands, flags and help texts.

mod client;
mod engines;
mod flags;
mod other_pickers;
mod other_routers;
mod store;

use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::LazyLock;

pub(crate) use client::{
    AskArgs, DoctorArgs, ForgetArgs, PoolAction, PoolArgs, ReportArgs, ScoreArgs, ScoreInput,
    WhyArgs,
};
pub(crate) use engines::EngineAction;
pub(crate) use other_pickers::RoleFlags;
pub(crate) use store::{AdminArgs, StoreAction, StoreArgs};

use clap::{ArgMatches, Args, CommandFactory, FromArgMatches, Parser, Subcommand};
use clap_complete::Shell;

use crate::commands::doctor::KEY_VARIABLE;
use crate::config::Role;

/// With the commit and the formats of stored data, which decide whether a downgrade is possible.
static LONG_VERSION: LazyLock<String> = LazyLock::new(|| {
    format!(
        "{} ({}; stored formats: standalone {}, Raft {}, Redis {})",
        env!("CARGO_PKG_VERSION"),
        env!("KVATLAS_COMMIT"),
        indexer_store::FORMAT,
        indexer_store_raft::disk::FORMAT,
        indexer_store_redis::FORMAT,
    )
});

/// One map of every KV-cache block in a fleet of inference engines.
#[derive(Debug, Parser)]
#[command(
    name = "kvatlas",
    version,
    long_version = LONG_VERSION.as_str(),
    about = "Routes LLM requests to the engine that has their prefix in its KV cache",
    long_about = "KVAtlas routes each LLM request to the engine that already has its prefix in the \
                  KV cache. It listens to the engines' KV-cache events, keeps one index of which \
                  endpoint holds which blocks, and tells for any prompt how many tokens of it each \
                  endpoint would reuse.",
    after_help = "Start here:\n  \
                  kvatlas demo                         real recordings, checked against vLLM's own figures\n  \
                  kvatlas gateway --endpoint IP:PORT   one address for your engines, on port 8080\n  \
                  kvatlas standalone                   everything in one process; engines connect to port 5557\n  \
                  kvatlas doctor                       what is wrong with a running one, and how to mend it"
)]
pub(crate) struct Cli {
    #[command(subcommand)]
    pub(crate) command: Command,
    #[arg(skip)]
    pub(crate) flags: RoleFlags,
}

impl Cli {
    /// All commands, with the flags that stand for settings.
    fn with_own_flags() -> clap::Command {
        Self::command().mut_subcommands(|command| {
            let flags = flags::of(command.get_name());
            let command = command.args(flags);
            match command.get_name() {
                "store" => {
                    command.mut_subcommand("recover", |recover| recover.args(flags::of("store")))
                }
                _ => command,
            }
        })
    }

    /// Also with the flags of other pickers and routers.
    fn with_flags() -> clap::Command {
        Self::with_own_flags().mut_subcommands(|command| match command.get_name() {
            "standalone" | "epp" => command.args(other_pickers::flags()),
            "gateway" => command.args(other_routers::flags()),
            _ => command,
        })
    }

    /// The environment variables that any command reads, beside those of settings.
    pub(crate) fn variables() -> Vec<String> {
        let root = Self::command();
        let mut names = vec![KEY_VARIABLE.to_owned()];

        let mut commands = vec![&root];
        while let Some(command) = commands.pop() {
            commands.extend(command.get_subcommands());
            let variables = command.get_arguments().filter_map(clap::Arg::get_env);
            names.extend(variables.map(|name| name.to_string_lossy().into_owned()));
        }
        names
    }

    #[expect(clippy::print_stdout, reason = "the script is this command's output")]
    pub(crate) fn print_completion(shell: Shell) -> ExitCode {
        let mut script = Vec::new();
        clap_complete::generate(shell, &mut Self::with_own_flags(), "kvatlas", &mut script);
        print!("{}", String::from_utf8_lossy(&script));
        ExitCode::SUCCESS
    }

    /// Parses the command line. Prints the error and exits if it is wrong.
    pub(crate) fn read() -> Self {
        let args = other_pickers::with_command(std::env::args_os());
        let matches = Self::with_flags().get_matches_from(args);
        Self::from_matches(&matches).unwrap_or_else(|error| error.exit())
    }

    fn from_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let mut cli = Self::from_arg_matches(matches)?;
        let Some((_, of_command)) = matches.subcommand() else {
            return Ok(cli);
        };
        // The flags of a nested command, such as `store recover`, are in its own matches.
        let innermost = of_command
            .subcommand()
            .map_or(of_command, |(_, nested)| nested);

        cli.flags = RoleFlags::of_other_pickers(innermost)?;
        if matches!(cli.command, Command::Gateway(_)) {
            other_routers::apply(innermost, &mut cli.flags)?;
        }
        cli.flags.settings.extend(flags::settings(innermost));
        Ok(cli)
    }
}

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Run all roles in one process on the embedded store.
    #[command(after_help = "Engines connect to the bound socket:\n  \
        vllm serve M --kv-events-config '{\"enable_kv_cache_events\":true,\"publisher\":\"zmq\",\n    \
        \"endpoint\":\"tcp://THIS_HOST:5557\",\"topic\":\"kv@ENGINE_IP:8000@M\"}'\n\
        or are connected to:  --connect tcp://ENGINE_IP:5557,endpoint=ENGINE_IP:8000,model=M,replay=tcp://ENGINE_IP:5558\n\n\
        Every key of the configuration file is also --set section.key=value, or an environment\n\
        variable KVATLAS__SECTION__KEY=value. `kvatlas config print` shows them all.")]
    Standalone(ConfigArgs),
    /// One address for all your engines: each request goes where its prefix is cached.
    #[command(
        after_help = "kvatlas gateway --endpoint 127.0.0.1:8000 --endpoint 127.0.0.1:8001\n\
        then ask http://localhost:8080/v1 as you would ask an engine. Engines that publish their\n\
        KV-cache events to port 5557 are matched exactly, others by what they were sent before."
    )]
    Gateway(ConfigArgs),
    /// Take in the events of engines and append them to a store.
    #[command(
        after_help = "Any number of ingestors may hear the same engines: the store drops what it has.\n\
        Engines connect or are connected to as with `kvatlas standalone`."
    )]
    Ingestor(ConfigArgs),
    /// Answer from a store's index, which is kept in memory.
    Scorer(ConfigArgs),
    /// Pick endpoints for a gateway: Envoy's external processing.
    #[command(
        after_help = "Manifests as for other endpoint pickers of the Gateway API Inference Extension:\n  \
        kvatlas epp --manifests pool.yaml --scorer scorer-1:50051 --scorer scorer-2:50051\n\
        or a fixed list:  kvatlas epp --endpoint 10.0.0.1:8000 --endpoint 10.0.0.2:8000 --scorer scorer:50051"
    )]
    Epp(ConfigArgs),
    /// Run a node of the replicated store, or change which nodes it has.
    #[command(
        after_help = "A node needs a number of its own and an address that others reach it by:\n  \
        kvatlas store --node-id 1 --advertise store-1:7400\n\
        then, once, at any of the first nodes:\n  \
        kvatlas store init --at store-1:7400 --node 1=store-1:7400 --node 2=store-2:7400 --node 3=store-3:7400"
    )]
    Store(StoreArgs),
    /// Try KVAtlas without a GPU: check its predictions against recordings of vLLM, or watch it route (--serve).
    Demo(DemoArgs),
    /// Ask a running scorer how much of a prompt each endpoint would reuse.
    Score(ScoreArgs),
    /// List the endpoints that a running scorer knows.
    Endpoints(AskArgs),
    /// List the endpoints that requests go to; add, drain or remove one; administer their engines.
    #[command(
        after_help = "A drained endpoint gets no new requests and finishes those that it has; `add` ends that.\n  \
        kvatlas pool add http://engine-3:8000\n  \
        kvatlas pool drain engine-3:8000\n  \
        kvatlas pool load-adapter sql /adapters/sql --model qwen"
    )]
    Pool(PoolArgs),
    /// Explain why a request went where it went, or list the latest decisions.
    #[command(
        after_help = "The id is that of the header x-request-id, which gateways log and answer with.\n\
        Exit status: 0 explained, 1 the scorer does not know the request, 2 it cannot be asked."
    )]
    Why(WhyArgs),
    /// Say why tokens were computed, what more cache would give, and what to do.
    #[command(
        after_help = "Beside another router, `kvatlas standalone --endpoint IP:PORT` only listens to the engines.\n\
        The report then has the tokens that one engine computed while another held them."
    )]
    Report(ReportArgs),
    /// Forget an endpoint that is gone, with all it held.
    Forget(ForgetArgs),
    /// Examine a running KVAtlas: what was seen, what was expected, how to mend it.
    #[command(
        after_help = "Exit status: 0 nothing found, 1 warnings or errors found, 2 KVAtlas cannot be reached."
    )]
    Doctor(DoctorArgs),
    /// Check a configuration, or print it with every default filled in.
    Config {
        #[command(subcommand)]
        action: ConfigAction,
    },
    /// Print a script with which a shell completes commands and flags.
    #[command(after_help = "In ~/.bashrc:  source <(kvatlas completion bash)")]
    Completion { shell: Shell },
}

/// Where the configuration comes from.
#[derive(Debug, Clone, Default, Args)]
pub(crate) struct ConfigArgs {
    /// The YAML file.
    #[arg(long, env = "KVATLAS_CONFIG", value_name = "FILE")]
    pub(crate) config: Option<PathBuf>,
    /// One setting, as section.key=value; the value is read as YAML. May be repeated.
    #[arg(long = "set", value_name = "KEY=VALUE")]
    pub(crate) overrides: Vec<String>,
}

#[derive(Debug, Args)]
pub(crate) struct DemoArgs {
    /// Route simulated chats to simulated engines, beside round robin, and serve the dashboard at this
    /// address. The default is 127.0.0.1:8090, and a bare port is on loopback.
    #[arg(long, value_name = "ADDRESS", num_args = 0..=1, default_missing_value = "127.0.0.1:8090", conflicts_with_all = ["all_rows", "json"])]
    pub(crate) serve: Option<String>,
    /// Where the gateway of --serve takes your own requests. The default is port 8080 of the dashboard's
    /// host, or a free port if 8080 is in use.
    #[arg(long, value_name = "ADDRESS", requires = "serve")]
    pub(crate) listen: Option<String>,
    /// A directory with recordings to play instead of the built-in ones.
    #[arg(long, value_name = "DIR")]
    pub(crate) recordings: Option<PathBuf>,
    /// Play only recordings whose name contains this text.
    #[arg(long, value_name = "TEXT")]
    pub(crate) only: Option<String>,
    /// Compute block keys from the blocks' content, or reproduce the engine's own hashes.
    #[arg(long, value_name = "PROFILE", default_value = "content", value_parser = ["content", "engine"])]
    pub(crate) profile: String,
    /// Print every row of the long recording too.
    #[arg(long)]
    pub(crate) all_rows: bool,
    /// Print JSON instead of tables.
    #[arg(long)]
    pub(crate) json: bool,
}

#[derive(Debug, Subcommand)]
pub(crate) enum ConfigAction {
    /// Read the configuration and its files, and report every mistake.
    Check {
        #[command(flatten)]
        source: ConfigArgs,
        /// Also what this role needs of it.
        #[arg(long)]
        role: Option<Role>,
        /// Do not read manifests, keys, clients and ports' certificates: they are on another
        /// machine.
        #[arg(long)]
        no_files: bool,
        /// Print JSON instead of text, also of mistakes.
        #[arg(long)]
        json: bool,
    },
    /// Print the configuration with every default filled in.
    Print {
        #[command(flatten)]
        source: ConfigArgs,
        /// Print JSON instead of YAML.
        #[arg(long)]
        json: bool,
    },
}
