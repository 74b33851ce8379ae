//! Each engine's version, and the endpoint at which it tokenises a request.

use std::collections::HashMap;
use std::fmt::Display;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use common_engine::{EngineClient, EngineKey, EngineLocation};
use http::StatusCode;
use parking_lot::Mutex;
use scorer_prompt::{Engine, with_causes};

use super::call::{self, TokenizeError};
use super::render::{EngineTokens, RenderRequest, TOKENIZE};
use super::renderings::rules_of;

/// How long an engine's version is cached. The engine may be restarted with another version.
const VERSION_TTL: Duration = Duration::from_secs(600);

/// How long an engine is skipped after it failed.
const PAUSE: Duration = Duration::from_secs(30);

/// An engine whose kind and version are known.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct IdentifiedEngine {
    pub(super) address: SocketAddr,
    pub(super) version: Engine,
    /// Whether the engine has render endpoints. Only vLLM does, since 0.30 only with
    /// `--enable-scale-out`.
    renders: bool,
}

/// The engine refused this particular request.
#[derive(Debug)]
pub(super) struct Refused;

/// What was last learnt about the engine at an address.
#[derive(Debug, Clone, Copy)]
enum EngineState {
    Usable(IdentifiedEngine),
    /// The engine has failed, and is skipped.
    Paused,
}

/// Asks engines for token ids, each at the route that its version has.
#[derive(Debug)]
pub(super) struct EngineClients {
    key: EngineKey,
    /// The clients of the engines in `known`, which keep their connections.
    clients: Mutex<HashMap<SocketAddr, EngineClient>>,
    /// Each engine's state, and when that expires.
    known: Mutex<HashMap<SocketAddr, (EngineState, Instant)>>,
    /// The last failure, unless an engine has answered since.
    failure: Mutex<Option<String>>,
    /// When a failure was last logged.
    logged: Mutex<Option<Instant>>,
}

impl EngineClients {
    pub(super) fn new(key: EngineKey) -> Self {
        Self {
            key,
            clients: Mutex::default(),
            known: Mutex::default(),
            failure: Mutex::default(),
            logged: Mutex::default(),
        }
    }

    pub(super) fn failure(&self) -> Option<String> {
        self.failure.lock().clone()
    }

    /// Keeps the error for `kvatlas doctor`. Logs at most one error per [`PAUSE`].
    pub(super) fn report(&self, engine: impl Display, error: &TokenizeError) {
        let error = with_causes(error);
        *self.failure.lock() = Some(format!("engine {engine}: {error}"));

        let mut logged = self.logged.lock();
        if logged.is_none_or(|logged_at| logged_at.elapsed() >= PAUSE) {
            *logged = Some(Instant::now());
            tracing::warn!(%engine, error, "the engine cannot tokenize requests for KVAtlas");
        }
    }

    /// False if the engine is paused or known to lack an endpoint for the request.
    pub(super) fn may_answer(&self, address: SocketAddr, request: &RenderRequest) -> bool {
        match self.known(address) {
            Some(EngineState::Usable(engine)) => self.path(engine, request).is_some(),
            Some(EngineState::Paused) => false,
            None => true,
        }
    }

    /// The engine at an address, from the cache or by asking for its version. `None` if the engine
    /// cannot be used.
    pub(super) async fn identify(&self, address: SocketAddr) -> Option<IdentifiedEngine> {
        match self.known(address) {
            Some(EngineState::Usable(engine)) => return Some(engine),
            Some(EngineState::Paused) => return None,
            None => {}
        }

        match self.fetch_version(address).await {
            Ok(version @ Engine::Vllm(_)) if !version.since(0, 18, 0) => {
                self.pause(address, &TokenizeError::TooOld(version));
                None
            }
            Ok(version) => {
                let engine = IdentifiedEngine::new(address, version);
                self.remember(address, EngineState::Usable(engine), VERSION_TTL);
                Some(engine)
            }
            Err(error) => {
                self.pause(address, &error);
                None
            }
        }
    }

