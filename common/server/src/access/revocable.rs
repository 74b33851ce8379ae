//! Ends a streaming request or response when the client's authorization is revoked during the call.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use axum::body::Bytes;
use axum::http::Response;
use futures::future::BoxFuture;
use hyper::body::{Body, Frame, SizeHint};

use super::{Denied, RequestCredentials};

/// The body of a protocol, which knows how that protocol refuses a client.
pub trait RefusableBody: Body<Data = Bytes> + Unpin + Send + Sized + 'static {
    fn boxed(body: impl Body<Data = Bytes, Error = Self::Error> + Send + 'static) -> Self;

    fn refusal(denied: Denied) -> Response<Self>;

    fn error(denied: Denied) -> Self::Error;

    /// The end of a response that has begun.
    fn last_frame(denied: Denied) -> Result<Frame<Bytes>, Self::Error>;
}

pub(super) struct RevocableBody<B> {
    /// `None` after the revocation, which frees all that the stream has held.
    body: Option<B>,
    revoked: BoxFuture<'static, Denied>,
    is_response: bool,
}

impl<B: RefusableBody> RevocableBody<B> {
    pub(super) fn request(body: B, claim: Arc<RequestCredentials>) -> B {
        B::boxed(Self {
            body: Some(body),
            revoked: Box::pin(claim.revoked()),
            is_response: false,
        })
    }

    pub(super) fn response(body: B, claim: Arc<RequestCredentials>) -> B {
        B::boxed(Self {
            body: Some(body),
            revoked: Box::pin(claim.revoked()),
            is_response: true,
        })
    }
}

impl<B: RefusableBody> Body for RevocableBody<B> {
    type Data = Bytes;
    type Error = B::Error;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, B::Error>>> {
        let this = self.get_mut();
        let Some(body) = &mut this.body else {
            return Poll::Ready(None);
        };
        let Poll::Ready(denied) = this.revoked.as_mut().poll(context) else {
            return Pin::new(body).poll_frame(context);
        };

        this.body = None;
        if this.is_response {
            Poll::Ready(Some(B::last_frame(denied)))
        } else {
            Poll::Ready(Some(Err(B::error(denied))))
        }
    }

    fn is_end_stream(&self) -> bool {
        self.body.as_ref().is_none_or(B::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
        self.body.as_ref().map(B::size_hint).unwrap_or_default()
    }
}
