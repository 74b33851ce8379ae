//! The arguments of the commands of `kvatlas pool` that administer engines.

use clap::{Args, Subcommand};
use common_engine::Action;
use router_admin::Administration;
use serde_json::Value;

#[derive(Debug, Subcommand)]
pub(crate) enum EngineAction {
    /// Load a LoRA adapter on engines, from a path that they can read.
    LoadAdapter {
        name: String,
        path: String,
        #[command(flatten)]
        target: Target,
    },
    /// Unload a LoRA adapter from engines.
    UnloadAdapter {
        name: String,
        #[command(flatten)]
        target: Target,
    },
    /// Pause engines. Their running requests are aborted.
    Pause(Target),
    /// Load the model's weights on engines, from a path that they can read.
    LoadWeights {
        path: String,
        #[command(flatten)]
        target: Target,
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
        target: Target,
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
    #[arg(long, value_name = "SECONDS", default_value_t = Administration::default_timeout_s())]
    timeout: u32,
}

impl From<EngineAction> for Administration {
    fn from(command: EngineAction) -> Self {
        let (action, target) = match command {
            EngineAction::LoadAdapter { name, path, target } => {
                (Action::LoadAdapter { name, path }, target)
            }
            EngineAction::UnloadAdapter { name, target } => {
                (Action::UnloadAdapter { name }, target)
            }
            EngineAction::Pause(target) => (Action::Pause, target),
            EngineAction::LoadWeights { path, target } => (Action::LoadWeights { path }, target),
            EngineAction::Resume(target) => (Action::Resume, target),
            EngineAction::Reset(target) => (Action::Reset, target),
            EngineAction::Post { path, body, target } => (Action::Post { path, body }, target),
        };

        let engines = match (target.model, target.engine) {
            (Some(model), _) => format!("model={model}"),
            (None, Some(engine)) => engine,
            (None, None) => "all".to_owned(),
        };
        Self {
            engines,
            timeout_s: target.timeout,
            action,
        }
    }
}
