//! Services that panic, behind the same layers as the real ones.

use std::sync::Arc;

use axum::Router;
use axum::body::{Body, to_bytes};
use axum::http::{Request, StatusCode};
use axum::routing::get;
use common_server::guard::catch_panics;
use proto_api::v1::scorer_client::ScorerClient;
use proto_api::v1::scorer_server::{Scorer, ScorerServer};
use proto_api::v1::{ScoreRequest, ScoreResponse};
use tokio::net::TcpListener;
use tokio::sync::Notify;
use tonic::transport::server::TcpIncoming;
use tonic::transport::{Channel, Endpoint, Server};
use tonic::{Code, Status, Streaming};
use tower::ServiceExt;

use super::*;
use crate::ScoringRuntime;

const SECRET: &str = "what the user wrote";

/// The value of the panic counter.
fn panic_count(metrics: &ScorerMetrics) -> String {
    let text = metrics.registry.encode().unwrap();
    let line = text
        .lines()
        .find_map(|line| line.strip_prefix("kvatlas_scorer_panics_total "));
    line.unwrap().to_owned()
}

/// Panics for the model "panic", and waits for the model "wait".
struct PanickingService {
    asked: Arc<Notify>,
    go_on: Arc<Notify>,
}

#[tonic::async_trait]
impl Scorer for PanickingService {
    async fn score(
        &self,
        request: tonic::Request<ScoreRequest>,
    ) -> Result<tonic::Response<ScoreResponse>, Status> {
        match request.get_ref().model.as_str() {
            "panic" => panic!("{SECRET}"),
            "wait" => {
                self.asked.notify_one();
                self.go_on.notified().await;
            }
            _ => {}
        }
        Ok(tonic::Response::new(ScoreResponse::default()))
    }

    type ScoreStreamStream = futures::stream::Empty<Result<ScoreResponse, Status>>;

    async fn score_stream(
        &self,
        _: tonic::Request<Streaming<ScoreRequest>>,
    ) -> Result<tonic::Response<Self::ScoreStreamStream>, Status> {
        Err(Status::unimplemented("not asked"))
    }
}

async fn ask(channel: &Channel, model: &str) -> Result<(), Status> {
    let request = ScoreRequest {
        model: model.to_owned(),
        ..ScoreRequest::default()
    };
    let answer = ScorerClient::new(channel.clone()).score(request).await;
    answer.map(|_| ())
}

#[tokio::test]
async fn grpc_panic_returns_internal_and_spares_other_calls() {
    let metrics = ScorerMetrics::default();
    let (asked, go_on) = (Arc::new(Notify::new()), Arc::new(Notify::new()));
    let faulty = PanickingService {
        asked: Arc::clone(&asked),
        go_on: Arc::clone(&go_on),
    };

    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let uri = format!("http://{}", listener.local_addr().unwrap());
    let served = Server::builder()
        .layer({
            let metrics = metrics.clone();
            catch_panics(move || crate::grpc::failed(panicked(&metrics)))
        })
        .add_service(ScorerServer::new(faulty))
        .serve_with_incoming(TcpIncoming::from(listener));
    let runtime = ScoringRuntime::new().unwrap();
    let server = tokio::spawn(async move { runtime.run(served).await });
    let channel = Endpoint::from_shared(uri).unwrap().connect().await.unwrap();

    // Meanwhile another request is in flight on the same connection.
    let waiting = tokio::spawn({
        let channel = channel.clone();
        async move { ask(&channel, "wait").await }
    });
    asked.notified().await;

    // More panics than the runtime has threads.
    for panics in 1..=64 {
        let status = ask(&channel, "panic").await.unwrap_err();
        assert_eq!(status.code(), Code::Internal, "{status}");
        assert!(status.message().contains("fault of the scorer"), "{status}");
        assert!(!status.message().contains(SECRET), "{status}");
        assert_eq!(panic_count(&metrics), panics.to_string());
    }

    assert!(ask(&channel, "any").await.is_ok());
    go_on.notify_one();
    assert!(waiting.await.unwrap().is_ok());
    assert_eq!(panic_count(&metrics), "64");
    assert!(!server.is_finished());
}

#[tokio::test]
async fn http_panic_returns_500_without_the_panic_message() {
    let metrics = ScorerMetrics::default();
    let router: Router = Router::new()
        .route("/panic", get(async || -> () { panic!("{SECRET}") }))
        .route("/any", get(async || "answer"))
        .layer({
            let metrics = metrics.clone();
            catch_panics(move || crate::http::failed(panicked(&metrics)))
        });

    for (path, status) in [
        ("/panic", StatusCode::INTERNAL_SERVER_ERROR),
        ("/any", StatusCode::OK),
    ] {
        let request = Request::get(path).body(Body::empty()).unwrap();
        let response = router.clone().oneshot(request).await.unwrap();
        assert_eq!(response.status(), status);

        let body = to_bytes(response.into_body(), 1 << 10).await.unwrap();
        let body = String::from_utf8(body.to_vec()).unwrap();
        assert!(!body.contains(SECRET), "{body}");
        if path == "/panic" {
            assert!(body.contains("\"code\":\"internal\""), "{body}");
        }
    }

    assert_eq!(panic_count(&metrics), "1");
}

#[tokio::test]
async fn stream_query_panic_fails_only_that_query() {
    let metrics = ScorerMetrics::default();
    let query = |number: u32| {
        let metrics = metrics.clone();
        async move {
            let work = async move {
                if number == 1 {
                    panic!("{SECRET}")
                } else {
                    number
                }
            };
            isolate_panic(&metrics, work)
                .await
                .map_err(|failure| failure.kind)
        }
    };

    let answers = futures::future::join_all((0..3).map(query)).await;
    assert_eq!(answers, [Ok(0), Err(FailureKind::Internal), Ok(2)]);
    assert_eq!(panic_count(&metrics), "1");
}
