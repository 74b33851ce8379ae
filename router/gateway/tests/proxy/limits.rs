//! Long heads, and the refusal of long requests.

use bytes::Bytes;
use http::Request;
use http_body_util::Empty;
use hyper::client::conn::http2;
use hyper_util::rt::{TokioExecutor, TokioIo};
use router_gateway::{GatewaySettings, Keys};
use tokio::net::TcpStream;

use crate::good;
use crate::peers::CHAT;
use crate::world::{TestEngine, TestGateway};

#[tokio::test]
async fn head_limit_admits_64_kib_and_refuses_100_kib_in_both_protocols() {
    let engine = TestEngine::start("q", good).await;
    let gateway = TestGateway::before(&[engine.address]).await;

    for (kib, status) in [(64, "200"), (100, "431")] {
        let value = "a".repeat(kib << 10);
        let answer = gateway
            .ask("GET /health", &format!("x-long: {value}\r\n"), "")
            .await;
        assert_eq!(&answer[9..12], status, "HTTP/1.1");

        let stream = TokioIo::new(TcpStream::connect(gateway.address).await.unwrap());
        let (mut client, connection) = http2::handshake(TokioExecutor::new(), stream)
            .await
            .unwrap();
        tokio::spawn(connection);
        let request = Request::get("http://x/health").header("x-long", value);
        let answer = client.send_request(request.body(Empty::<Bytes>::new()).unwrap());
        assert_eq!(answer.await.unwrap().status().as_str(), status, "HTTP/2");
    }
}

#[tokio::test]
async fn overload_503_reaches_a_client_that_is_still_sending() {
    let engine = TestEngine::start("q", good).await;
    let longer_than_socket_buffers = "x".repeat(12 << 20);

    for (requests_max, setting) in [(0, "gateway.requests"), (1, "gateway.buffered_bytes")] {
        let settings = GatewaySettings {
            requests_max,
            buffered_bytes_max: 100_000,
            ..GatewaySettings::default()
        };
        let gateway = TestGateway::with(&[engine.address], Keys::default(), settings).await;

        let answer = gateway.ask(CHAT, "", &longer_than_socket_buffers).await;

        assert!(
            answer.starts_with("HTTP/1.1 503") && answer.contains(setting),
            "{answer}"
        );
    }
}
