//! One request for token ids, and why an engine gave none.

use std::time::Duration;

use axum::body::Bytes;
use common_engine::{CallError, EngineClient};
use http::StatusCode;
use scorer_prompt::Engine;

use super::render::EngineTokens;

/// The caller may time out earlier. The answer is still cached.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);

/// Never contains a prompt's text.
#[derive(Debug, thiserror::Error)]
pub enum TokenizeError {
    #[error(transparent)]
    Call(#[from] CallError),
    #[error("it answered {}", .0.as_u16())]
    Status(StatusCode),
    #[error("it answered 401; name a file with its key (--api-key) in scorer.engines.key_file")]
    Unauthorized,
    #[error(
        "it is {0}, and has no endpoint for such a request; that takes vLLM 0.32 or later, started with --enable-scale-out"
    )]
    NoEndpoint(Engine),
    #[error("only engines with an IP address are asked; put the address into its topic")]
    HostName,
    #[error("it is {0}; vLLM can tokenize requests for KVAtlas since 0.18")]
    TooOld(Engine),
    #[error("its response has no token ids")]
    NoTokens(#[source] serde_json::Error),
}

impl TokenizeError {
    /// Whether one request can cause it, for example by a picture that cannot be fetched.
    pub fn is_refusal(&self) -> bool {
        matches!(self, Self::Status(status) if [400, 413, 422, 500, 501].contains(&status.as_u16()))
    }
}

/// Sends `body` to a route that tokenises.
pub(super) async fn tokens(
    client: &EngineClient,
    path: &str,
    body: Bytes,
) -> Result<EngineTokens, TokenizeError> {
    let answer = client.post_json(path, body, ANSWER_TIMEOUT).await?;
    match answer.status {
        StatusCode::OK => EngineTokens::read(&answer.body).map_err(TokenizeError::NoTokens),
        StatusCode::UNAUTHORIZED => Err(TokenizeError::Unauthorized),
        status => Err(TokenizeError::Status(status)),
    }
}
