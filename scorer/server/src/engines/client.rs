//! HTTP/1.1 requests to engines, with limits on time and size.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use http::header::{AUTHORIZATION, CONTENT_TYPE, HeaderValue};
use http::{Method, Request, StatusCode, Uri};
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::body::Bytes;
use hyper_util::client::legacy::Client;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::{TokioExecutor, TokioTimer};
use scorer_prompt::Engine;
use tokio::io::AsyncReadExt as _;

/// Limit of a response body: enough for the longest prompt's token ids and for the request, which
/// vLLM echoes.
const ANSWER_BYTES: usize = 64 << 20;
const KEY_BYTES: u64 = 16 << 10;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// The caller may time out earlier. The answer is still cached.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);
/// Engines close unused connections after 5 s.
const IDLE_TIMEOUT: Duration = Duration::from_secs(4);

/// Why an engine gave no usable answer. Never contains a prompt's text.
#[derive(Debug, thiserror::Error)]
pub(super) enum RenderCallError {
    #[error("it cannot be reached")]
    Unreachable(#[source] hyper_util::client::legacy::Error),
    #[error("it broke off its answer, or it has more than {ANSWER_BYTES} bytes")]
    Broken(#[source] Box<dyn std::error::Error + Send + Sync>),
    #[error("it has not answered in {} s", ANSWER_TIMEOUT.as_secs())]
    Timeout,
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
    #[error("it is {0}; vLLM can tell which tokens a request becomes since 0.18")]
    TooOld(Engine),
    #[error("its answer has no token ids")]
    NoTokens(#[source] serde_json::Error),
    #[error("scorer.engines.key_file {}: cannot be read", .path.display())]
    Key {
        path: PathBuf,
        #[source]
        source: std::io::Error,
    },
}

#[derive(Debug)]
pub(super) struct EngineClient {
    http: Client<HttpConnector, Full<Bytes>>,
    key_file: Option<PathBuf>,
}

impl EngineClient {
    pub(super) fn new(key_file: Option<PathBuf>) -> Self {
        let mut connector = HttpConnector::new();
        connector.set_nodelay(true);
        connector.set_connect_timeout(Some(CONNECT_TIMEOUT));
        let http = Client::builder(TokioExecutor::new())
            .pool_timer(TokioTimer::new())
            .pool_idle_timeout(IDLE_TIMEOUT)
            .build(connector);
        Self { http, key_file }
    }

    /// Sends a `POST` with `json`, or a `GET` without, and returns the response body.
    pub(super) async fn send(
        &self,
        engine: SocketAddr,
        path: &str,
        json: Option<Bytes>,
    ) -> Result<Bytes, RenderCallError> {
        let answer = tokio::time::timeout(ANSWER_TIMEOUT, self.exchange(engine, path, json));
        answer.await.unwrap_or(Err(RenderCallError::Timeout))
    }

    async fn exchange(
        &self,
        engine: SocketAddr,
        path: &str,
        json: Option<Bytes>,
    ) -> Result<Bytes, RenderCallError> {
        let mut request = Request::new(Full::default());
        if let Some(json) = json {
            *request.method_mut() = Method::POST;
            *request.body_mut() = Full::new(json);
            let json = HeaderValue::from_static("application/json");
            request.headers_mut().insert(CONTENT_TYPE, json);
        }
        let uri = Uri::builder().scheme("http").authority(engine.to_string());
        // A socket address and a constant path always form a valid URI.
        *request.uri_mut() = uri.path_and_query(path).build().unwrap_or_default();
        if let Some(path) = &self.key_file {
            let key = |source| RenderCallError::Key {
                path: path.clone(),
                source,
            };
            let value = read_key(path).await.map_err(key)?;
            request.headers_mut().insert(AUTHORIZATION, value);
        }
        let response = self.http.request(request).await;
        let response = response.map_err(RenderCallError::Unreachable)?;
        match response.status() {
            StatusCode::OK => {}
            StatusCode::UNAUTHORIZED => return Err(RenderCallError::Unauthorized),
            status => return Err(RenderCallError::Status(status)),
        }
        let body = Limited::new(response.into_body(), ANSWER_BYTES).collect();
        let body = body.await.map_err(RenderCallError::Broken)?;
        Ok(body.to_bytes())
    }
}

/// The file is read for each request, so that a rotated key takes effect at once.
async fn read_key(path: &Path) -> std::io::Result<HeaderValue> {
    let mut key = String::new();
    let file = tokio::fs::File::open(path).await?;
    file.take(KEY_BYTES).read_to_string(&mut key).await?;
    let mut value =
        HeaderValue::from_str(&format!("Bearer {}", key.trim())).map_err(std::io::Error::other)?;
    value.set_sensitive(true);
    Ok(value)
}
