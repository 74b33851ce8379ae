//! The arguments of the commands that query a running process.

use std::convert::Infallible;
use std::path::PathBuf;

use clap::{Args, Subcommand};
use common_server::config::host_port;

use super::EngineAction;

/// What every command takes that asks a running process.
#[derive(Debug, Clone, Default, Args)]
pub(crate) struct AskArgs {
    /// The HTTP address of the process to ask; default: port 8090 of this machine.
    /// Any process answers `doctor`, `why`, `report` and `pool`. `forget` needs an ingestor (port
    /// 7501) or a standalone.
    #[arg(long, global = true, env = "KVATLAS_HTTP", value_name = "URL", value_parser = url)]
    pub(crate) http: Option<String>,
    /// The scorer's gRPC address; default: the one that --http tells, or port 50051 of this machine.
    #[arg(long, global = true, env = "KVATLAS_SERVER", value_name = "URL", value_parser = url)]
    pub(crate) server: Option<String>,
    /// The authority of the certificates at https:// addresses (PEM file); default: those that
    /// the system trusts.
    #[arg(long, global = true, env = "KVATLAS_CA", value_name = "FILE")]
    pub(crate) ca: Option<PathBuf>,
    /// A file with the token to send.
    #[arg(long, global = true, env = "KVATLAS_TOKEN_FILE", value_name = "FILE")]
    pub(crate) token_file: Option<PathBuf>,
    /// Print JSON instead of text.
    #[arg(long, global = true)]
    pub(crate) json: bool,
}

#[derive(Debug, Args)]
pub(crate) struct ScoreArgs {
    #[command(flatten)]
    pub(crate) ask: AskArgs,
    /// The model that the request would name (a LoRA adapter's name is fine); default: the body's.
    #[arg(long, required_unless_present_any = ["chat", "responses", "messages"])]
    pub(crate) model: Option<String>,
    #[command(flatten)]
    pub(crate) input: ScoreInput,
    /// The request's cache salt.
    #[arg(long, env = "KVATLAS_CACHE_SALT", hide_env_values = true)]
    pub(crate) cache_salt: Option<String>,
    /// Only these endpoints, as IP:PORT or CLUSTER/IP:PORT. May be repeated.
    #[arg(long, value_name = "ENDPOINT", value_parser = endpoint, value_delimiter = ',')]
    pub(crate) candidate: Vec<String>,
}

#[derive(Debug, Args)]
#[group(required = true, multiple = false)]
pub(crate) struct ScoreInput {
    /// A completion prompt.
    #[arg(long, value_name = "TEXT")]
    pub(crate) prompt: Option<String>,
    /// An OpenAI chat completion body, as JSON; - reads standard input.
    #[arg(long, value_name = "FILE")]
    pub(crate) chat: Option<PathBuf>,
    /// An OpenAI responses body, as JSON; - reads standard input.
    #[arg(long, value_name = "FILE")]
    pub(crate) responses: Option<PathBuf>,
    /// An Anthropic messages body, as JSON; - reads standard input.
    #[arg(long, value_name = "FILE")]
    pub(crate) messages: Option<PathBuf>,
    /// Token ids.
    #[arg(long, value_name = "ID,ID,...", value_parser = token, value_delimiter = ',', num_args = 1..)]
    pub(crate) tokens: Vec<u32>,
}

#[derive(Debug, Args)]
pub(crate) struct PoolArgs {
    #[command(flatten)]
    pub(crate) ask: AskArgs,
    #[command(subcommand)]
    pub(crate) action: Option<PoolAction>,
}

#[derive(Debug, Subcommand)]
pub(crate) enum PoolAction {
    /// End an endpoint's drain, or add it here: IP:PORT, HOST:PORT or a URL, each also with =NAME.
    Add { endpoint: String },
    /// Stop all pickers of its pool sending an endpoint new requests; says how many it still has.
    Drain {
        endpoint: String,
        /// Drain it only at the gateway or picker that is asked, until that process ends.
        #[arg(long)]
        this_picker: bool,
        /// End when its requests have ended and no engine is told to fetch from it any more.
        #[arg(long)]
        wait: bool,
    },
    /// Take out an endpoint that was added here or by a flag.
    Remove { endpoint: String },
    #[command(flatten)]
    Engines(EngineAction),
}

