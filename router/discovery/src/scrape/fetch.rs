//! One scrape over HTTP/1.1.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Instant;

use http::header::{ACCEPT, AUTHORIZATION, HOST};
use http::{HeaderValue, Request, StatusCode};
use http_body_util::{BodyExt as _, Empty, LengthLimitError, Limited};
use hyper::body::Bytes;
use hyper::client::conn::http1::{self, SendRequest};
use hyper_util::rt::TokioIo;

use super::{EngineLoad, LoadMistake, ScrapeSettings, text};
use crate::PoolEndpoint;

/// The read buffer. It bounds the response head and each chunk of the body.
const BUFFER_BYTES: usize = 64 << 10;

/// Longer responses are rejected.
const RESPONSE_BYTES_MAX: usize = 4 << 20;

/// Scrapes one engine over a persistent connection.
pub(super) struct Fetcher {
    pub(super) endpoint: Arc<PoolEndpoint>,
    connection: Option<SendRequest<Empty<Bytes>>>,
}

impl Fetcher {
    pub(super) fn new(endpoint: Arc<PoolEndpoint>) -> Self {
        Self {
            endpoint,
            connection: None,
        }
    }

    /// Takes no longer than the timeout. `authorization` is sent if there is one.
    pub(super) async fn fetch(
        &mut self,
        settings: &ScrapeSettings,
        authorization: Option<HeaderValue>,
    ) -> Result<EngineLoad, LoadMistake> {
        let exchange = self.exchange(authorization);
        let answered = tokio::time::timeout(settings.timeout, exchange).await;
        let after = settings.timeout;
        answered.unwrap_or(Err(LoadMistake::TimedOut { after }))
    }

    async fn exchange(
        &mut self,
        authorization: Option<HeaderValue>,
    ) -> Result<EngineLoad, LoadMistake> {
        let asked_at = Instant::now();
        // The connection is put back only after a complete response.
        let kept = self.connection.take().filter(SendRequest::is_ready);
        let mut connection = match kept {
            Some(connection) => connection,
            None => connect(&self.endpoint).await?,
        };
        let url = &self.endpoint.url;
        let request = Request::get(format!("{}/metrics", url.path_prefix))
            .header(HOST, url.authority.as_str())
            .header(ACCEPT, "text/plain")
            .body(Empty::new());
        let mut request = request.map_err(|_| LoadMistake::Address)?;
        let authorization = authorization.map(|value| (AUTHORIZATION, value));
        request.headers_mut().extend(authorization);
        let response = connection.send_request(request).await;
        let response = response.map_err(LoadMistake::Head)?;
        if response.status() != StatusCode::OK {
            return Err(LoadMistake::Status {
                status: response.status().as_u16(),
            });
        }
        let body = Limited::new(response.into_body(), RESPONSE_BYTES_MAX);
        let body = body.collect().await.map_err(|error| {
            let limit_bytes = RESPONSE_BYTES_MAX;
            match error.downcast::<LengthLimitError>() {
                Ok(_) => LoadMistake::TooLong { limit_bytes },
                Err(error) => LoadMistake::Body(error),
            }
        })?;
        self.connection = Some(connection);
        text::read(&body.to_bytes(), asked_at)
    }
}

async fn connect(endpoint: &PoolEndpoint) -> Result<SendRequest<Empty<Bytes>>, LoadMistake> {
    if matches!(endpoint.address, SocketAddr::V6(address) if address.scope_id() != 0) {
        return Err(LoadMistake::Address);
    }
    let stream = endpoint
        .location()
        .connect()
        .await
        .map_err(LoadMistake::Connect)?;
    let (requests, connection) = http1::Builder::new()
        .max_buf_size(BUFFER_BYTES)
        .handshake(TokioIo::new(stream))
        .await
        .map_err(LoadMistake::Head)?;
    // The task ends when `requests` is dropped.
    tokio::spawn(connection);
    Ok(requests)
}
