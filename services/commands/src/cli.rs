//! The command line: subcommands, flags and help texts.

mod client;
mod engines;
mod flags;
mod help_layout;
mod other_pickers;
mod other_routers;
mod store;

use std::path::PathBuf;
use std::process::ExitCode;

use clap::{ArgMatches, Args, CommandFactory, FromArgMatches, Parser, Subcommand};
use clap_complete::Shell;
use services_config::{ConfigArgs, Role};

pub use self::client::ConnectionArgs;
pub(crate) use self::client::{
    DoctorArgs, ForgetArgs, PoolAction, PoolArgs, ReportArgs, ScoreArgs, ScoreInput, WhyArgs,
};
pub(crate) use self::engines::EngineAction;
pub use self::other_pickers::ParsedRoleFlags;
pub(crate) use self::store::AdminArgs;
pub use self::store::{StoreAction, StoreArgs};

/// The environment variable with the API key for `kvatlas doctor --engine`.
pub(crate) const KEY_VARIABLE: &str = "KVATLAS_ENGINE_KEY";

/// The parsed command line.
#[derive(Debug, Parser)]
#[command(
    name = "kvatlas",
    version,
    about = "KVAtlas is a KV-cache index and router for LLM inference engines such as vLLM and SGLang",
    long_about = "KVAtlas is a KV-cache index and router for LLM inference engines such as vLLM and SGLang.\n\n\
                  It builds an index of the engines' prefix caches from their KV events, and routes each \
                  request by cached prefix and load to lower the time to first token (TTFT). It runs as a \
                  gateway, as an endpoint picker behind Envoy, or beside your own scheduler.",
    after_help = "Start here:\n  \
                  kvatlas demo --replicated --serve    try the replicated index and Score\n  \
                  kvatlas demo --serve                 try the router, without a GPU\n  \
                  kvatlas gateway --endpoint IP:PORT   route to your engines, on port 8080\n  \
                  kvatlas standalone                   serve Envoy or your own scheduler\n  \
                  kvatlas doctor                       diagnose a running deployment"
)]
pub struct Cli {
    #[command(subcommand)]
    pub command: Command,
    #[arg(skip)]
    pub flags: ParsedRoleFlags,
}

