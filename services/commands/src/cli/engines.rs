//! The arguments of the commands of `kvatlas pool` that administer engines.

use clap::{Args, Subcommand};
use common_engine::Action;
use router_admin::Administration;
use serde_json::Value;

#[derive(Debug, Subcommand)]
pub(crate) enum EngineAction {
    /// Load a LoRA adapter on the engines, or replace one.
    ///
    /// To replace an adapter, give another path, or unload it first. The engines are then paused and
    /// their caches emptied, as for `load-weights`.
    LoadAdapter {
        /// The adapter's name, which requests use as their model. Clients that reach SGLang directly
        /// must use BASE_MODEL:NAME.
        name: String,
        /// The path from which the engines read the adapter.
        path: String,
        #[command(flatten)]
        target: EngineSelectionArgs,
    },
    /// Unload a LoRA adapter from the engines.
    UnloadAdapter {
        /// The adapter's name.
        name: String,
        #[command(flatten)]
        target: EngineSelectionArgs,
    },
    /// Pause the engines and abort their running requests. At vLLM, this empties the caches.
    ///
    /// vLLM empties the same caches as with `reset --offloaded`.
    Pause(EngineSelectionArgs),
    /// Load new model weights on the engines, and empty their caches.
    ///
    /// New requests are held back or refused meanwhile. An engine that is paused stays paused.
    LoadWeights {
        /// The path from which the engines read the weights.
        path: String,
        #[command(flatten)]
        target: EngineSelectionArgs,
    },
    /// Resume paused engines.
    Resume(EngineSelectionArgs),
    /// Clear the prefix caches of paused or idle engines.
    Reset {
        /// Also empty the cache of vLLM's KV connector: its CPU tier, or a whole Mooncake store or
        /// LMCache server. Files and objects stay.
        #[arg(long)]
        offloaded: bool,
        #[command(flatten)]
        target: EngineSelectionArgs,
    },
    /// Send a POST request to any path of the engines.
    Post {
        /// The URL path, such as '/pause?mode=keep'.
        path: String,
        /// The JSON request body. Default: {}.
        #[arg(value_parser = |text: &str| text.parse::<Value>())]
        body: Option<Value>,
        #[command(flatten)]
        target: EngineSelectionArgs,
    },
}

#[derive(Debug, Args)]
pub(crate) struct EngineSelectionArgs {
    /// Select only the engines that serve this model. Default: all engines.
    #[arg(long, conflicts_with = "engine")]
    model: Option<String>,
    /// Select only the engine with this name, address or URL.
    #[arg(long, value_name = "ENDPOINT")]
    engine: Option<String>,
    /// Go on although a cache tier would keep old blocks, or other engines would lose theirs, because
    /// you have seen to that.
    #[arg(long)]
    caches_handled: bool,
    /// How long to wait for each step at an engine, in seconds.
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
            EngineAction::Reset {
                offloaded: false,
                target,
            } => (Action::Reset, target),
            EngineAction::Reset {
                offloaded: true,
                target,
            } => (Action::ResetOffloaded, target),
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
            caches_handled: target.caches_handled,
            action,
        }
    }
}
