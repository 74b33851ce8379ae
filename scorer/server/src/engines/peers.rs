//! What is known of each engine, and the questions that it understands.

use std::collections::HashMap;
use std::fmt::Display;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use http::StatusCode;
use parking_lot::Mutex;
use scorer_prompt::{Engine, with_causes};
use serde::Deserialize;

use super::client::{EngineClient, RenderCallError};
use super::question::{EngineTokens, RenderRequest, TOKENIZE};

/// How long an engine is taken for what it last said. It may be started anew with
/// another version.
const KNOWN: Duration = Duration::from_secs(600);

/// An engine that cannot answer is not asked again for so long.
const PAUSE: Duration = Duration::from_secs(30);

/// Statuses that one request can cause, for example by a picture that cannot be fetched.
const REFUSALS: [StatusCode; 5] = [
    StatusCode::BAD_REQUEST,
    StatusCode::PAYLOAD_TOO_LARGE,
    StatusCode::UNPROCESSABLE_ENTITY,
    StatusCode::INTERNAL_SERVER_ERROR,
    StatusCode::NOT_IMPLEMENTED,
];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Peer {
    pub(super) address: SocketAddr,
    pub(super) engine: Engine,
    /// Whether it has render endpoints: vLLM, since 0.30 with `--enable-scale-out` only.
    renders: bool,
}

/// The request itself is refused.
#[derive(Debug)]
pub(super) struct Refused;

#[derive(Debug)]
pub(super) struct Peers {
    client: EngineClient,
    /// What each engine is, and until when that counts. `None`: it cannot answer.
    known: Mutex<HashMap<SocketAddr, (Option<Peer>, Instant)>>,
    /// Why one could not answer, unless one has answered since.
    failure: Mutex<Option<String>>,
    /// When a failure was logged last.
    logged: Mutex<Option<Instant>>,
}

#[derive(Deserialize)]
struct Version {
    version: String,
}

impl Peers {
    pub(super) fn new(key_file: Option<PathBuf>) -> Self {
        Self {
            client: EngineClient::new(key_file),
            known: Mutex::default(),
            failure: Mutex::default(),
            logged: Mutex::default(),
        }
    }

    pub(super) fn failure(&self) -> Option<String> {
        self.failure.lock().clone()
    }

    /// Keeps the reason for `kvatlas doctor`, and logs at most one in [`PAUSE`].
    pub(super) fn report(&self, engine: impl Display, error: &RenderCallError) {
        let error = with_causes(error);
        *self.failure.lock() = Some(format!("engine {engine}: {error}"));
        let mut logged = self.logged.lock();
        if logged.is_none_or(|at| at.elapsed() >= PAUSE) {
            *logged = Some(Instant::now());
            tracing::warn!(%engine, error, "engine cannot say which tokens a request becomes");
        }
    }

    /// Whether the engine may have an answer, as far as is known.
    pub(super) fn may_answer(&self, address: SocketAddr, question: &RenderRequest) -> bool {
        match self.known(address) {
            Some(Some(peer)) => self.path(peer, question).is_some(),
            Some(None) => false,
            None => true,
        }
    }

    /// The engine at an address, asked if it is not known. `None`: it cannot answer.
    pub(super) async fn meet(&self, address: SocketAddr) -> Option<Peer> {
        if let Some(known) = self.known(address) {
            return known;
        }
        match self.engine(address).await {
            Ok(engine) => {
                let peer = Peer::new(address, engine);
                if matches!(engine, Engine::Vllm(_)) && !engine.since(0, 18, 0) {
                    self.pause(address, &RenderCallError::TooOld(engine));
                    return None;
                }
                self.note(address, Some(peer), KNOWN);
                Some(peer)
            }
            Err(error) => {
                self.pause(address, &error);
                None
            }
        }
    }

