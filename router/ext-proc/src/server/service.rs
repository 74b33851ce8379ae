//! The gRPC method that Envoy calls: a permit for each stream, and a task to drive it.

use std::convert::Infallible;
use std::future::{Ready, ready};
use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use common_openai::{Refused, RefusedKind};
use futures::{FutureExt, StreamExt};
use http_body::Frame;
use http_body_util::StreamBody;
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::Service;
use tonic::codegen::http::header::CONTENT_TYPE;
use tonic::codegen::http::{HeaderMap, HeaderValue, Request, Response};
use tonic::server::NamedService;

use super::answers::{Answers, QueuedResponse};
use super::driver::StreamDriver;
use super::limits::{SharedStreamResources, StreamPermit};
use super::messages::GrpcMessageReader;
use crate::stream::MessageToEnvoy;
use crate::wire;

/// Answers that may be queued for the gateway. Their bytes count against the budget.
const ANSWERS_QUEUED_MAX: usize = 4;

/// How long a finished stream is still read, until the gateway closes it. Otherwise messages in
/// transit would cause errors.
const LINGER: Duration = Duration::from_secs(2);

#[derive(Clone)]
pub(super) struct ExtProcService {
    context: Arc<SharedStreamResources>,
}

impl ExtProcService {
    pub(super) fn new(context: Arc<SharedStreamResources>) -> Self {
        Self { context }
    }
}

impl NamedService for ExtProcService {
    const NAME: &'static str = "envoy.service.ext_proc.v3.ExternalProcessor";
}

impl Service<Request<Body>> for ExtProcService {
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = Ready<Result<Response<Body>, Infallible>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        if !request.uri().path().ends_with("/Process") {
            let status = Status::unimplemented("the method is Process");
            return ready(Ok(status.into_http()));
        }

        let (answers, outgoing) = mpsc::channel(ANSWERS_QUEUED_MAX);
        match StreamPermit::take(&self.context) {
            Some(permit) => {
                let context = Arc::clone(&self.context);
                tokio::spawn(drive(context, permit, request.into_body(), answers));
            }
            None => {
                self.context.decide.refused("", None, RefusedKind::Crowded);
                let refusal = wire::write(MessageToEnvoy::Immediate(crowded(&self.context)));
                // The channel is new, so it cannot be full.
                let _ = answers.try_send(QueuedResponse {
                    message: Ok(refusal),
                    held: None,
                });
            }
        }

        ready(Ok(response(outgoing)))
    }
}

/// The response ends with the first status, or with OK after the last message.
fn response(answers: mpsc::Receiver<QueuedResponse>) -> Response<Body> {
    let messages = ReceiverStream::new(answers).map(|QueuedResponse { message, held }| {
        drop(held);
        message.map_or_else(|status| trailers(&status), Frame::data)
    });
    let end = futures::stream::once(async { trailers(&Status::ok("")) });
    let frames = messages.chain(end).map(Ok::<_, Infallible>);

    let mut response = Response::new(Body::new(StreamBody::new(frames)));
    let grpc = HeaderValue::from_static("application/grpc");
    response.headers_mut().insert(CONTENT_TYPE, grpc);
    response
}

fn trailers(status: &Status) -> Frame<Bytes> {
    let mut headers = HeaderMap::new();
    // This fails only for metadata, of which there is none.
    let _ = status.add_header(&mut headers);
    Frame::trailers(headers)
}

async fn drive(
    context: Arc<SharedStreamResources>,
    permit: StreamPermit,
    body: Body,
    answers: Answers,
) {
    let mut incoming = GrpcMessageReader::new(body, &context);
    let driver = StreamDriver::new(context, permit, answers.clone());
    let driven = AssertUnwindSafe(driver.run(&mut incoming)).catch_unwind();
    if Box::pin(driven).await.is_err() {
        // Ending with OK would make the gateway send an empty body on.
        let status = Status::internal("the picker failed on this stream");
        let _ = timeout(LINGER, answers.send(status.into())).await;
    }

    incoming.discard_partial();
    drop(answers);
    // A client that still sends after that is cut off.
    let _ = timeout(LINGER, incoming.drain()).await;
}

fn crowded(context: &SharedStreamResources) -> Refused {
    let most = context.settings.streams_max;
    let message =
        format!("this endpoint picker serves {most} requests already, which is its limit");
    Refused::new(RefusedKind::Crowded, message)
}
