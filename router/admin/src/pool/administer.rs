//! `POST /v1/pool/administer`: sends an administrative action, such as loading a LoRA adapter, to all
//! engines or to selected ones.

use std::sync::Arc;
use std::time::Duration;

use axum::Json;
use axum::extract::State;
use axum::http::StatusCode;
use axum::http::uri::PathAndQuery;
use common_engine::Action;
use common_server::access::Caller;
use ipnet::IpNet;
use pool_monitor::{AdminCallTargets, EngineAdminCallResult, Engines};
use serde::{Deserialize, Serialize};
use tokio::sync::Semaphore;

use super::PoolAdmin;
use super::refusals::Checks;
use super::tiers::{IndexLister, IndexedEngine, TierEvidence};
use super::weights::{Sender, WeightsChange, replaces_adapter};
use crate::operators::{HttpError, authorize};

/// The longest time that a look at the index delays a command.
const INDEX_TIMEOUT: Duration = Duration::from_secs(5);

/// The body of `POST /v1/pool/administer`.
#[derive(Serialize, Deserialize)]
pub struct Administration {
    /// `all`, `model=NAME` or one engine.
    pub engines: String,
    /// How long an engine may take for each step.
    #[serde(default = "Administration::default_timeout_s")]
    pub timeout_s: u32,
    /// The operator has seen to the caches that the action cannot empty, or empties for other engines too.
    #[serde(default)]
    pub caches_handled: bool,
    #[serde(flatten)]
    pub action: Action,
}

impl Administration {
    /// The most requests that an engine gets for one action.
    pub const STEPS_MAX: u32 = 5;

    #[must_use]
    pub const fn default_timeout_s() -> u32 {
        600
    }
}

/// The answer to `POST /v1/pool/administer`.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct AdministrationOutcome {
    /// Sorted by address. After several steps, an engine has its first failure, or else its answer to the load.
    pub engines: Vec<EngineAdminCallResult>,
    /// The names of the engines that remain paused. Only a change of weights has this list.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub paused: Option<Vec<String>>,
    /// What a failed step has left behind, and what to do.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub problems: Vec<String>,
}

impl AdministrationOutcome {
    #[must_use]
    pub fn is_ok(&self) -> bool {
        self.engines.iter().all(|engine| engine.ok)
    }
}

pub(super) struct Administrator {
    engines: Arc<Engines>,
    operators: Vec<IpNet>,
    index: Arc<dyn IndexLister>,
    /// One change of weights at a time. A second would take the first one's pause for the operator's.
    change_permit: Semaphore,
}

/// The status is 200 whatever the engines have answered, and 409 for a refusal before any change.
pub(super) async fn administer(
    State(administrator): State<Arc<Administrator>>,
    caller: Caller,
    Json(request): Json<Administration>,
) -> Result<Json<AdministrationOutcome>, HttpError> {
    authorize(&caller, &administrator.operators)?;

    let change = match &request.action {
        Action::Post { path, .. } if !is_path(path) => {
            let message = format!("{path:.100} is no path, such as /sleep?level=2");
            return Err((StatusCode::BAD_REQUEST, message));
        }
        // The body may hold secrets, so it stays out of the audit log.
        Action::Post { path, .. } => format!("POST {path}"),
        action => format!("{action:?}"),
    };
    let targets = administrator
        .engines
        .select(&request.engines, |_| true)
        .map_err(|error| (StatusCode::NOT_FOUND, error.to_string()))?;

    // A caller that disconnects must not leave the engines paused.
    let task = tokio::spawn(async move {
        let outcome = administrator.perform(&request, targets, &caller).await;
        let is_ok = outcome.as_ref().is_ok_and(AdministrationOutcome::is_ok);
        caller.audit(&format!("engines {}: {change}", request.engines), is_ok);
        outcome
    });

    match task.await {
        Ok(outcome) => outcome
            .map(Json)
            .map_err(|refusal| (StatusCode::CONFLICT, refusal)),
        Err(error) => Err((StatusCode::INTERNAL_SERVER_ERROR, error.to_string())),
    }
}

impl Administrator {
    pub(super) fn new(admin: &PoolAdmin, index: Arc<dyn IndexLister>) -> Self {
        Self {
            engines: Arc::clone(&admin.engines),
            operators: admin.operators.clone(),
            index,
            change_permit: Semaphore::new(1),
        }
    }

    async fn perform(
        &self,
        request: &Administration,
        targets: AdminCallTargets,
        caller: &Caller,
    ) -> Result<AdministrationOutcome, String> {
        let action = &request.action;
        let sender = Sender {
            pool: &self.engines,
            timeout: Duration::from_secs(request.timeout_s.into()),
        };
        let index = self.read_index(action, caller).await;
        let checks = Checks {
            pool: &self.engines,
            targets: &targets,
            tiers: TierEvidence::new(index.as_deref()),
            caches_handled: request.caches_handled,
        };

        let loads = matches!(
            action,
            Action::LoadWeights { .. } | Action::LoadAdapter { .. }
        );
        if loads && request.engines == "all" {
            checks.allow_all_engines().await?;
        }

        // The engines whose cached blocks the action makes wrong.
        let outdated = match action {
            Action::LoadWeights { .. } => targets.subset(|_| true),
            Action::LoadAdapter { name, path } => {
                checks.allow_adapter_name(name).await?;
                checks.allow_adapter().await?;
                self.engines.relist(None).await;
                targets.subset(replaces_adapter(&self.engines, &checks.tiers, name, path))
            }
            Action::Pause | Action::ResetOffloaded => {
                checks.allow_reset(targets.engines()).await?;
                None
            }
            _ => None,
        };
        let Some(outdated) = outdated else {
            return Ok(AdministrationOutcome {
                engines: sender.send(targets, action).await,
                ..AdministrationOutcome::default()
            });
        };

        let _permit = self.change_permit.try_acquire().map_err(|_| {
            "another command is changing weights, so nothing was changed. Wait until it has ended"
        })?;
        let states = checks.allow_change(action, outdated.engines()).await?;
        let change = WeightsChange {
            sender,
            action,
            targets: &targets,
            states,
        };
        Ok(change.run().await)
    }

    /// `None` if the action needs no index, or no scorer answers.
    async fn read_index(&self, action: &Action, caller: &Caller) -> Option<Vec<IndexedEngine>> {
        let concerns_tiers = matches!(
            action,
            Action::LoadAdapter { .. }
                | Action::LoadWeights { .. }
                | Action::Pause
                | Action::ResetOffloaded
        );
        if !concerns_tiers {
            return None;
        }

        let listing = self.index.list_index(caller);
        tokio::time::timeout(INDEX_TIMEOUT, listing).await.ok()?
    }
}

fn is_path(path: &str) -> bool {
    path.starts_with('/') && path.parse::<PathAndQuery>().is_ok()
}
