//! The tower layer that lets only known clients through, for HTTP and gRPC alike.

use std::sync::Arc;
use std::task::{Context, Poll};

use axum::body::Bytes;
use axum::http::header::WWW_AUTHENTICATE;
use axum::http::{HeaderMap, Request, Response, StatusCode};
use axum::response::IntoResponse;
use futures::future::BoxFuture;
use hyper::body::{Body, Frame};
use tonic::Status;
use tower::{Layer, Service};

use super::origin::ForeignHostMarker;
use super::refusals::Refusal;
use super::revocable::{RefusableBody, RevocableBody};
use super::{AllowedClients, Denied};
use crate::http::{FailureReason, error_response};

/// HTTP refuses with status 401 or 403, and gRPC with `UNAUTHENTICATED` or `PERMISSION_DENIED`. A
/// client that loses its right also loses its open requests.
impl<S> Layer<S> for AllowedClients {
    type Service = AccessControlService<S>;

    fn layer(&self, inner: S) -> AccessControlService<S> {
        let clients = self.clone();
        AccessControlService { inner, clients }
    }
}

#[derive(Clone)]
pub struct AccessControlService<S> {
    inner: S,
    clients: AllowedClients,
}

impl<S, B> Service<Request<B>> for AccessControlService<S>
where
    S: Service<Request<B>, Response = Response<B>, Error: Send, Future: Send>,
    S: Clone + Send + 'static,
    B: RefusableBody,
{
    type Response = Response<B>;
    type Error = S::Error;
    type Future = BoxFuture<'static, Result<Response<B>, S::Error>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(context)
    }

    fn call(&mut self, mut request: Request<B>) -> Self::Future {
        // Only `self.inner` has been polled ready, so use it and leave the clone behind.
        let next = self.inner.clone();
        let mut inner = std::mem::replace(&mut self.inner, next);
        ForeignHostMarker::mark(&mut request);
        let claim = self.clients.claim(&request);

        Box::pin(async move {
            let claim = match claim {
                Ok(Some(claim)) => claim,
                Ok(None) => return inner.call(request).await,
                Err(denied) => {
                    let refusal = Refusal {
                        denied: &denied,
                        connection: request.extensions().get(),
                        credentials: None,
                        path: request.uri().path(),
                    };
                    return Ok(refuse(refusal.record(), denied));
                }
            };
            let client = match claim.check().await {
                Ok(client) => client,
                Err(denied) => return Ok(refuse(claim.record_refusal(&denied), denied)),
            };
            request.extensions_mut().insert(client);

            // Both directions end, because a client that does not read could go on writing.
            let request = request.map(|body| RevocableBody::request(body, Arc::clone(&claim)));
            let response = inner.call(request).await?;
            Ok(response.map(|body| RevocableBody::response(body, claim)))
        })
    }
}

fn refuse<B: RefusableBody>(reason: FailureReason, denied: Denied) -> Response<B> {
    let mut response = B::refusal(denied);
    response.extensions_mut().insert(reason);
    response
}

impl RefusableBody for axum::body::Body {
    fn boxed(body: impl Body<Data = Bytes, Error = axum::Error> + Send + 'static) -> Self {
        Self::new(body)
    }

    fn refusal(denied: Denied) -> Response<Self> {
        let status = denied.status();
        let headers = [(WWW_AUTHENTICATE, "Bearer")];
        (headers, error_response(status, &denied.to_string(), None)).into_response()
    }

    fn error(denied: Denied) -> axum::Error {
        axum::Error::new(denied)
    }

    fn last_frame(denied: Denied) -> Result<Frame<Bytes>, axum::Error> {
        Err(Self::error(denied))
    }
}

impl RefusableBody for tonic::body::Body {
    fn boxed(body: impl Body<Data = Bytes, Error = Status> + Send + 'static) -> Self {
        Self::new(body)
    }

    fn refusal(denied: Denied) -> Response<Self> {
        Self::error(denied).into_http()
    }

    fn error(denied: Denied) -> Status {
        let message = denied.to_string();
        match denied.status() {
            StatusCode::UNAUTHORIZED => Status::unauthenticated(message),
            StatusCode::SERVICE_UNAVAILABLE => Status::unavailable(message),
            _ => Status::permission_denied(message),
        }
    }

    fn last_frame(denied: Denied) -> Result<Frame<Bytes>, Status> {
        let mut trailers = HeaderMap::new();
        Self::error(denied).add_header(&mut trailers)?;
        Ok(Frame::trailers(trailers))
    }
}
