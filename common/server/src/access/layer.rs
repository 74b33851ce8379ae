//! The tower layer that lets only known clients through, for HTTP and gRPC alike.

use std::task::{Context, Poll};

use axum::http::header::WWW_AUTHENTICATE;
use axum::http::{Request, Response, StatusCode};
use axum::response::IntoResponse;
use futures::future::BoxFuture;
use tonic::Status;
use tower::{Layer, Service};

use super::{AllowedClients, Denied};
use crate::http::error_response;

#[derive(Clone)]
pub struct AccessLayer<R> {
    clients: AllowedClients,
    /// Builds the response to a denied request.
    refusal: R,
}

impl AllowedClients {
    /// Refuses with status 401 or 403.
    #[must_use]
    pub fn http(&self) -> AccessLayer<fn(Denied) -> axum::response::Response> {
        AccessLayer {
            clients: self.clone(),
            refusal: |denied| {
                let status = match denied {
                    Denied::Unknown => StatusCode::UNAUTHORIZED,
                    Denied::Unreviewed => StatusCode::SERVICE_UNAVAILABLE,
                    _ => StatusCode::FORBIDDEN,
                };
                let headers = [(WWW_AUTHENTICATE, "Bearer")];
                (headers, error_response(status, &denied.to_string(), None)).into_response()
            },
        }
    }

    /// Refuses with `UNAUTHENTICATED` or `PERMISSION_DENIED`.
    #[must_use]
    pub fn grpc(&self) -> AccessLayer<fn(Denied) -> Response<tonic::body::Body>> {
        AccessLayer {
            clients: self.clone(),
            refusal: |denied| {
                let message = denied.to_string();
                let status = match denied {
                    Denied::Unknown => Status::unauthenticated(message),
                    Denied::Unreviewed => Status::unavailable(message),
                    _ => Status::permission_denied(message),
                };
                status.into_http()
            },
        }
    }
}

impl<S, R: Clone> Layer<S> for AccessLayer<R> {
    type Service = GuardedService<S, R>;

    fn layer(&self, inner: S) -> GuardedService<S, R> {
        let layer = self.clone();
        GuardedService { inner, layer }
    }
}

#[derive(Clone)]
pub struct GuardedService<S, R> {
    inner: S,
    layer: AccessLayer<R>,
}

impl<S, R, B> Service<Request<B>> for GuardedService<S, R>
where
    S: Service<Request<B>, Response: Send, Error: Send, Future: Send> + Clone + Send + 'static,
    R: Fn(Denied) -> S::Response + Clone + Send + 'static,
    B: Send + 'static,
{
    type Response = S::Response;
    type Error = S::Error;
    type Future = BoxFuture<'static, Result<S::Response, S::Error>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(context)
    }

    fn call(&mut self, mut request: Request<B>) -> Self::Future {
        // Only `self` has been polled ready, so use it and leave the clone behind.
        let next = self.clone();
        let GuardedService { mut inner, layer } = std::mem::replace(self, next);

        Box::pin(async move {
            if let Some(boundary) = layer.clients.boundary
                && let Err(denied) = boundary.check(&request)
            {
                return Ok((layer.refusal)(denied));
            }

            let review = layer.clients.review(&request);
            let account = match review {
                Some(review) => review.await,
                None => Ok(None),
            };

            // A failed review matters only if no other credential identifies the client.
            let reviewed_account = account.as_ref().ok().and_then(Option::as_deref);
            match layer.clients.authorize(&mut request, reviewed_account) {
                Ok(()) => inner.call(request).await,
                Err(Denied::Unknown) if account.is_err() => Ok((layer.refusal)(Denied::Unreviewed)),
                Err(denied) => Ok((layer.refusal)(denied)),
            }
        })
    }
}
