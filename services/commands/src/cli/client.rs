//! The arguments of the commands that query a running process.

use std::convert::Infallible;
use std::path::PathBuf;

use clap::{Args, Subcommand};
use common_server::config::host_port;

use super::EngineAction;
use crate::addresses::url_of;

/// The heading that keeps these shared flags below a command's own in its help.
const CONNECTION: &str = "Connection";

/// What every command takes that asks a running process.
#[derive(Debug, Clone, Default, Args)]
pub struct ConnectionArgs {
    /// The HTTP address of a running KVAtlas process. Default: port 8090 of this machine, and then
    /// the default ports of the other roles.
    #[arg(long, global = true, env = "KVATLAS_HTTP", value_name = "URL", value_parser = url)]
    #[arg(help_heading = CONNECTION)]
    pub(crate) http: Option<String>,
    /// The scorer's gRPC address. Default: discovered through --http, or port 50051 of this
    /// machine.
    #[arg(long, global = true, env = "KVATLAS_SERVER", value_name = "URL", value_parser = url)]
    #[arg(help_heading = CONNECTION)]
    pub(crate) server: Option<String>,
    /// The deployment's configuration file, which supplies the defaults of --http and --ca.
    // KVATLAS_CONFIG is not read, because `doctor` must work while that file has a mistake.
    #[arg(long, global = true, value_name = "FILE")]
    #[arg(help_heading = CONNECTION)]
    pub(crate) config: Option<PathBuf>,
    /// The CA certificate (PEM file) that verifies https:// addresses. Default: the system's CAs.
    #[arg(long, global = true, env = "KVATLAS_CA", value_name = "FILE")]
    #[arg(help_heading = CONNECTION)]
    pub(crate) ca: Option<PathBuf>,
    /// A file with the bearer token to authenticate with.
    #[arg(long, global = true, env = "KVATLAS_TOKEN_FILE", value_name = "FILE")]
    #[arg(help_heading = CONNECTION)]
    pub(crate) token_file: Option<PathBuf>,
    /// Print JSON instead of text.
    #[arg(long, global = true)]
    pub(crate) json: bool,
}

#[derive(Debug, Args)]
pub struct ScoreArgs {
    #[command(flatten)]
    pub(crate) ask: ConnectionArgs,
    /// The name of the model or LoRA adapter. Default: the model in the request body.
    #[arg(long, required_unless_present_any = ["chat", "responses", "messages"])]
    pub(crate) model: Option<String>,
    #[command(flatten)]
    pub(crate) input: ScoreInput,
    /// The request's cache salt.
    #[arg(long, env = "KVATLAS_CACHE_SALT", hide_env_values = true)]
    pub(crate) cache_salt: Option<String>,
    /// Score only this endpoint, given as IP:PORT or CLUSTER/IP:PORT. May be repeated.
    #[arg(long, value_name = "ENDPOINT", value_parser = endpoint, value_delimiter = ',')]
    pub(crate) candidate: Vec<String>,
}

#[derive(Debug, Args)]
#[group(required = true, multiple = false)]
pub(crate) struct ScoreInput {
    /// The text of a completion prompt.
    #[arg(long, visible_alias = "text", value_name = "TEXT")]
    pub(crate) prompt: Option<String>,
    /// A JSON file with an OpenAI Chat Completions request, or - for standard input.
    #[arg(long, value_name = "FILE")]
    pub(crate) chat: Option<PathBuf>,
    /// A JSON file with an OpenAI Responses request, or - for standard input.
    #[arg(long, value_name = "FILE")]
    pub(crate) responses: Option<PathBuf>,
    /// A JSON file with an Anthropic Messages request, or - for standard input.
    #[arg(long, value_name = "FILE")]
    pub(crate) messages: Option<PathBuf>,
    /// The prompt as token IDs.
    #[arg(long, value_name = "ID,ID,...", value_parser = token, value_delimiter = ',', num_args = 1..)]
    pub(crate) tokens: Vec<u32>,
}

#[derive(Debug, Args)]
pub struct PoolArgs {
    #[command(flatten)]
    pub(crate) ask: ConnectionArgs,
    #[command(subcommand)]
    pub(crate) action: Option<PoolAction>,
}

#[derive(Debug, Subcommand)]
pub(crate) enum PoolAction {
    /// Add an engine to this gateway or picker, or end the engine's drain.
    Add {
        /// IP:PORT, HOST:PORT or a URL, optionally followed by =NAME.
        endpoint: String,
    },
    /// Stop all pickers from sending new requests to an engine, and show its in-flight requests.
    Drain {
        /// The engine's name, address or URL, as `kvatlas pool` lists it.
        endpoint: String,
        /// Drain the engine only at the gateway or picker that --http names, until that process
        /// exits.
        #[arg(long)]
        this_picker: bool,
        /// Wait until the engine has no in-flight requests and is not needed as a P2P source.
        #[arg(long)]
        wait: bool,
    },
    /// Remove an engine that was added with `pool add` or with a flag.
    Remove {
        /// The engine's name, address or URL, as `kvatlas pool` lists it.
        endpoint: String,
    },
    #[command(flatten)]
    Engines(EngineAction),
}

