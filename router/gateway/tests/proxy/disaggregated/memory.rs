//! The memory that bodies take while their prompts are computed.

use std::io::Write;

use flate2::Compression;
use flate2::write::GzEncoder;
use router_gateway::GatewaySettings;
use tokio::io::AsyncWriteExt;

use super::*;

#[tokio::test]
async fn a_compressed_body_counts_with_its_decoded_length() {
    let mut apart = Apart::start(Vllm, 1, 1).await;
    let picker = PickerSettings {
        transfers_kv: true,
        always_prefill: true,
        ..PickerSettings::default()
    };
    let settings = GatewaySettings {
        body_bytes_max: 64 << 10,
        buffered_bytes_max: 64 << 10,
        ..GatewaySettings::default()
    };
    let engines = Arc::clone(&apart.gateway.engines);
    let gateway = TestGateway::over(engines, picker, Keys::default(), settings).await;
    let mut body = GzEncoder::new(Vec::new(), Compression::fast());
    let text = json!({"model": "q", "prompt": "a ".repeat(20_000)}).to_string();
    body.write_all(text.as_bytes()).unwrap();
    let body = body.finish().unwrap();
    let head = format!(
        "POST /v1/completions HTTP/1.1\r\nhost: x\r\ncontent-encoding: gzip\r\n\
         content-length: {}\r\n\r\n",
        body.len()
    );
    let send = async || {
        let mut client = TcpStream::connect(gateway.address).await.unwrap();
        let request = [head.as_bytes(), &body].concat();
        client.write_all(&request).await.unwrap();
        client
    };

    let _first = send().await;
    let _computed = apart.prefill.next().await;
    until(&mut send().await, "gateway.buffered_bytes").await;
    assert!(apart.prefill.requests.is_empty());
}
