//! The commands of `kvatlas pool` that administer engines.

use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use clap::{Args, Subcommand};
use common_engine::Action;
use router_monitor::{Administered, EngineOutcome};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::commands::table::Table;
use crate::config::cli::AskArgs;

const TIMEOUT_S: u32 = 600;

/// What the process may take beyond its engines.
const MARGIN: Duration = Duration::from_secs(10);

/// The most characters of an engine's answer in the table.
const ANSWER_CHARS: usize = 200;

/// The body of `POST /v1/pool/administer`.
#[derive(Serialize, Deserialize)]
pub(crate) struct Administration {
    /// `all`, `model=NAME` or one engine.
    pub(crate) engines: String,
    #[serde(default = "timeout_s")]
    pub(crate) timeout_s: u32,
    #[serde(flatten)]
    pub(crate) action: Action,
}

fn timeout_s() -> u32 {
    TIMEOUT_S
}

#[derive(Debug, Subcommand)]
pub(crate) enum EngineAction {
    /// Load a LoRA adapter on engines, from a path that they can read.
    LoadAdapter {
        name: String,
        path: String,
        #[command(flatten)]
        at: Target,
    },
    /// Unload a LoRA adapter from engines.
    UnloadAdapter {
        name: String,
        #[command(flatten)]
        at: Target,
    },
    /// Pause engines. Their running requests are aborted.
    Pause(Target),
    /// Load the model's weights on engines, from a path that they can read.
    LoadWeights {
        path: String,
        #[command(flatten)]
        at: Target,
    },
    /// Resume paused engines.
    Resume(Target),
    /// Empty engines' prefix caches.
    Reset(Target),
    /// Send engines a POST to any path, such as '/pause?mode=keep'.
    Post {
        path: String,
        /// JSON; default: {}.
        #[arg(value_parser = |text: &str| text.parse::<Value>())]
        body: Option<Value>,
        #[command(flatten)]
        at: Target,
    },
}

#[derive(Debug, Args)]
pub(crate) struct Target {
    /// Only the engines that have this model; default: all.
    #[arg(long, conflicts_with = "engine")]
    model: Option<String>,
    /// Only this engine: its name, address or URL.
    #[arg(long, value_name = "ENDPOINT")]
    engine: Option<String>,
    /// How long an engine may take.
    #[arg(long, value_name = "SECONDS", default_value_t = TIMEOUT_S)]
    timeout: u32,
}

impl From<EngineAction> for Administration {
    fn from(typed: EngineAction) -> Self {
        let (action, at) = match typed {
            EngineAction::LoadAdapter { name, path, at } => {
                (Action::LoadAdapter { name, path }, at)
            }
            EngineAction::UnloadAdapter { name, at } => (Action::UnloadAdapter { name }, at),
            EngineAction::Pause(at) => (Action::Pause, at),
            EngineAction::LoadWeights { path, at } => (Action::LoadWeights { path }, at),
            EngineAction::Resume(at) => (Action::Resume, at),
            EngineAction::Reset(at) => (Action::Reset, at),
            EngineAction::Post { path, body, at } => (Action::Post { path, body }, at),
        };
        let engines = at.model.map(|model| format!("model={model}")).or(at.engine);
        Self {
            engines: engines.unwrap_or_else(|| "all".to_owned()),
            timeout_s: at.timeout,
            action,
        }
    }
}

/// Prints each engine's outcome. Exits with status 1 unless all have succeeded.
#[expect(
    clippy::print_stdout,
    reason = "the outcomes are this command's output"
)]
pub(crate) async fn run(ask: &AskArgs, action: EngineAction) -> Result<ExitCode> {
    let url = format!("{}/v1/pool/administer", ask.http_url());
    let asked = Administration::from(action);
    let timeout = Duration::from_secs(asked.timeout_s.into()) + MARGIN;
    let body = Some(serde_json::to_string(&asked)?);
    let (status, text) = ask.http_within(timeout, "POST", url.clone(), body).await?;
    if status == 404 && !text.contains("engine") {
        bail!("{url}: no pool there; ask a gateway, a picker, or a standalone with endpoints");
    }
    if status != 200 {
        bail!("{url}: {status}: {}", text.trim());
    }
    let outcomes: Administered =
        serde_json::from_str(&text).with_context(|| format!("the answer of {url}"))?;
    let mut table = Table::new(["endpoint", "address", "outcome", "answer"]);
    for outcome in &outcomes.engines {
        table.row(row(outcome));
    }
    match ask.json {
        true => println!("{}", text.trim()),
        false => print!("{}", table.render()),
    }
    Ok(ExitCode::from(u8::from(!outcomes.is_ok())))
}

fn row(outcome: &EngineOutcome) -> [String; 4] {
    let said = match (&outcome.error, &outcome.body) {
        (Some(error), _) => error.clone(),
        (None, Value::String(text)) => format!("{:.ANSWER_CHARS$}", text.trim()),
        (None, body) => format!("{:.ANSWER_CHARS$}", body.to_string()),
    };
    let verdict = match (outcome.ok, outcome.status) {
        (true, _) => "ok".to_owned(),
        (false, Some(status)) => format!("failed ({status})"),
        (false, None) => "failed".to_owned(),
    };
    let address = outcome.address.to_string();
    [outcome.name.clone(), address, verdict, said]
}