impl Cli {
    /// All commands, with the flags that stand for settings.
    fn with_own_flags() -> clap::Command {
        Self::command().mut_subcommands(|command| {
            let name = command.get_name().to_owned();
            let command = flags::add_to(command, &name);
            match name.as_str() {
                "store" => {
                    command.mut_subcommand("recover", |recover| flags::add_to(recover, "store"))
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
    pub fn variables() -> Vec<String> {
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

    /// Parses the command line. Prints the error and exits if it is wrong. `--version` prints
    /// `long_version`.
    pub fn read(long_version: &'static str) -> Self {
        let args = other_pickers::with_command(std::env::args_os());
        let matches = Self::with_flags()
            .long_version(long_version)
            .get_matches_from(args);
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

        cli.flags = ParsedRoleFlags::of_other_pickers(innermost)?;
        if matches!(cli.command, Command::Gateway(_)) {
            other_routers::apply(innermost, &mut cli.flags)?;
        }
        cli.flags.settings.extend(flags::settings(innermost));
        Ok(cli)
    }
}

#[derive(Debug, Subcommand)]
pub enum Command {
    /// Run the ingestor, store, scorer and endpoint picker in one process, without a proxy.
    #[command(
        after_help = "KVAtlas finds the KV event sockets of SGLang and of vLLM 0.31 or later:\n  \
        kvatlas standalone --endpoint ENGINE_IP:8000\n\
        With that flag or --allow events=ENGINE_IP, it can also publish to port 5557:\n  \
        vllm serve M --kv-events-config '{\"enable_kv_cache_events\":true,\n    \
        \"publisher\":\"zmq\",\"endpoint\":\"tcp://THIS_HOST:5557\",\n    \
        \"topic\":\"kv@ENGINE_IP:8000@M\"}'\n\
        Or you can name the engine's sockets yourself:\n  \
        --connect tcp://IP:5557,endpoint=IP:8000,model=M,replay=tcp://IP:5558\n\n\
        Any setting can also be given as --set section.key=value, or as an environment \
        variable KVATLAS__SECTION__KEY=value. `kvatlas config print` lists all settings."
    )]
    Standalone(ConfigArgs),
    /// Run an OpenAI-compatible gateway that routes requests by KV cache and load.
    #[command(after_help = "Example:\n  \
        kvatlas gateway --endpoint 127.0.0.1:8000 --endpoint 127.0.0.1:8001\n\n\
        Clients use http://localhost:8080/v1, and the dashboard is at http://localhost:8090. \
        If an engine publishes KV events, KVAtlas knows exactly what it has cached. Otherwise \
        KVAtlas estimates the cache from the prompts that it has sent to the engine.")]
    Gateway(ConfigArgs),
    /// Run an ingestor, which writes the engines' KV events to a store.
    #[command(
        after_help = "Several ingestors may subscribe to the same engine, because the store drops duplicates. \
        `kvatlas standalone --help` shows the ways to connect engines."
    )]
    Ingestor(ConfigArgs),
    /// Run a scorer, which looks up how much of a prompt each engine has cached.
    Scorer(ConfigArgs),
    /// Run an endpoint picker (EPP) for Envoy and the Gateway API Inference Extension.
    #[command(
        after_help = "With manifests of the Gateway API Inference Extension:\n  \
        kvatlas epp --manifests pool.yaml \\\n    \
        --scorer scorer-1:50051 --scorer scorer-2:50051\n\
        With a fixed list of engines:\n  \
        kvatlas epp --endpoint 10.0.0.1:8000 --endpoint 10.0.0.2:8000 \\\n    \
        --scorer scorer:50051"
    )]
    Epp(ConfigArgs),
    /// Run a node of the replicated Raft store, or manage the store's nodes.
    #[command(
        after_help = "Start each node with a unique ID and the address at which others reach it:\n  \
        kvatlas store --node-id 1 --advertise store-1:7400\n\
        Then create the store once, through any of these nodes:\n  \
        kvatlas store init --at store-1:7400 \\\n    \
        --node 1=store-1:7400 --node 2=store-2:7400 --node 3=store-3:7400"
    )]
    Store(StoreArgs),
    /// Try KVAtlas without a GPU: check its predictions against recordings of vLLM, watch it route (--serve),
    /// or run the replicated index (--replicated).
    Demo(DemoArgs),
    #[command(flatten)]
    Client(ClientCommand),
}

