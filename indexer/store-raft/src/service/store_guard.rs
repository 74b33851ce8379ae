//! Refuses calls that are meant for another store. Such calls come while DNS still has this node's
//! address for a node of that store.

use std::future::ready;
use std::sync::Arc;
use std::task::{Context, Poll};

use futures::TryFutureExt;
use futures::future::BoxFuture;
use indexer_store::grpc::ExpectedStore;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::Service;
use tonic::codegen::http::{HeaderValue, Request, Response};
use tonic::server::NamedService;

use crate::health::NodeHealth;

/// A service that checks each call's [`ExpectedStore`], and names its own store in each response.
#[derive(Debug, Clone)]
pub struct StoreIdCheckMiddleware<S> {
    pub(crate) service: S,
    pub(crate) health: Arc<NodeHealth>,
}

impl<S: NamedService> NamedService for StoreIdCheckMiddleware<S> {
    const NAME: &'static str = S::NAME;
}

impl<S> Service<Request<Body>> for StoreIdCheckMiddleware<S>
where
    S: Service<Request<Body>, Response = Response<Body>>,
    S::Error: Send + 'static,
    S::Future: Send + 'static,
{
    type Response = Response<Body>;
    type Error = S::Error;
    type Future = BoxFuture<'static, Result<Response<Body>, S::Error>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.service.poll_ready(context)
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let cluster = self.health.cluster();
        let Some(Ok(own)) = cluster.map(|id| HeaderValue::try_from(id.to_string())) else {
            return Box::pin(self.service.call(request));
        };

        if let Some(expected) = request.headers().get(ExpectedStore::KEY)
            && *expected != own
        {
            let refusal = Status::unavailable(format!(
                "this node is of store {own:?}, and the call is for store {expected:?}; this ends \
                 by itself if DNS is only late, or if this store has replaced that one"
            ));
            return Box::pin(ready(Ok(refusal.into_http())));
        }

        Box::pin(self.service.call(request).map_ok(|mut response| {
            response.headers_mut().insert(ExpectedStore::KEY, own);
            response
        }))
    }
}
