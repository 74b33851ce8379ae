//! The admin routes and the HTTP server, over real sockets.

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::routing::get;
use common_server::admin::{self, Readiness};
use common_server::config::ListenAddress;
use common_server::http::{self, HttpSettings};
use common_server::listener::Listener;
use common_server::metrics::Metrics;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::Semaphore;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;

struct Server {
    port: u16,
    stop: CancellationToken,
    task: JoinHandle<Result<(), std::convert::Infallible>>,
}

async fn start(router: Router, limits: HttpSettings) -> Server {
    let listener = ListenAddress::loopback(0).bind().await.unwrap();
    let port = listener.local_addr().unwrap().port();
    let stop = CancellationToken::new();
    let listener = Listener::new(listener, Default::default(), stop.clone());
    let task = tokio::spawn(http::serve(listener, router, limits));
    Server { port, stop, task }
}

impl Server {
    async fn connect(&self) -> TcpStream {
        TcpStream::connect(("127.0.0.1", self.port)).await.unwrap()
    }

    async fn get(&self, path: &str) -> String {
        let mut stream = self.connect().await;
        ask(&mut stream, path).await;
        rest(stream).await
    }
}

async fn ask(stream: &mut TcpStream, path: &str) {
    let request = format!("GET {path} HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).await.unwrap();
}

async fn rest(mut stream: TcpStream) -> String {
    let mut answer = String::new();
    stream.read_to_string(&mut answer).await.unwrap();
    answer
}

#[tokio::test]
async fn probes_and_metrics_are_answered() {
    let stop = CancellationToken::new();
    let readiness = Readiness::until(&stop);
    let watch = readiness.gate("store watch");
    let admin = admin::router(Metrics::default(), readiness.clone());
    let own = Router::new().route("/query", get(|| async { "mine" }));
    let server = start(own.merge(admin), HttpSettings::default()).await;

    assert!(server.get("/healthz").await.starts_with("HTTP/1.1 200 OK"));
    assert!(server.get("/query").await.ends_with("mine"));

    let answer = server.get("/readyz").await;
    assert!(answer.starts_with("HTTP/1.1 503"), "{answer}");
    assert!(
        answer
            .ends_with(r#"{"ready":false,"waiting":[{"name":"store watch","reason":"starting"}]}"#),
        "{answer}"
    );
    watch.ready();
    let answer = server.get("/readyz").await;
    assert!(answer.starts_with("HTTP/1.1 200"), "{answer}");
    assert!(
        answer.ends_with(r#"{"ready":true,"waiting":[]}"#),
        "{answer}"
    );

    stop.cancel();
    let answer = server.get("/readyz").await;
    assert!(answer.starts_with("HTTP/1.1 503"), "{answer}");
    assert!(answer.contains("draining"), "{answer}");

    let mut prometheus = server.connect().await;
    let request = "GET /metrics HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\
                   accept: application/openmetrics-text;version=1.0.0,text/plain;q=0.3\r\n\r\n";
    prometheus.write_all(request.as_bytes()).await.unwrap();
    let answer = rest(prometheus).await;
    assert!(
        answer.contains("content-type: application/openmetrics-text"),
        "{answer}"
    );
    let answer = server.get("/metrics").await;
    assert!(answer.contains("content-type: text/plain"), "{answer}");
    assert!(answer.contains("kvatlas_build_info{version="), "{answer}");

    server.stop.cancel();
    server.task.await.unwrap().unwrap();
}

#[tokio::test]
async fn shutdown_finishes_in_flight_request_and_closes_idle_connections() {
    let entered = Arc::new(Semaphore::new(0));
    let go_on = Arc::new(Semaphore::new(0));
    let (enter, wait) = (Arc::clone(&entered), Arc::clone(&go_on));
    let slow = get(move || async move {
        enter.add_permits(1);
        wait.acquire().await.unwrap().forget();
        "finished"
    });
    let server = start(Router::new().route("/slow", slow), HttpSettings::default()).await;

    let idle = server.connect().await;
    let mut busy = server.connect().await;
    ask(&mut busy, "/slow").await;
    entered.acquire().await.unwrap().forget();

    server.stop.cancel();
    assert_eq!(rest(idle).await, "");

    go_on.add_permits(1);
    assert!(rest(busy).await.ends_with("finished"));

    server.task.await.unwrap().unwrap();
    assert!(
        TcpStream::connect(("127.0.0.1", server.port))
            .await
            .is_err()
    );
}

#[tokio::test]
async fn incomplete_request_head_times_out() {
    let settings = HttpSettings {
        head_timeout: Duration::from_millis(20),
        ..HttpSettings::default()
    };
    let server = start(Router::new(), settings).await;

    for begun in ["", "P", "GET / HTT"] {
        let mut slow = server.connect().await;
        slow.write_all(begun.as_bytes()).await.unwrap();
        assert_eq!(rest(slow).await, "", "{begun}");
    }
}

#[tokio::test]
async fn oversized_request_head_gets_431() {
    let limits = HttpSettings {
        max_head_bytes: 0,
        ..HttpSettings::default()
    };
    let server = start(Router::new(), limits).await;
    let mut stream = server.connect().await;

    let head = format!("GET / HTTP/1.1\r\nx: {}\r\n\r\n", "y".repeat(20_000));
    stream.write_all(head.as_bytes()).await.unwrap();

    let mut status = [0; 12];
    stream.read_exact(&mut status).await.unwrap();
    assert_eq!(&status, b"HTTP/1.1 431");
}
