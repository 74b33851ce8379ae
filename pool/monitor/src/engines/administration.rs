//! Sends one request to many engines, and collects what each one says.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use common_engine::{Bytes, EngineCallError, EngineResponse};
use common_server::finding::with_causes;
use futures::future::join_all;
use http::header::AUTHORIZATION;
use http::{HeaderValue, Request, StatusCode};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::kept_adapters::AdapterCommand;
use crate::{Engine, Engines};

const NAME_AWAITED: &str =
    "not sent: the engine has not reported its served name at /server_info yet: try again";

/// The outcomes at all engines, sorted by address.
#[derive(Debug, Serialize, Deserialize)]
pub struct AdminCallResults {
    pub engines: Vec<EngineAdminCallResult>,
}

#[derive(Debug, Serialize, Deserialize)]
pub struct EngineAdminCallResult {
    pub name: String,
    pub address: SocketAddr,
    /// The status is 2xx, and the body does not say `"success": false`.
    pub ok: bool,
    /// `None` without a whole answer.
    pub status: Option<u16>,
    /// The answer as JSON, or else as text.
    pub body: Value,
    /// Why there is no answer. A request that was sent may have had its effect.
    pub error: Option<String>,
}

impl EngineAdminCallResult {
    #[must_use]
    pub fn unsent(engine: &Engine, reason: &str) -> Self {
        outcome(engine, Err(reason.to_owned()))
    }
}

impl AdminCallResults {
    #[must_use]
    pub fn is_ok(&self) -> bool {
        self.engines.iter().all(|engine| engine.ok)
    }
}

/// Engines of the pool, of any role and in any state. Never empty.
pub struct AdminCallTargets {
    pub(crate) engines: Vec<Arc<Engine>>,
    /// Engines whose models are not known yet are selected too, to be named as failed.
    pub(crate) model: Option<String>,
    /// The selection is not for one engine. It may still leave out engines of the pool.
    pub(crate) is_all: bool,
    admin_key: Option<HeaderValue>,
}

impl AdminCallTargets {
    /// In the order of the outcomes.
    #[must_use]
    pub fn engines(&self) -> &[Arc<Engine>] {
        &self.engines
    }

    /// Some of the engines, for one step of a command; `None` if none is kept. They stay selected
    /// when an earlier step changes their models.
    pub fn subset(&self, is_kept: impl Fn(&Engine) -> bool) -> Option<Self> {
        let kept = self.engines.iter().filter(|engine| is_kept(engine));
        let engines: Vec<_> = kept.cloned().collect();

        (!engines.is_empty()).then(|| Self {
            engines,
            model: None,
            is_all: self.is_all || self.model.is_some(),
            admin_key: self.admin_key.clone(),
        })
    }

    /// Whether the engine is selected only because its models are not known yet.
    pub fn is_in_doubt(&self, engine: &Engine) -> bool {
        let model = self.model.as_ref();
        model.is_some_and(|model| engine.lists(model) != Some(true))
    }

    /// For a request that is no administration.
    pub fn withhold_admin_key(&mut self) {
        self.admin_key = None;
    }
}

#[derive(Debug, thiserror::Error)]
#[error(
    "no engine is selected by {0:?}: give `all`, `model=NAME`, or the name, address or URL of an \
     engine, as `kvatlas pool` lists them"
)]
pub struct NoSuchEngine(String);

impl Engines {
    /// The engines that `may_use` allows, of `all`, of `model=NAME`, or with a name, address or URL.
    pub fn select(
        &self,
        wanted: &str,
        may_use: impl Fn(&Engine) -> bool,
    ) -> Result<AdminCallTargets, NoSuchEngine> {
        let model = wanted.strip_prefix("model=");
        let is_wanted = |engine: &Engine| match model {
            Some(model) => engine.lists(model) != Some(false) || engine.awaits_served_name(),
            None => wanted == "all" || engine.endpoint.matches_id(wanted),
        };

        // Other clusters have their own operators, and must not get the engines' key.
        let mut engines: Vec<_> = self
            .current()
            .all()
            .filter(|engine| engine.peer().is_none() && !engine.is_worker())
            .filter(|engine| is_wanted(engine) && may_use(engine))
            .cloned()
            .collect();
        if engines.is_empty() {
            return Err(NoSuchEngine(format!("{wanted:.100}")));
        }

        engines.sort_by_key(|engine| (engine.id.address, engine.id.url));
        Ok(AdminCallTargets {
            engines,
            model: model.map(str::to_owned),
            is_all: wanted == "all",
            admin_key: self.shared.settings.admin_key.header(),
        })
    }