    /// What the engine says that the request becomes; `None` if it cannot say.
    pub(super) async fn ask(
        &self,
        address: SocketAddr,
        question: &RenderRequest,
    ) -> Result<Option<(Peer, EngineTokens)>, Refused> {
        let Some(mut peer) = self.meet(address).await else {
            return Ok(None);
        };
        while let Some(path) = self.path(peer, question) {
            let body = question.body_for(path, peer.engine);
            let answer = self.client.ask(address, path, Some(body)).await;
            let tokens = answer
                .and_then(|answer| EngineTokens::read(&answer).map_err(RenderCallError::NoTokens));
            match tokens {
                Ok(tokens) => {
                    *self.failure.lock() = None;
                    return Ok(Some((peer, tokens)));
                }
                Err(RenderCallError::Status(
                    status @ (StatusCode::FORBIDDEN | StatusCode::NOT_FOUND),
                )) if path == question.render => {
                    peer.renders = false;
                    // What is not found may also be the model.
                    if status == StatusCode::FORBIDDEN || !question.names_model {
                        self.note(address, Some(peer), KNOWN);
                        tracing::info!(engine = %address, version = %peer.engine,
                            "engine has no render endpoints; start it with --enable-scale-out. Without them vLLM 0.33 and later tell the tokens of chats without pictures");
                    }
                }
                Err(RenderCallError::Status(StatusCode::NOT_FOUND)) if question.names_model => {
                    break;
                }
                Err(RenderCallError::Status(status)) if REFUSALS.contains(&status) => {
                    self.report(address, &RenderCallError::Status(status));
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

    /// As [`Peer::path`]; a missing path is reported.
    fn path(&self, peer: Peer, question: &RenderRequest) -> Option<&'static str> {
        let path = peer.path(question);
        if path.is_none() {
            self.report(peer.address, &RenderCallError::NoEndpoint(peer.engine));
        }
        path
    }

    /// Which engine it is. One that does not say is taken for the newest vLLM.
    async fn engine(&self, address: SocketAddr) -> Result<Engine, RenderCallError> {
        // Only vLLM has the first path; older SGLang has the last one only.
        for (name, path) in [
            ("vllm", "/version"),
            ("sglang", "/server_info"),
            ("sglang", "/get_server_info"),
        ] {
            match self.client.ask(address, path, None).await {
                Ok(answer) => {
                    let version = serde_json::from_slice(&answer);
                    let version =
                        version.map_or_else(|_| String::new(), |Version { version }| version);
                    let engine = format!("{name} {version}").parse();
                    // Builds without a tag call themselves 0.1 or 0.0.
                    let tagged = engine.ok().filter(|engine: &Engine| engine.since(0, 4, 0));
                    return Ok(tagged.or_else(|| name.parse().ok()).unwrap_or_default());
                }
                Err(RenderCallError::Status(StatusCode::NOT_FOUND)) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(Engine::default())
    }

    fn known(&self, address: SocketAddr) -> Option<Option<Peer>> {
        let known = self.known.lock();
        let (peer, until) = known.get(&address)?;
        (Instant::now() < *until).then_some(*peer)
    }

    fn note(&self, address: SocketAddr, peer: Option<Peer>, valid: Duration) {
        let now = Instant::now();
        let mut known = self.known.lock();
        // The rest is as many as there are engines.
        known.retain(|_, (_, until)| now < *until);
        known.insert(address, (peer, now + valid));
    }

    fn pause(&self, address: SocketAddr, error: &RenderCallError) {
        self.note(address, None, PAUSE);
        self.report(address, error);
    }
}

impl Peer {
    pub(super) fn new(address: SocketAddr, engine: Engine) -> Self {
        Self {
            address,
            engine,
            renders: true,
        }
    }

    /// The best path at which the engine tells what the request becomes.
    fn path(self, question: &RenderRequest) -> Option<&'static str> {
        if self.renders && question.suits_render(self.engine) {
            return Some(question.render);
        }
        question.suits_tokenize(self.engine).then_some(TOKENIZE)
    }
}
