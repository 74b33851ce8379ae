//! Open requests end with their client's permission.

use std::convert::Infallible;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use axum::body::{Body as HttpBody, Bytes};
use axum::http::{Request, Response};
use common_server::access::{
    AccountOfToken, AllowedClients, RefusableBody, Right, TokenReviewCache,
};
use futures::FutureExt;
use hyper::body::Frame;
use tempfile::NamedTempFile;
use tokio::sync::mpsc;
use tokio::time::timeout;
use tonic::body::Body as GrpcBody;
use tonic::{Code, Status};
use tower::{Layer, ServiceExt, service_fn};

const BY_TOKEN: &str = "write token scheduler s3cret\n";
const BY_ACCOUNT: &str = "write service-account jobs/scheduler\n";

/// A call that needs the right to write, and on which neither side sends anything.
struct OpenCall<B> {
    clients: NamedTempFile,
    request: B,
    response: B,
}

async fn open<B: RefusableBody>(list: &str, silent: fn() -> B) -> OpenCall<B> {
    let clients = NamedTempFile::new().unwrap();
    std::fs::write(&clients, list).unwrap();
    let account: AccountOfToken =
        Arc::new(|_| async { Ok(Some("jobs/scheduler".to_owned())) }.boxed());
    let allowed = AllowedClients::load(
        clients.path(),
        |_, _| Some(Right::Write),
        TokenReviewCache::new(account),
    );
    let allowed = allowed.await.unwrap();

    let (sender, mut requests) = mpsc::channel(1);
    let service = service_fn(move |request: Request<B>| {
        assert!(sender.try_send(request.into_body()).is_ok());
        std::future::ready(Ok::<_, Infallible>(Response::new(silent())))
    });
    let request = Request::post("/").header("authorization", "Bearer s3cret");
    let request = request.body(silent()).unwrap();
    let response = allowed.layer(service).oneshot(request).await.unwrap();

    OpenCall {
        clients,
        request: requests.recv().await.unwrap(),
        response: response.into_body(),
    }
}

fn silent_http() -> HttpBody {
    HttpBody::from_stream(futures::stream::pending::<Result<Bytes, Infallible>>())
}

fn silent_grpc() -> GrpcBody {
    GrpcBody::new(silent_http())
}

/// `None` if the body stays open and silent.
async fn next_frame<B: RefusableBody>(body: &mut B) -> Option<Result<Frame<Bytes>, B::Error>> {
    let frame = poll_fn(|context| Pin::new(&mut *body).poll_frame(context));
    let frame = timeout(Duration::from_secs(5), frame).await.ok()?;
    Some(frame.expect("a reason for the end"))
}

#[tokio::test(start_paused = true)]
async fn revocation_ends_grpc_stream_in_both_directions_with_status() {
    for (before, after, code) in [
        (BY_TOKEN, "# nobody\n", Code::Unauthenticated),
        (
            BY_TOKEN,
            "write token scheduler new\n",
            Code::Unauthenticated,
        ),
        (
            BY_TOKEN,
            "ask token scheduler s3cret\n",
            Code::PermissionDenied,
        ),
        (
            BY_ACCOUNT,
            "write service-account jobs/other\n",
            Code::Unauthenticated,
        ),
    ] {
        let mut call = open(before, silent_grpc).await;
        assert!(next_frame(&mut call.request).await.is_none());
        std::fs::write(&call.clients, after).unwrap();

        let status = next_frame(&mut call.request).await.unwrap().unwrap_err();
        assert_eq!(status.code(), code, "{after}");
        let last = next_frame(&mut call.response).await.unwrap().unwrap();
        let status = Status::from_header_map(last.trailers_ref().unwrap()).unwrap();
        assert_eq!(status.code(), code, "{after}");
    }
}

#[tokio::test(start_paused = true)]
async fn revocation_aborts_http_download() {
    let mut call = open(BY_TOKEN, silent_http).await;
    std::fs::write(&call.clients, "# nobody\n").unwrap();
    assert!(next_frame(&mut call.response).await.unwrap().is_err());
}

#[tokio::test(start_paused = true)]
async fn stream_stays_open_if_the_clients_file_changes_without_revoking_its_client() {
    let mut call = open(BY_TOKEN, silent_grpc).await;
    for list in [
        "administer token renamed s3cret\n",
        "write token\nwrite token scheduler s3cret\n",
        BY_ACCOUNT,
    ] {
        std::fs::write(&call.clients, list).unwrap();
        assert!(next_frame(&mut call.request).await.is_none(), "{list}");
        assert!(next_frame(&mut call.response).await.is_none(), "{list}");
    }
}

#[tokio::test(start_paused = true)]
async fn blank_clients_file_revokes_only_if_it_stays_blank() {
    let mut call = open(BY_TOKEN, silent_grpc).await;
    std::fs::write(&call.clients, "").unwrap();
    tokio::time::sleep(Duration::from_secs(1)).await;
    let after_one_reload = timeout(Duration::from_millis(2500), next_frame(&mut call.response));
    assert!(after_one_reload.await.is_err());

    assert!(next_frame(&mut call.response).await.is_some());
}
