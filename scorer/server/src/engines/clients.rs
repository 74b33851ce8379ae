//! Asks one engine for token ids, at the best route that the engine has.

use std::net::SocketAddr;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use common_engine::{EngineApiKey, EngineClient, EngineIdentity, EngineLocation};
use http::{HeaderName, HeaderValue, StatusCode};
use parking_lot::Mutex;
use scorer_prompt::Engine;
use tokio::time::Instant;

use super::call::{self, TokenizeError};
use super::render::{EngineTokens, RenderRequest, TOKENIZE, render_route};
use super::renderings::rules_of;

/// How long an engine's routes, version and template are believed. It may have restarted unseen.
pub(crate) const RECHECK_INTERVAL: Duration = Duration::from_secs(600);

/// How long an engine is skipped after it has failed, unless it answers its probes or restarts.
const PAUSE: Duration = Duration::from_secs(10);

/// The same for an engine without any route that tokenises.
const PAUSE_WITHOUT_ROUTE: Duration = RECHECK_INTERVAL;

/// An endpoint may be another gateway, which does not know the regions of a prompt that a scorer sends.
/// No cluster is in this region, so a gateway refuses the prompt instead of passing it on.
const REGIONS_HEADER: &str = "x-kvatlas-regions";
const NO_REGION: &str = "no-region.invalid";

#[derive(Debug)]
pub(crate) struct TokenizeClient {
    pub(crate) http: EngineClient,
    version: OnceLock<Engine>,
    in_flight: AtomicUsize,
    state: Mutex<TokenizeApiState>,
}

#[derive(Debug, Default)]
struct TokenizeApiState {
    render: RenderApiSupport,
    paused_until: Option<Instant>,
}

/// Only vLLM has render routes, since 0.30 only with `--enable-scale-out`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum RenderApiSupport {
    #[default]
    Open,
    Missing,
    /// vLLM 0.36 wants its API key at the render routes, and not at `/tokenize`.
    NeedKey,
}

impl RenderApiSupport {
    /// What an error at one render route says about all of them.
    pub(crate) fn after(error: &TokenizeError) -> Self {
        match error {
            TokenizeError::Unauthorized => Self::NeedKey,
            error if error.is_missing_route() => Self::Missing,
            _ => Self::Open,
        }
    }

    fn error(self, version: Engine) -> TokenizeError {
        match self {
            Self::NeedKey => TokenizeError::Unauthorized,
            Self::Open | Self::Missing => TokenizeError::NoEndpoint(version),
        }
    }
}

impl TokenizeClient {
    /// Without a `version`, the engine is asked for it before its first prompt.
    pub(crate) fn new(
        location: EngineLocation,
        key: EngineApiKey,
        version: Option<Engine>,
    ) -> Self {
        Self {
            http: EngineClient::new(location, key),
            version: version.map_or_else(OnceLock::new, OnceLock::from),
            in_flight: AtomicUsize::new(0),
            state: Mutex::default(),
        }
    }

    pub(crate) fn address(&self) -> SocketAddr {
        self.http.location().address
    }

    pub(crate) fn in_flight(&self) -> usize {
        self.in_flight.load(Ordering::Relaxed)
    }

    pub(crate) fn is_paused(&self) -> bool {
        let paused_until = self.state.lock().paused_until;
        paused_until.is_some_and(|until| Instant::now() < until)
    }

    pub(crate) fn pause(&self, error: &TokenizeError) {
        let pause = if error.is_missing_route() {
            PAUSE_WITHOUT_ROUTE
        } else {
            PAUSE
        };
        self.state.lock().paused_until = Some(Instant::now() + pause);
    }

    /// Takes what answered probes have shown. Fails if the engine has no route for clients' prompts.
    pub(crate) fn resume(
        &self,
        version: Engine,
        render: RenderApiSupport,
    ) -> Result<(), TokenizeError> {
        *self.state.lock() = TokenizeApiState {
            render,
            paused_until: None,
        };
        self.check_routes(version)
    }

    /// An engine that reports neither kind nor version is treated as the newest vLLM.
    pub(crate) async fn version(&self) -> Result<Engine, TokenizeError> {
        if let Some(version) = self.version.get() {
            return Ok(*version);
        }

        let answer = self.http.identify(None, &EngineIdentity::default()).await;
        let answer = answer.map_err(TokenizeError::from);
        let answer = answer.inspect_err(|error| self.pause(error))?;
        let identity = answer.identity;
        let version = rules_of(identity.kind, identity.version.as_deref()).unwrap_or_default();

        // After a transient error, the default is a guess for this prompt only.
        if identity.version.is_none() && !answer.is_complete {
            return Ok(version);
        }
        Ok(*self.version.get_or_init(|| version))
    }

    /// Must run to its end, or the request counts as in flight for ever.
    pub(crate) async fn ask(&self, request: &RenderRequest) -> Result<EngineTokens, TokenizeError> {
        self.in_flight.fetch_add(1, Ordering::Relaxed);
        let answer = self.ask_best_route(request).await;
        self.in_flight.fetch_sub(1, Ordering::Relaxed);
        answer
    }

    async fn ask_best_route(&self, request: &RenderRequest) -> Result<EngineTokens, TokenizeError> {
        let version = self.version().await?;
        let http = self.http.clone().with_header(
            HeaderName::from_static(REGIONS_HEADER),
            HeaderValue::from_static(NO_REGION),
        );
        let send = |path| call::tokens(&http, path, request.body_for(path, version));
        // A 404 may also mean that the engine does not know the model.
        let may_be_of_request = |error: &TokenizeError| {
            let is_not_found = matches!(error, TokenizeError::Status(StatusCode::NOT_FOUND));
            error.is_refusal() || (is_not_found && request.names_model)
        };
        let fail = |error: TokenizeError| {
            if !may_be_of_request(&error) {
                self.pause(&error);
            }
            error
        };

        let mut render = self.state.lock().render;
        if render == RenderApiSupport::Open && request.suits_render(version) {
            let error = match send(request.render).await {
                Ok(tokens) => return Ok(tokens),
                Err(error) => error,
            };

            render = RenderApiSupport::after(&error);
            if render == RenderApiSupport::Open {
                return Err(fail(error));
            }
            // The routes of the other APIs came with later versions.
            if request.render == render_route("chat") && !may_be_of_request(&error) {
                self.state.lock().render = render;
            }
        }

        self.check_routes(version)?;
        if !request.suits_tokenize(version) {
            return Err(render.error(version));
        }
        send(TOKENIZE).await.map_err(fail)
    }

    /// Pauses an engine that can tokenise no request at all.
    fn check_routes(&self, version: Engine) -> Result<(), TokenizeError> {
        let render = self.state.lock().render;
        let error = match version {
            Engine::Vllm(_) if !version.since(0, 18, 0) => TokenizeError::TooOld(version),
            Engine::Vllm(_) if !version.since(0, 33, 0) && render != RenderApiSupport::Open => {
                render.error(version)
            }
            _ => return Ok(()),
        };

        self.pause(&error);
        Err(error)
    }
}
