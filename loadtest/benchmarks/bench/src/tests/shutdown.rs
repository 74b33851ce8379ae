//! What `kvatlas gateway` logs when its drain times out.

use loadtest_testbed::Port;

use super::KVATLAS;
use crate::gateway::command::world::{CHAT, HOST, echoes, said};
use crate::gateway::{Client, post, start_gateway, with_header};

#[tokio::test]
async fn access_log_has_the_streams_that_a_shutdown_cuts_off() {
    let engines = echoes(1).await.unwrap();
    let settings = [
        "gateway.drain_delay=0s",
        "gateway.drain_timeout=100ms",
        "telemetry.log_level=info",
        "telemetry.log_format=json",
    ];
    let mut gateway = start_gateway(&KVATLAS, &[engines[0].address()], &[], &settings)
        .await
        .unwrap();

    let mut streams = Vec::new();
    for _ in 0..20 {
        let mut client = Client::connect(gateway.address(Port::Listen))
            .await
            .unwrap();
        let request = with_header(post(HOST, CHAT, &said("Hi")), "x-echo", "tokens=1");
        streams.push((client.send(request).await.unwrap(), client));
    }

    gateway.terminate().await.unwrap();

    let lines = gateway.log().lines().unwrap();
    let cut_off = lines
        .iter()
        .filter(|line| line["status"] == 200 && line["end"] == "unavailable");
    assert_eq!(cut_off.count(), streams.len());
}