    /// Sends all engines their requests at the same time, because engines that receive weights wait for
    /// each other. No engine acts on a request twice. On return, the lists of models are up to date.
    pub async fn administer(
        &self,
        selection: AdminCallTargets,
        request: impl Fn(&Engine) -> Result<Request<Bytes>, String>,
        timeout: Duration,
    ) -> AdminCallResults {
        let selected = &selection.engines;
        let first_request = selected.iter().find_map(|engine| request(engine).ok());
        let adapter_command =
            first_request.and_then(|request| AdapterCommand::begin(self, &selection, &request));

        let mut sends = Vec::new();
        for engine in selected {
            let request = match selection.model.as_ref().map(|model| engine.lists(model)) {
                Some(None) => Err("not sent: the engine has not listed its models".to_owned()),
                Some(Some(false)) => Err(NAME_AWAITED.to_owned()),
                Some(Some(true)) | None => request(engine),
            };
            sends.push(administer_one(
                engine,
                request,
                selection.admin_key.as_ref(),
                timeout,
            ));
        }

        let engines = join_all(sends).await;
        if let Some(command) = adapter_command {
            command.finish(self, selected, &engines);
        }

        self.relist(None).await;
        AdminCallResults { engines }
    }
}

pub(crate) async fn administer_one(
    engine: &Engine,
    request: Result<Request<Bytes>, String>,
    admin_key: Option<&HeaderValue>,
    timeout: Duration,
) -> EngineAdminCallResult {
    let answer = match request {
        Ok(request) => {
            let answer = send_with_either_key(engine, request, admin_key, timeout).await;
            answer.map_err(|error| with_causes(&error))
        }
        Err(reason) => Err(reason),
    };

    // The request may have paused the engine, or woken it.
    engine.check_soon();
    outcome(engine, answer)
}

/// Each route of SGLang takes only one of its two keys, and refuses the other before it acts.
async fn send_with_either_key(
    engine: &Engine,
    request: Request<Bytes>,
    admin_key: Option<&HeaderValue>,
    timeout: Duration,
) -> Result<EngineResponse, EngineCallError> {
    if let Some(key) = admin_key
        && engine.kind().unwrap_or_default().traits().has_admin_key
    {
        let mut as_admin = request.clone();
        as_admin.headers_mut().insert(AUTHORIZATION, key.clone());
        let answer = engine.client().send_once(as_admin, timeout).await?;
        if answer.status != StatusCode::UNAUTHORIZED {
            return Ok(answer);
        }
    }
    engine.client().send_once(request, timeout).await
}

fn outcome(engine: &Engine, answer: Result<EngineResponse, String>) -> EngineAdminCallResult {
    let json_or_text = |answer: &EngineResponse| {
        let body = &answer.body;
        serde_json::from_slice(body).unwrap_or_else(|_| String::from_utf8_lossy(body).into())
    };
    let status = answer.as_ref().ok().map(|answer| answer.status);
    let body = answer.as_ref().map_or(Value::Null, json_or_text);

    EngineAdminCallResult {
        name: engine.endpoint.name.clone(),
        address: engine.id.address,
        // vLLM answers 200 with `"success": false` if its cache is in use and was not emptied.
        ok: status.is_some_and(|status| status.is_success()) && body["success"] != false,
        status: status.map(|status| status.as_u16()),
        body,
        error: answer.err(),
    }
}
