//! Service account tokens while the API server answers, fails, hangs or is flooded.

use std::convert::Infallible;
use std::future::{pending, ready};
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use axum::body::{Body, Bytes, to_bytes};
use axum::http::{Request, Response};
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use common_server::access::{AllowedClients, Right, TokenReviewCache};
use common_server::finding;
use futures::future::join_all;
use futures::{FutureExt, stream};
use parking_lot::Mutex;
use tempfile::NamedTempFile;
use tokio::time::{Instant, sleep, timeout};
use tower::{Layer, ServiceExt, service_fn};

const MINUTE: Duration = Duration::from_secs(60);
const DAY_S: i64 = 86_400;

#[derive(Clone, Copy, Debug)]
enum ApiServer {
    Answers,
    AnswersAfter(Duration),
    Refuses,
    Fails,
    Hangs,
}

struct Port {
    clients: AllowedClients,
    api_server: Arc<Mutex<ApiServer>>,
    _file: NamedTempFile,
}

/// A token of the listed account.
fn token(seconds_left: i64) -> String {
    let expiry = UNIX_EPOCH
        .elapsed()
        .unwrap()
        .as_secs()
        .saturating_add_signed(seconds_left);
    let claims = format!(r#"{{"sub": "system:serviceaccount:jobs:scheduler", "exp": {expiry}}}"#);
    format!("valid.{}.signature", URL_SAFE_NO_PAD.encode(claims))
}

async fn review(api_server: ApiServer, token: String) -> Result<Option<String>, String> {
    match api_server {
        ApiServer::Answers => {}
        ApiServer::AnswersAfter(delay) => sleep(delay).await,
        ApiServer::Refuses => return Ok(None),
        ApiServer::Fails => return Err("status 500".to_owned()),
        ApiServer::Hangs => pending().await,
    }

    Ok(match token.split('.').next() {
        Some("valid") => Some("jobs/scheduler".to_owned()),
        Some("unlisted") => Some("jobs/other".to_owned()),
        _ => None,
    })
}

impl Port {
    /// A port that has accepted `token`.
    async fn knowing(token: &str) -> Self {
        let file = NamedTempFile::new().unwrap();
        std::fs::write(&file, "ask service-account jobs/scheduler\n").unwrap();
        let api_server = Arc::new(Mutex::new(ApiServer::Answers));
        let current = Arc::clone(&api_server);
        let reviews = TokenReviewCache::new(Arc::new(move |token| {
            review(*current.lock(), token).boxed()
        }));
        let clients = AllowedClients::load(file.path(), |_, _| Some(Right::Ask), reviews).await;

        let port = Self {
            clients: clients.unwrap(),
            api_server,
            _file: file,
        };
        assert_eq!(port.status(token).await, 200);
        port
    }

    fn set(&self, api_server: ApiServer) {
        *self.api_server.lock() = api_server;
    }

    /// An admitted call's response stays open.
    async fn call(&self, token: &str) -> Response<Body> {
        let service = service_fn(|_: Request<Body>| {
            let silent = Body::from_stream(stream::pending::<Result<Bytes, Infallible>>());
            ready(Ok::<_, Infallible>(Response::new(silent)))
        });
        let request = Request::post("/").header("authorization", format!("Bearer {token}"));
        let request = request.body(Body::empty()).unwrap();
        self.clients.layer(service).oneshot(request).await.unwrap()
    }

    async fn status(&self, token: &str) -> u16 {
        self.call(token).await.status().as_u16()
    }

    fn passes_at_once(&self, token: &str) -> bool {
        self.status(token).now_or_never() == Some(200)
    }
}

#[tokio::test(start_paused = true)]
async fn api_server_outage_admits_known_tokens_for_an_hour_and_no_new_ones() {
    for outage in [ApiServer::Fails, ApiServer::Hangs] {
        let known = token(DAY_S);
        let port = Port::knowing(&known).await;
        sleep(10 * MINUTE).await;

        port.set(outage);
        for minute in 0..58 {
            sleep(MINUTE).await;
            assert!(port.passes_at_once(&known), "{outage:?}, minute {minute}");
        }
        assert_eq!(port.status(&token(2 * DAY_S)).await, 503);

        sleep(2 * MINUTE).await;
        assert_eq!(port.status(&known).await, 503);

        port.set(ApiServer::Answers);
        sleep(MINUTE / 2).await;
        assert!(port.passes_at_once(&known));
    }
}

#[tokio::test(start_paused = true)]
async fn revoked_token_of_an_idle_client_is_refused_within_a_minute_and_stays_so() {
    let known = token(DAY_S);
    let port = Port::knowing(&known).await;

    port.set(ApiServer::Refuses);
    sleep(MINUTE).await;
    assert_eq!(port.status(&known).await, 401);

    port.set(ApiServer::Fails);
    sleep(MINUTE).await;
    assert_eq!(port.status(&known).await, 503);
}

#[tokio::test(start_paused = true)]
async fn expired_token_never_passes() {
    let known = token(20);
    let port = Port::knowing(&known).await;

    sleep(Duration::from_secs(20)).await;

    assert_eq!(port.status(&known).await, 401);
    assert_eq!(port.status(&token(-1)).await, 401);
}

#[tokio::test(start_paused = true)]
async fn api_server_outage_keeps_a_stream_open_until_token_expiry_or_for_an_hour() {
    for (seconds_left, minutes) in [(630, 10), (DAY_S, 60)] {
        let known = token(seconds_left);
        let port = Port::knowing(&known).await;
        let stream = port.call(&known).await.into_body();
        let began = Instant::now();

        port.set(ApiServer::Hangs);
        let ended = timeout(61 * MINUTE, to_bytes(stream, 1)).await;

        assert!(ended.unwrap().is_err());
        assert_eq!(began.elapsed().as_secs() / 60, minutes);
    }
}

#[tokio::test(start_paused = true)]
async fn slow_review_is_a_finding_and_admits_a_later_call() {
    let port = Port::knowing("valid.old").await;
    let has_finding = || {
        let mut findings = finding::current().into_iter();
        findings.any(|finding| finding.fix.contains("system:auth-delegator"))
    };

    port.set(ApiServer::AnswersAfter(Duration::from_secs(8)));
    assert_eq!(port.status("valid.new").await, 503);
    assert!(has_finding());

    assert_eq!(port.status("valid.new").await, 200);
    // Under `cargo test`, other tests of this process have the same finding until they end.
    let began = std::time::Instant::now();
    while has_finding() && began.elapsed() < MINUTE {
        std::thread::sleep(Duration::from_millis(10));
    }
    assert!(!has_finding());
}

#[tokio::test(start_paused = true)]
async fn flood_of_tokens_displaces_no_client() {
    let port = Port::knowing("valid.known").await;

    for number in 0..5000 {
        assert_eq!(port.status(&format!("unlisted.{number}")).await, 401);
        assert_eq!(port.status(&format!("forged.{number}")).await, 401);
    }

    assert!(port.passes_at_once("valid.known"));
}

#[tokio::test(start_paused = true)]
async fn flood_of_tokens_delays_neither_a_rotation_nor_a_revocation() {
    let port = Port::knowing("valid.known").await;
    port.set(ApiServer::AnswersAfter(Duration::from_secs(2)));
    let strangers: Vec<_> = (0..2000).map(|number| number.to_string()).collect();
    join_all(strangers.iter().map(|token| port.status(token))).await;

    assert_eq!(port.status(&token(DAY_S)).await, 200);

    // Strangers' reviews hang across the time of the renewal.
    sleep(MINUTE / 3).await;
    port.set(ApiServer::Hangs);
    sleep(MINUTE / 12).await;
    port.set(ApiServer::Refuses);
    sleep(MINUTE / 6).await;
    assert_eq!(port.status("valid.known").await, 401);
}
