//! One request for token ids, and why an engine gave none.

use std::time::Duration;

use axum::body::Bytes;
use common_engine::{EngineCallError, EngineClient};
use http::StatusCode;
use scorer_prompt::Engine;

use super::render::EngineTokens;

/// The caller may time out earlier. The answer is still cached.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);

/// A long prompt must not make a working engine look frozen.
const ANSWER_TIMEOUT_PER_MIB: Duration = Duration::from_secs(5);

/// Never contains a prompt's text.
#[derive(Debug, thiserror::Error)]
pub enum TokenizeError {
    #[error(transparent)]
    Call(#[from] EngineCallError),
    #[error("it answered {}", .0.as_u16())]
    Status(StatusCode),
    #[error(
        "it answered 401; name a file with its key (--api-key) in scorer.engines.key_file. A scorer \
         on another machine than the pool's process also needs access.clients or \
         epp.operator_networks"
    )]
    Unauthorized,
    #[error(
        "it is {0}, and has no route that tokenizes such a request. A vLLM 0.30 or later probably \
         runs without --enable-scale-out, so start it with that flag. Otherwise the engine may lack \
         the route for this API. Images and other media need vLLM 0.32 or later"
    )]
    NoEndpoint(Engine),
    #[error(
        "engine {0}: only engines with an IP address are asked; put the address into its topic"
    )]
    HostName(String),
    #[error(
        "it gave the tokens after {} ms, too late for the query; raise \
         epp.scorer_timeout_per_mib, or the timeout of the call to Score",
        .0.as_millis()
    )]
    Late(Duration),
    #[error(
        "the engines give the tokens of such prompts after {} ms, too late for the query, so most \
         are not sent; raise epp.scorer_timeout_per_mib, or the timeout of the call to Score",
        .0.as_millis()
    )]
    ExpectedLate(Duration),
    #[error(
        "more prompts wait for the engines' tokens than a scorer allows; add scorers or engines"
    )]
    Busy,
    #[error(
        "the scorer knows several clusters, so it asks only a query's candidates in its own (the \
         setting cluster), and engines of scorer.stores that have answered its probes; if it \
         reaches all engines, set scorer.engines.prompts to true"
    )]
    SeveralClusters,
    #[error(
        "the scorer cannot verify the process that lists the engines, so it asks only a query's \
         candidates; name some, or set access.clients or epp.operator_networks at the scorer"
    )]
    Untrusted,
    #[error("it is {0}; vLLM can tokenize requests for KVAtlas since 0.18")]
    TooOld(Engine),
    #[error("its response has no token ids")]
    NoTokens(#[source] serde_json::Error),
    #[error("its list of token ids is empty")]
    Empty,
}

impl TokenizeError {
    /// Whether one request can cause it, for example by a picture that cannot be fetched.
    pub fn is_refusal(&self) -> bool {
        match self {
            Self::Status(status) => [400, 413, 422, 500, 501].contains(&status.as_u16()),
            Self::Empty => true,
            _ => false,
        }
    }

    pub(crate) fn is_missing_route(&self) -> bool {
        match self {
            Self::Status(status) => [403, 404, 405].contains(&status.as_u16()),
            Self::NoEndpoint(_) | Self::TooOld(_) | Self::NoTokens(_) => true,
            _ => false,
        }
    }
}

/// Sends `body` to a route that tokenises.
pub(super) async fn tokens(
    client: &EngineClient,
    path: &str,
    body: Bytes,
) -> Result<EngineTokens, TokenizeError> {
    let timeout = ANSWER_TIMEOUT + ANSWER_TIMEOUT_PER_MIB * (body.len() >> 20) as u32;
    let answer = client.post_json(path, body, timeout).await?;
    match answer.status {
        StatusCode::OK => match EngineTokens::read(&answer.body) {
            Ok(tokens) if tokens.ids.is_empty() => Err(TokenizeError::Empty),
            read => read.map_err(TokenizeError::NoTokens),
        },
        StatusCode::UNAUTHORIZED => Err(TokenizeError::Unauthorized),
        status => Err(TokenizeError::Status(status)),
    }
}