#[derive(Debug, Args)]
pub(crate) struct WhyArgs {
    #[command(flatten)]
    pub(crate) ask: AskArgs,
    /// The request's id; none: the latest requests are listed.
    pub(crate) request_id: Option<String>,
    /// Only requests whose API key has this name.
    #[arg(long, value_name = "NAME")]
    pub(crate) key: Option<String>,
    /// Only requests of this tenant.
    #[arg(long, value_name = "NAME")]
    pub(crate) tenant: Option<String>,
    /// Only requests of this conversation: the client's id for it, or the label that `why` shows.
    #[arg(long, value_name = "ID")]
    pub(crate) conversation: Option<String>,
}

#[derive(Debug, Args)]
pub(crate) struct ReportArgs {
    #[command(flatten)]
    pub(crate) ask: AskArgs,
    /// How far the report goes back, 1 to 60.
    #[arg(long, default_value_t = 60, value_parser = clap::value_parser!(u8).range(1..=60))]
    pub(crate) minutes: u8,
}

#[derive(Debug, Args)]
pub(crate) struct ForgetArgs {
    #[command(flatten)]
    pub(crate) ask: AskArgs,
    /// The endpoint, as CLUSTER/IP:PORT or as `kvatlas endpoints` prints it, or its URL.
    #[arg(value_parser = endpoint)]
    pub(crate) endpoint: String,
    /// Only this data-parallel rank.
    #[arg(long)]
    pub(crate) rank: Option<u32>,
}

#[derive(Debug, Args)]
pub(crate) struct DoctorArgs {
    #[command(flatten)]
    pub(crate) ask: AskArgs,
    /// The HTTP address of an ingestor, if the ingestors do not report to the scorers. Repeat it for
    /// each of them.
    #[arg(
        long,
        env = "KVATLAS_INGESTORS",
        value_name = "URL",
        value_parser = url,
        value_delimiter = ','
    )]
    pub(crate) ingestor: Vec<String>,
    /// The HTTP address of another process that does not report to the scorers, such as a store's
    /// node (port 7401). May be repeated.
    #[arg(
        long,
        env = "KVATLAS_PROCESSES",
        value_name = "URL",
        value_parser = url,
        value_delimiter = ','
    )]
    pub(crate) process: Vec<String>,
    /// A running engine's OpenAI URL: compare templates and tokenizers with it.
    #[arg(long, value_name = "URL", value_parser = url)]
    pub(crate) engine: Option<String>,
    /// A file with that engine's API key. Without it, the variable KVATLAS_ENGINE_KEY is used.
    #[arg(long, value_name = "FILE", requires = "engine")]
    pub(crate) engine_key_file: Option<PathBuf>,
    /// The model to compare on that engine.
    #[arg(long, requires = "engine")]
    pub(crate) model: Option<String>,
    /// Report publishers that have been silent for longer than this many seconds; default: 300.
    #[arg(long, value_name = "SECONDS")]
    pub(crate) silent_after: Option<u64>,
}

/// Accepts what [`host_port::tidy`] does. Paths can be appended to the result.
fn url(text: &str) -> Result<String, Infallible> {
    let text = host_port::plain(text);
    if text.contains("://") {
        return Ok(text);
    }
    Ok(format!("http://{text}"))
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
    fn an_address_needs_no_scheme() {
        assert_eq!(url("10.0.0.1:8090"), Ok("http://10.0.0.1:8090".to_owned()));
        assert_eq!(url("8090"), Ok("http://127.0.0.1:8090".to_owned()));
        assert_eq!(endpoint("https://a:1/v1"), Ok("a:1".to_owned()));
        assert_eq!(url("https://x/"), Ok("https://x".to_owned()));
    }
}