    /// The engine's tokens for the request; `None` if this engine cannot provide them.
    pub(super) async fn ask(
        &self,
        address: SocketAddr,
        request: &RenderRequest,
    ) -> Result<Option<(IdentifiedEngine, EngineTokens)>, Refused> {
        let Some(mut identified) = self.identify(address).await else {
            return Ok(None);
        };

        // If the render endpoint is missing, the second round tries `/tokenize`.
        while let Some(path) = self.path(identified, request) {
            let body = request.body_for(path, identified.version);
            match call::tokens(&self.client(address), path, body).await {
                Ok(tokens) => {
                    *self.failure.lock() = None;
                    return Ok(Some((identified, tokens)));
                }
                Err(TokenizeError::Status(
                    status @ (StatusCode::FORBIDDEN | StatusCode::NOT_FOUND),
                )) if path == request.render => {
                    identified.renders = false;
                    // A 404 may also mean that the engine does not know the model.
                    if status == StatusCode::FORBIDDEN || !request.names_model {
                        self.remember(address, EngineState::Usable(identified), VERSION_TTL);
                        tracing::info!(engine = %address, version = %identified.version,
                            "engine has no render endpoints; start it with --enable-scale-out. \
                             Without them vLLM 0.33 and later tell the tokens of chats without \
                             images");
                    }
                }
                Err(TokenizeError::Status(StatusCode::NOT_FOUND)) if request.names_model => {
                    break;
                }
                Err(error) if error.is_refusal() => {
                    self.report(address, &error);
                    return Err(Refused);
                }
                Err(error) => {
                    self.pause(address, &error);
                    break;
                }
            }
        }
        Ok(None)
    }

    /// As [`IdentifiedEngine::path`]; a missing path is reported.
    fn path(&self, identified: IdentifiedEngine, request: &RenderRequest) -> Option<&'static str> {
        let path = identified.path(request);
        if path.is_none() {
            self.report(
                identified.address,
                &TokenizeError::NoEndpoint(identified.version),
            );
        }
        path
    }

    /// Asks for the engine's kind and version. An engine that reports neither is treated as the
    /// newest vLLM.
    async fn fetch_version(&self, address: SocketAddr) -> Result<Engine, TokenizeError> {
        let identity = self.client(address).identify(None).await?;
        Ok(rules_of(identity.kind, identity.version.as_deref()).unwrap_or_default())
    }

    fn client(&self, address: SocketAddr) -> EngineClient {
        let new = || EngineClient::new(EngineLocation::of(address), self.key.clone());
        self.clients
            .lock()
            .entry(address)
            .or_insert_with(new)
            .clone()
    }

    fn known(&self, address: SocketAddr) -> Option<EngineState> {
        let known = self.known.lock();
        let (state, until) = known.get(&address)?;
        (Instant::now() < *until).then_some(*state)
    }

    fn remember(&self, address: SocketAddr, state: EngineState, ttl: Duration) {
        let now = Instant::now();
        let mut known = self.known.lock();
        // The remaining entries are bounded by the number of engines.
        known.retain(|_, (_, until)| now < *until);
        known.insert(address, (state, now + ttl));

        self.clients
            .lock()
            .retain(|address, _| known.contains_key(address));
    }

    fn pause(&self, address: SocketAddr, error: &TokenizeError) {
        self.remember(address, EngineState::Paused, PAUSE);
        self.report(address, error);
    }
}

impl IdentifiedEngine {
    pub(super) fn new(address: SocketAddr, version: Engine) -> Self {
        Self {
            address,
            version,
            renders: true,
        }
    }

    /// The best path at which this engine tokenises the request.
    fn path(self, request: &RenderRequest) -> Option<&'static str> {
        if self.renders && request.suits_render(self.version) {
            return Some(request.render);
        }
        request.suits_tokenize(self.version).then_some(TOKENIZE)
    }
}
