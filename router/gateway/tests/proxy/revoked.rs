//! Open responses end with their API key.

use std::time::Duration;

use router_gateway::{GatewaySettings, Keys};
use tokio::io::AsyncWriteExt;

use crate::world::{ReceivedRequest, TestEngine, TestGateway, until, until_end};

async fn endless(mut asked: ReceivedRequest) {
    if asked.head.contains("upgrade: websocket") {
        let head = "HTTP/1.1 101 x\r\nconnection: upgrade\r\nupgrade: websocket\r\n\r\nbegun";
        asked.stream.write_all(head.as_bytes()).await.unwrap();
    } else if !asked.head.contains("x-silent") {
        asked.stream().await;
        asked.event("begun").await;
    }

    let (mut read, mut write) = tokio::io::split(asked.stream);
    tokio::io::copy(&mut read, &mut write).await.ok();
}

#[tokio::test]
async fn only_the_open_requests_of_a_revoked_key_end() {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, "sk-1\nsk-2\n").unwrap();
    let keys = Keys::read(Some(file.path().to_owned()), None).unwrap();
    let settings = GatewaySettings {
        keep_alive_interval: Duration::from_millis(500),
        ..GatewaySettings::default()
    };
    let engine = TestEngine::start("q", endless).await;
    let gateway = TestGateway::with(&[engine.address], keys, settings).await;

    let websocket = async |key: &str| {
        let headers = format!("x-api-key: {key}\r\nconnection: Upgrade\r\nupgrade: websocket\r\n");
        gateway.send("GET /v1/realtime?model=q", &headers, "").await
    };
    let mut revoked = websocket("sk-1").await;
    let mut kept = websocket("sk-2").await;
    let chat = gateway.send(
        "POST /v1/chat/completions",
        "x-api-key: sk-1\r\n",
        r#"{"model":"q"}"#,
    );
    let mut stream = chat.await;
    let headers = "x-api-key: sk-1\r\nx-silent: 1\r\n";
    let mut waiting = gateway
        .send("POST /v1/completions", headers, r#"{"model":"q"}"#)
        .await;
    for client in [&mut revoked, &mut kept, &mut stream] {
        until(client, "begun").await;
    }

    while engine.count() < 4 {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }

    std::fs::write(&file, "# sk-1\nsk-2 name=renamed\n").unwrap();
    let rest = until_end(&mut stream).await;
    assert!(!rest.ends_with("0\r\n\r\n"), "it must not look complete");
    until_end(&mut revoked).await;
    let refusal = until(&mut waiting, "was revoked").await;
    assert!(refusal.starts_with("HTTP/1.1 401"), "{refusal}");

    kept.write_all(b"hello").await.unwrap();
    until(&mut kept, "hello").await;
}