#[derive(Debug, Subcommand)]
pub enum ClientCommand {
    /// Show how many tokens of a prompt each engine has cached.
    Score(ScoreArgs),
    /// List the engines in the cache index, with their block counts and trust.
    Endpoints(ConnectionArgs),
    /// List, add, drain, remove or administer the engines that requests are routed to.
    #[command(
        after_help = "Without a subcommand, this lists the engines. A drained engine finishes its in-flight \
        requests and gets no new ones until `add` ends the drain.\n\n\
        Examples:\n  \
        kvatlas pool add http://engine-3:8000\n  \
        kvatlas pool drain engine-3:8000\n  \
        kvatlas pool load-adapter sql /adapters/sql --model qwen"
    )]
    Pool(PoolArgs),
    /// Explain how a request was routed, or list the latest routing decisions.
    #[command(
        after_help = "The request ID is in the x-request-id response header and in the gateway's log.\n\
        Exit status: 0 on success, 1 if the request is unknown, 2 if the scorer cannot be queried."
    )]
    Why(WhyArgs),
    /// Report the cache hit rate, the causes of misses, and what a larger cache would gain.
    #[command(
        after_help = "To evaluate another router, run `kvatlas standalone --endpoint IP:PORT` beside it. \
        The report then counts the tokens that one engine computed while another had them cached."
    )]
    Report(ReportArgs),
    /// Remove a stopped engine and all its blocks from the cache index.
    #[command(
        after_help = "--http must name an ingestor (port 7501) or `kvatlas standalone`. \
        Without --http or --config, this command tries only port 8090 of this machine."
    )]
    Forget(ForgetArgs),
    /// Diagnose a running deployment, and suggest a fix for each problem.
    #[command(
        after_help = "Exit status: 0 without findings, 1 with warnings or errors, 2 if KVAtlas cannot be reached."
    )]
    Doctor(DoctorArgs),
    /// Validate a configuration, or print it with all defaults filled in.
    Config {
        #[command(subcommand)]
        action: ConfigAction,
    },
    /// Print a shell completion script.
    #[command(after_help = "Add this to ~/.bashrc:  source <(kvatlas completion bash)")]
    Completion { shell: Shell },
    /// Fill the Helm chart's Secret of credentials, unless it has some. The chart's Job runs this.
    #[command(hide = true)]
    FillSecret {
        /// The Secret that the pods mount.
        name: String,
        /// The Secret with new credentials.
        #[arg(long)]
        seed: String,
    },
    /// Tell this container's gateway to send its clients elsewhere, and wait. The Helm chart's pods run this before SIGTERM.
    #[command(hide = true)]
    Sleep {
        /// How long to wait.
        seconds: u64,
    },
}

#[derive(Debug, Args)]
pub struct DemoArgs {
    /// Run the replicated index as seven processes, call Score, and kill the store's leader and a scorer.
    /// With --serve, the index then stays up for your own calls.
    #[arg(long, conflicts_with_all = ["recordings", "only", "profile", "all_rows", "json"])]
    pub replicated: bool,
    /// Route simulated chats to simulated engines, beside round robin, and serve the dashboard at this
    /// address. The default is 127.0.0.1:8090, and a bare port is on loopback. Any other host opens the
    /// demo to everybody.
    #[arg(long, value_name = "ADDRESS", num_args = 0..=1, default_missing_value = "127.0.0.1:8090", conflicts_with_all = ["all_rows", "json"])]
    pub serve: Option<String>,
    /// Where the gateway of --serve takes your own requests. The default is port 8080 of the dashboard's
    /// host, or a free port if 8080 is in use. With --replicated, the gRPC address of Score, by default
    /// port 50051 beside a dashboard on 8090.
    #[arg(long, value_name = "ADDRESS", requires = "serve")]
    pub listen: Option<String>,
    /// A directory with recordings to play instead of the built-in ones.
    #[arg(long, value_name = "DIR")]
    pub recordings: Option<PathBuf>,
    /// Play only recordings whose name contains this text.
    #[arg(long, value_name = "TEXT")]
    pub only: Option<String>,
    /// Compute block keys from the blocks' content, or reproduce the engine's own hashes.
    #[arg(long, value_name = "PROFILE", default_value = "content", value_parser = ["content", "engine"])]
    pub profile: String,
    /// Print every row of the long recording too.
    #[arg(long)]
    pub all_rows: bool,
    /// Print JSON instead of tables.
    #[arg(long)]
    pub json: bool,
}

#[derive(Debug, Subcommand)]
pub enum ConfigAction {
    /// Validate the configuration and the files that it names, and report all errors.
    Check {
        #[command(flatten)]
        source: ConfigArgs,
        /// Also check the requirements of this role.
        #[arg(long)]
        role: Option<Role>,
        /// Skip manifests, API keys, the list of clients and server certificates, to check a
        /// configuration for another machine.
        #[arg(long)]
        no_files: bool,
        /// Print the result, including errors, as JSON.
        #[arg(long)]
        json: bool,
    },
    /// Print the configuration with all defaults filled in.
    Print {
        #[command(flatten)]
        source: ConfigArgs,
        /// Print JSON instead of YAML.
        #[arg(long)]
        json: bool,
    },
}