#[derive(Debug, Args)]
pub struct WhyArgs {
    #[command(flatten)]
    pub(crate) ask: ConnectionArgs,
    /// The request ID, or its beginning. If omitted, the latest requests are listed.
    pub(crate) request_id: Option<String>,
    /// List only requests whose API key has this name.
    #[arg(long, value_name = "NAME")]
    pub(crate) key: Option<String>,
    /// List only requests of this tenant.
    #[arg(long, value_name = "NAME")]
    pub(crate) tenant: Option<String>,
    /// List only requests of this conversation, given as the client's conversation ID or as the
    /// label that `why` shows.
    #[arg(long, value_name = "ID")]
    pub(crate) conversation: Option<String>,
}

#[derive(Debug, Args)]
pub struct ReportArgs {
    #[command(flatten)]
    pub(crate) ask: ConnectionArgs,
    /// The number of minutes that the report covers, from 1 to 60.
    #[arg(long, default_value_t = 60, value_parser = clap::value_parser!(u8).range(1..=60))]
    pub(crate) minutes: u8,
}

#[derive(Debug, Args)]
pub struct ForgetArgs {
    #[command(flatten)]
    pub(crate) ask: ConnectionArgs,
    /// The endpoint, as CLUSTER/IP:PORT (see `kvatlas endpoints`) or as a URL.
    #[arg(value_parser = endpoint)]
    pub(crate) endpoint: String,
    /// Remove only this data-parallel rank.
    #[arg(long)]
    pub(crate) rank: Option<u32>,
}

#[derive(Debug, Args)]
pub struct DoctorArgs {
    #[command(flatten)]
    pub(crate) ask: ConnectionArgs,
    /// List every engine and process. By default, findings with the same fix are merged.
    #[arg(long)]
    pub(crate) all: bool,
    /// The HTTP address of an ingestor. Needed once for each ingestor if the ingestors do not
    /// report to the scorers.
    #[arg(
        long,
        env = "KVATLAS_INGESTORS",
        value_name = "URL",
        value_parser = url,
        value_delimiter = ','
    )]
    pub(crate) ingestor: Vec<String>,
    /// The HTTP address of another process that does not report to the scorers, such as a store
    /// node (port 7401). May be repeated.
    #[arg(
        long,
        env = "KVATLAS_PROCESSES",
        value_name = "URL",
        value_parser = url,
        value_delimiter = ','
    )]
    pub(crate) process: Vec<String>,
    /// Check that KVAtlas tokenizes prompts the same way as the engine at this URL.
    #[arg(long, value_name = "URL", value_parser = url)]
    pub(crate) engine: Option<String>,
    /// A file with the API key for --engine. Default: the environment variable KVATLAS_ENGINE_KEY.
    #[arg(long, value_name = "FILE", requires = "engine")]
    pub(crate) engine_key_file: Option<PathBuf>,
    /// The name that the certificate of --engine must have. Default: the URL's host.
    #[arg(long, value_name = "NAME", requires = "engine")]
    pub(crate) engine_server_name: Option<String>,
    /// The model to check with --engine.
    #[arg(long, requires = "engine")]
    pub(crate) model: Option<String>,
    /// Report engines that no ingestor has had contact with for this many seconds. Default: 300.
    #[arg(long, value_name = "SECONDS")]
    pub(crate) silent_after: Option<u64>,
}

/// Accepts what [`host_port::tidy`] does. Paths can be appended to the result.
fn url(text: &str) -> Result<String, Infallible> {
    Ok(url_of(text))
}

/// An endpoint as the index names it, also from its URL.
fn endpoint(text: &str) -> Result<String, Infallible> {
    let text = host_port::plain(text);
    Ok(text.trim_start_matches("https://").to_owned())
}

/// One of a list such as `[1, 2]`.
fn token(text: &str) -> Result<u32, std::num::ParseIntError> {
    text.trim_matches([' ', '\n', '[', ']']).parse()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn address_flags_need_no_url_scheme() {
        assert_eq!(url("10.0.0.1:8090"), Ok("http://10.0.0.1:8090".to_owned()));
        assert_eq!(url("8090"), Ok("http://127.0.0.1:8090".to_owned()));
        assert_eq!(endpoint("https://a:1/v1"), Ok("a:1".to_owned()));
        assert_eq!(url("https://x/"), Ok("https://x".to_owned()));
    }
}
