//! No response of one endpoint disturbs the scrapes of others or grows memory.

use std::time::Duration;

use loadtest_scripted_engine::{Answer, TestEngine};
use pool_load::{AdapterAvailability, AdapterId, SentAdapters};

use super::engine::{until, vllm};
use super::polls::{Pool, quick};
use crate::MonitorSettings;

/// Expects failures of one kind from `answer`, while a second endpoint and,
/// later, the same one are read as usual.
async fn refuses(answer: Answer, kind: &str, settings: MonitorSettings) {
    let hostile = TestEngine::with_metrics(answer).await;
    let sound = TestEngine::with_metrics(Answer::Text(vllm(1, 2, 0.5))).await;
    let pool = Pool::of(&[hostile.address, sound.address], settings);
    let failed = || {
        let failed = pool.engines.counters().failed;
        failed.iter().find(|(named, _)| *named == kind).unwrap().1
    };
    until(kind, || failed() >= 2).await;
    assert!(pool.load(&hostile.address).is_none());
    until("the other's load", || pool.load(&sound.address).is_some()).await;
    let all: u64 = pool.engines.counters().failed.iter().map(|(_, n)| n).sum();
    // Counters are read one after the other.
    assert!(all <= failed(), "{:?}", pool.engines.counters());

    hostile.set_metrics(Answer::Text(vllm(3, 0, 0.0)));
    until("its own load", || pool.load(&hostile.address).is_some()).await;
    until("no connection is left behind", || hostile.open() <= 4).await;
}

fn raw(text: &str) -> Answer {
    Answer::Raw(text.as_bytes().to_vec())
}

#[tokio::test]
async fn scrape_rejects_an_endless_body() {
    refuses(Answer::Endless(vec![b'x'; 65_536]), "too_long", quick()).await;
}

#[tokio::test]
async fn scrape_rejects_an_endless_body_of_short_lines() {
    let line = b"vllm:num_requests_waiting 1\n".repeat(1_000);
    refuses(Answer::Endless(line), "too_long", quick()).await;
}

#[tokio::test]
async fn scrape_times_out_on_a_silent_engine() {
    let settings = MonitorSettings {
        timeout: Duration::from_millis(200),
        ..quick()
    };
    // The sound endpoint may be late too on a busy machine, which is the same kind.
    refuses(Answer::Silence, "timed_out", settings).await;
}

#[tokio::test]
async fn scrape_rejects_endless_headers() {
    let mut head = String::from("HTTP/1.1 200 OK\r\n");
    head.push_str(&"x-filler: 0123456789\r\n".repeat(100_000));
    refuses(raw(&head), "head", quick()).await;
}

#[tokio::test]
async fn scrape_rejects_a_non_http_response() {
    refuses(raw("\u{0}\u{1}SSH-2.0-OpenSSH\r\n\r\n"), "head", quick()).await;
}

#[tokio::test]
async fn scrape_fails_on_a_connection_that_closes_at_once() {
    refuses(raw(""), "head", quick()).await;
}

#[tokio::test]
async fn scrape_rejects_a_truncated_body() {
    let text = format!(
        "HTTP/1.1 200 OK\r\ncontent-length: 9000\r\n\r\n{}",
        vllm(1, 1, 0.1)
    );
    refuses(raw(&text), "body", quick()).await;
}

#[tokio::test]
async fn scrape_rejects_a_page_without_metrics() {
    let page = "HTTP/1.1 200 OK\r\ncontent-type: text/html\r\n\r\n<html>hello</html>";
    refuses(raw(page), "missing", quick()).await;
}

#[tokio::test]
async fn scrape_rejects_out_of_range_numbers() {
    let text = vllm(1, 1, 0.1).replace(" 1.0", " 1e400");
    refuses(
        raw(&format!("HTTP/1.1 200 OK\r\n\r\n{text}")),
        "value",
        quick(),
    )
    .await;
}

#[tokio::test]
async fn scrape_does_not_follow_a_redirect() {
    let elsewhere = TestEngine::with_metrics(Answer::Text(vllm(9, 9, 0.9))).await;
    let redirect = format!(
        "HTTP/1.1 307 Temporary Redirect\r\nlocation: http://{}/metrics\r\ncontent-length: 0\r\n\r\n",
        elsewhere.address
    );
    refuses(raw(&redirect), "status", quick()).await;
    assert_eq!(elsewhere.scrapes(), 0);
}

#[tokio::test]
async fn scrape_of_a_closed_port_counts_as_a_connect_failure() {
    let sound = TestEngine::with_metrics(Answer::Text(vllm(1, 2, 0.5))).await;
    // Bound and never listening: nothing else can take the port meanwhile.
    let socket = tokio::net::TcpSocket::new_v4().unwrap();
    socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let closed = socket.local_addr().unwrap();

    let pool = Pool::of(&[closed, sound.address], quick());
    let count = |kind| {
        let failed = pool.engines.counters().failed;
        failed.iter().find(|(named, _)| *named == kind).unwrap().1
    };

    until("refused", || count("connect") >= 2).await;
    until("the other's load", || pool.load(&sound.address).is_some()).await;
    assert!(pool.failures(&closed) >= 1);
}

#[tokio::test]
async fn scrape_of_an_ipv6_zone_address_counts_as_an_address_failure() {
    let zoned = std::net::SocketAddrV6::new("fe80::1".parse().unwrap(), 8000, 0, 2).into();
    let pool = Pool::of(&[zoned], quick());
    until("refused", || pool.failures(&zoned) > 0).await;
    assert_eq!(pool.engines.counters().failed[0].0, "address");
    assert!(pool.engines.counters().failed[0].1 > 0);
}

#[tokio::test]
async fn many_stale_lora_series_hide_no_other_metric() {
    let series = |name: &str, time: u32| {
        format!(
            "vllm:lora_requests_info{{max_lora=\"1\",running_lora_adapters=\"{name}\"}} {time}\n"
        )
    };
    let old = series(&"x".repeat(1_000), 1).repeat(2_500);
    let size = "vllm:cache_config_info{block_size=\"16\",num_gpu_blocks=\"4\"} 1\n";
    let text = vllm(3, 1, 0.5) + &old + &series("newest", 2) + &old + size;

    let engine = TestEngine::with_metrics(Answer::Text(text)).await;
    let pool = Pool::of(&[engine.address], quick());
    until("the load", || pool.load(&engine.address).is_some()).await;

    let sample = pool.engines.current().engines[0].last_load().unwrap();
    let state = SentAdapters::default().state(AdapterId::of(b"newest"), &sample.adapters);
    assert_eq!((sample.load.waiting, sample.load.kv_tokens), (3, 64));
    assert_eq!(state, AdapterAvailability::Ready);
}
