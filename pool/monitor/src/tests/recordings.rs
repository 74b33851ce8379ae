//! The metrics of real engines.

use std::time::Duration;

use common_engine::KvConnector;
use tokio::time::Instant;

use super::engine::vllm;
use crate::{EngineMetricsSample, metrics};

/// `path` is below `testdata`.
pub(super) fn recorded(path: &str) -> String {
    let path = format!("{}/../../testdata/{path}", env!("CARGO_MANIFEST_DIR"));
    std::fs::read_to_string(path).unwrap()
}

fn read(page: &str) -> EngineMetricsSample {
    metrics::read(page.as_bytes(), Instant::now()).unwrap()
}

fn generating_sglang() -> [String; 2] {
    [1, 2].map(|page| recorded(&format!("sglang/metrics/v1.0.2-generating-{page}.txt")))
}

#[test]
fn sglang_decode_progress_is_detected_beside_a_larger_series() {
    let [before, after] = generating_sglang().map(|page| read(&page));
    assert_eq!(after.work - before.work, 3.0);
    assert!(after.shows_work_since(&before) && !after.shows_work_since(&after));
}

#[test]
fn a_second_gpu_of_the_same_rank_adds_nothing() {
    let [page, _] = generating_sglang();
    let of_gpu = page.lines().filter(|line| line.contains("tp_rank=\"0\""));
    let second_gpu = Vec::from_iter(of_gpu)
        .join("\n")
        .replace("tp_rank=\"0\"", "tp_rank=\"1\"");

    let (one, two) = (read(&page), read(&format!("{page}\n{second_gpu}")));
    assert_eq!((one.work, one.load), (two.work, two.load));
    assert_eq!(two.load.kv_tokens, 2048);
}

#[test]
fn a_vllm_that_only_offloads_has_an_unknown_connector() {
    let sample = read(&recorded("vllm/metrics/v0.32.0-offloading.txt"));
    assert_eq!(sample.connector, KvConnector::Unknown);
}

#[test]
fn nixl_shows_before_its_first_transfer_and_in_a_shared_sample() {
    let sample = read(&recorded("vllm/metrics/v0.32.0-nixl-unused.txt"));
    let shared: EngineMetricsSample =
        postcard::from_bytes(&postcard::to_vec(&sample).unwrap()).unwrap();
    assert_eq!(shared.connector, KvConnector::Nixl);
}

#[test]
fn prefill_times_are_read_from_vllm_and_sglang() {
    let [sglang, _] = generating_sglang();
    let vllm = recorded("vllm/metrics/v0.32.0-offloading.txt");

    for (page, expected) in [
        (sglang, [9.0, 5.0, 1020.0, 224.0]),
        (vllm, [2.0, 2.0, 225.0, 225.0]),
    ] {
        let sums = read(&page).counters;
        let seconds = sums.prefill_seconds.round();
        assert_eq!(
            [
                sums.prefills,
                seconds,
                sums.prompt_tokens,
                sums.computed_tokens
            ],
            expected
        );
    }
}

#[test]
fn a_picker_that_joins_learns_the_batch_limit_from_a_shared_sample() {
    let after_seconds = |seconds, waiting| EngineMetricsSample {
        sampled_at: Instant::now() + Duration::from_secs(seconds),
        ..read(&vllm(waiting, 4, 0.1))
    };
    let mut of_reader = after_seconds(0, 1);
    for seconds in 1..5 {
        of_reader = after_seconds(seconds, 1).after(Some(&of_reader));
    }

    let shared: EngineMetricsSample =
        postcard::from_bytes(&postcard::to_vec(&of_reader).unwrap()).unwrap();
    let taken = shared.after(Some(&after_seconds(0, 0)));
    assert_eq!(taken.load.capacity.batch_limit(), Some(4));
}
