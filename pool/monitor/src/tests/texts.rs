//! What is read from metrics, whatever their form.

use std::time::UNIX_EPOCH;

use pool_load::{AdapterAvailability, AdapterId, SentAdapters};
use tokio::time::Instant;

use super::engine::vllm;
use crate::EngineMetricsSample;
use crate::metrics::{self, ScrapeError};

fn read(text: impl AsRef<[u8]>) -> Result<EngineMetricsSample, ScrapeError> {
    metrics::read(text.as_ref(), Instant::now())
}

/// Waiting, running, share of the cache, first rank.
fn figures(engine: &EngineMetricsSample) -> (u32, u32, f64, Option<u32>) {
    let load = &engine.load;
    (
        load.waiting,
        load.running,
        load.kv_usage,
        engine.rank_numbers().next(),
    )
}

/// Three ordinary lines, of which one is replaced by something else.
fn with(metric: &str, line: &[u8]) -> Result<EngineMetricsSample, ScrapeError> {
    let mut text = line.to_vec();
    for (name, value) in [
        ("vllm:num_requests_waiting", "3"),
        ("vllm:num_requests_running", "4"),
        ("vllm:kv_cache_usage_perc", "0.5"),
    ] {
        if name != metric {
            text.extend_from_slice(format!("\n{name} {value}").as_bytes());
        }
    }
    read(text)
}

#[test]
fn vllm_load_metrics_are_read() {
    let engine = read(vllm(3, 17, 0.25)).unwrap();
    assert_eq!(figures(&engine), (3, 17, 0.25, Some(0)));
    assert_eq!(
        (engine.load.reply_tokens, engine.process_start_ms),
        (0.0, None)
    );
}

#[test]
fn each_rank_has_the_cpu_tier_that_it_reports() {
    let tier = |rank: u32, tier: &str, tokens: &str| {
        format!(
            "vllm:num_requests_running{{engine=\"{rank}\"}} 0\n\
             vllm:kv_offload_config_info{{cpu_kv_cache_size_tokens=\"{tokens}\",engine=\"{rank}\",\
             tier=\"{tier}\"}} 1.0\n"
        )
    };
    let tiers = [
        tier(0, "cpu", "6400"),
        tier(0, "p2p", ""),
        tier(1, "cpu", "3200"),
        tier(2, "cpu", "None"),
    ];
    let engine = read(vllm(0, 0, 0.0) + &tiers.concat()).unwrap();

    let by_rank = Vec::from_iter(engine.ranks.iter().map(|(_, load)| load.tier_tokens));
    assert_eq!(
        (engine.load.tier_tokens, by_rank),
        (9600, vec![6400, 3200, 0])
    );
}

#[test]
fn the_start_of_the_process_is_read() {
    let start = "# TYPE process_start_time_seconds gauge\nprocess_start_time_seconds 1.75e+09\n";
    let reading = read(format!("{start}{}", vllm(3, 17, 0.25))).unwrap();
    assert_eq!(reading.process_start_ms, Some(1_750_000_000_000));
}

#[test]
fn inter_token_latency_and_reply_length_are_read() {
    let histogram = "vllm:inter_token_latency_seconds_bucket{engine=\"0\",le=\"0.01\"} 7.0\n\
                     vllm:inter_token_latency_seconds_count{engine=\"0\"} 40.0\n\
                     vllm:inter_token_latency_seconds_sum{engine=\"0\"} 0.5\n";
    let reading = |replies: u32| {
        let replies = format!("vllm:e2e_request_latency_seconds_count {replies}.0\n");
        read(format!("{}{histogram}{replies}", vllm(0, 4, 0.0))).unwrap()
    };

    let few = reading(15);
    assert_eq!(
        (few.counters.output_tokens, few.counters.output_seconds),
        (40.0, 0.5)
    );

    let reply_tokens = [few, reading(16)].map(|engine| engine.load.reply_tokens);
    assert_eq!(reply_tokens, [0.0, 3.0]);
}

#[test]
fn the_older_name_of_kv_usage_counts_where_the_newer_is_missing() {
    let older = "vllm:num_requests_waiting 1\nvllm:num_requests_running 2\n\
                 vllm:gpu_cache_usage_perc{model_name=\"m\"} 0.75\n";
    assert_eq!(read(older).unwrap().load.kv_usage, 0.75);
    let both = format!("{older}vllm:kv_cache_usage_perc 0.5\n");
    assert_eq!(read(both).unwrap().load.kv_usage, 0.5);
}

#[test]
fn sglang_load_metrics_are_read_without_counting_priorities_twice() {
    let text = "sglang:num_running_reqs{tp_rank=\"0\"} 9.0\r\n\
                sglang:num_queue_reqs{tp_rank=\"0\",priority=\"\"} 5.0\r\n\
                sglang:num_queue_reqs{tp_rank=\"0\",priority=\"1\"} 2.0\r\n\
                sglang:num_queue_reqs{tp_rank=\"0\",priority=\"2\"} 3.0\r\n\
                sglang:num_running_reqs_offline_batch{tp_rank=\"0\"} 70\r\n\
                sglang:token_usage{tp_rank=\"0\"} 0.28 1700000000000\r\n";
    assert_eq!(figures(&read(text).unwrap()), (5, 9, 0.28, None));
}

#[test]
fn sglang_transfer_queues_count_as_waiting_at_their_rank() {
    let mut text = String::new();
    for (name, rank, value) in [
        ("running", 0, 0),
        ("running", 1, 0),
        ("queue", 1, 1),
        ("decode_prealloc_queue", 1, 2),
        ("decode_transfer_queue", 1, 4),
        ("prefill_bootstrap_queue", 0, 8),
    ] {
        text += &format!("sglang:num_{name}_reqs{{tp_rank=\"0\",dp_rank=\"{rank}\"}} {value}\n");
    }

    let engine = read(text).unwrap();

    let by_rank = Vec::from_iter(engine.ranks.iter().map(|(_, load)| load.waiting));
    assert_eq!((engine.load.waiting, by_rank), (15, vec![8, 7]));
}

#[test]
fn ranks_are_added_up_and_their_caches_averaged() {
    let ranks: String = (0..4)
        .map(|rank| {
            let engine = format!("\"{}\"", 8 + rank);
            vllm(rank, 10 * rank, f64::from(rank) / 4.0).replace("\"0\"", &engine)
        })
        .collect();

    let engine = read(&ranks).unwrap();

    assert_eq!(figures(&engine), (6, 60, 0.375, Some(8)));
    let (rank, load) = engine.ranks[2];
    assert_eq!(
        (rank, load.waiting, load.running, load.kv_usage),
        (10, 2, 20, 0.5)
    );
}

#[test]
fn tensor_parallel_gpus_of_one_rank_count_once() {
    let mut text = String::new();
    for (dp, tp) in [(0, 0), (0, 1), (1, 2), (1, 3)] {
        for name in ["num_running_reqs", "num_queue_reqs"] {
            text += &format!(
                "sglang:{name}{{dp_rank=\"{dp}\",tp_rank=\"{tp}\"}} {}\n",
                dp + 1
            );
        }
    }

    assert_eq!(figures(&read(text).unwrap()), (3, 3, 0.0, Some(0)));
}

#[test]
fn llama_cpp_and_tensorrt_llm_load_metrics_are_read() {
    for text in [
        "llamacpp:requests_processing 4\nllamacpp:requests_deferred 30\n",
        "trtllm_num_requests_running 4\ntrtllm_num_requests_waiting 30\n",
    ] {
        assert_eq!(figures(&read(text).unwrap()), (30, 4, 0.0, None));
    }
}

#[test]
fn sleep_state_is_read_from_the_awake_gauge() {
    for (awake, sleeps) in [(1, false), (0, true)] {
        let state =
            |name, value| format!("vllm:engine_sleep_state{{sleep_state=\"{name}\"}} {value}\n");
        let text = vllm(0, 0, 0.0) + &state("awake", awake) + &state("discard_all", 1 - awake);
        assert_eq!(read(text).unwrap().sleeps, sleeps);
    }
}

#[test]
fn queue_metrics_are_read_without_kv_usage() {
    let reading = with("vllm:kv_cache_usage_perc", b"").unwrap();
    assert_eq!(figures(&reading), (3, 4, 0.0, None));
}

#[test]
fn an_sglang_without_queues_is_idle_until_it_has_served() {
    let unused = "sglang:max_total_num_tokens{tp_rank=\"0\"} 2048.0\n";
    let load = read(unused).unwrap().load;
    assert_eq!((load.waiting, load.running, load.kv_tokens), (0, 0, 2048));

    let used = format!("{unused}sglang:e2e_request_latency_seconds_count 3.0\n");
    let Err(ScrapeError::Missing { metric }) = read(used) else {
        panic!("the queue is not missed");
    };
    assert_eq!(metric, "sglang:num_queue_reqs");
}

#[test]
fn scrape_error_names_the_missing_metric() {
    for metric in ["vllm:num_requests_waiting", "vllm:num_requests_running"] {
        let Err(ScrapeError::Missing { metric: named }) = with(metric, b"") else {
            panic!("{metric} is not missed");
        };
        assert_eq!(named, metric);
    }

    for text in [
        "",
        "<html>Grafana</html>",
        "{\"status\":\"ok\"}",
        "vllm:num_requests_waiting_by_reason 3",
    ] {
        assert!(
            matches!(read(text), Err(ScrapeError::Missing { .. })),
            "{text}"
        );
    }
}

#[test]
fn values_that_are_no_numbers_in_range_are_refused() {
    let metric = "vllm:num_requests_waiting";
    for value in [
        "NaN",
        "-1",
        "+Inf",
        "1e400",
        "",
        "{",
        "{engine=\"0\" 3",
        "x3",
        "\u{fffd}",
    ] {
        let line = format!("{metric} {value}");
        let outcome = with(metric, line.as_bytes());
        assert!(
            matches!(outcome, Err(ScrapeError::Value { metric: ref named }) if named == metric),
            "{value}: {outcome:?}"
        );
    }

    let invalid = [metric.as_bytes(), b" \xff\xfe3"].concat();
    assert!(matches!(
        with(metric, &invalid),
        Err(ScrapeError::Value { .. })
    ));

    let usage = "vllm:kv_cache_usage_perc";
    let outcome = with(usage, format!("{usage} 57.0").as_bytes());
    assert!(
        matches!(outcome, Err(ScrapeError::Value { .. })),
        "{outcome:?}"
    );
}

#[test]
fn huge_counts_and_kv_usage_just_over_one_are_clamped() {
    let metric = "vllm:num_requests_waiting";
    let many = with(metric, format!("{metric} 1e300").as_bytes()).unwrap();
    assert_eq!(many.load.waiting, u32::MAX);
    let usage = "vllm:kv_cache_usage_perc";
    let full = with(usage, format!("{usage} 1.0000001").as_bytes()).unwrap();
    assert_eq!(full.load.kv_usage, 1.0);
}

#[test]
fn the_size_of_the_cache_is_read_for_the_engine_and_for_each_rank() {
    let sizes = |prefix: &str, [waiting, running]: [&str; 2], label: &str, size: &str| {
        let rank = |rank| {
            let of = format!("{{{label}=\"{rank}\",tp_rank=\"0\"}}");
            let size = size.replace("RANK", &of);
            format!("{prefix}{waiting}{of} 0\n{prefix}{running}{of} 0\n{prefix}{size}\n")
        };
        let engine = read([0, 1].map(rank).concat()).unwrap();
        (engine.load.kv_tokens, engine.ranks[1].1.kv_tokens)
    };
    let vllm = |labels: &str| {
        let queues = ["num_requests_waiting", "num_requests_running"];
        let size = format!("cache_config_info{{block_size=\"16\",{labels}}} 1.0");
        sizes("vllm:", queues, "engine", &size)
    };

    assert_eq!(vllm(r#"num_gpu_blocks="128""#), (2_048, 1_024));
    assert_eq!(vllm(r#"num_gpu_blocks="None""#), (0, 0));
    let hybrid = r#"kv_cache_size_tokens="700",num_gpu_blocks="128""#;
    assert_eq!(vllm(hybrid), (1_400, 700));

    let queues = ["num_queue_reqs", "num_running_reqs"];
    let sglang = sizes(
        "sglang:",
        queues,
        "dp_rank",
        "max_total_num_tokensRANK 5000.0",
    );
    assert_eq!(sglang, (10_000, 5_000));
}

#[test]
fn the_adapters_that_ran_last_are_on_the_gpu() {
    use AdapterAvailability::{Absent, NoSlot, Ready};
    let states = |series: &[(&str, u64)]| {
        let line = |(running, time): &(&str, u64)| {
            format!(
                "vllm:lora_requests_info{{max_lora=\"2\",running_lora_adapters=\"{running}\",\
                 waiting_lora_adapters=\"\"}} {time}.5\n"
            )
        };
        let lines: String = series.iter().map(line).collect();
        let adapters = read(vllm(0, 1, 0.1) + &lines).unwrap().adapters;
        let sent = SentAdapters::default();
        [b"a", b"b", b"c"].map(|name| sent.state(AdapterId::of(name), &adapters))
    };

    assert_eq!(states(&[]), [Absent; 3]);
    let idle = [("c", 30), ("", 40), ("a,c", 10), ("b", 20)];
    assert_eq!(states(&idle), [Absent, Ready, Ready]);
    assert_eq!(states(&[("a,b", 50), ("c", 30)]), [Ready, Ready, NoSlot]);

    // Two API servers ran `c` a minute ago, and their times are summed.
    let now = UNIX_EPOCH.elapsed().unwrap().as_secs();
    let summed = [("c", 2 * (now - 60)), ("a,b", now)];
    assert_eq!(states(&summed), [Ready, Ready, NoSlot]);
}

#[test]
fn output_tokens_include_accepted_drafts() {
    let lines = "vllm:inter_token_latency_seconds_count 100\n\
                 vllm:spec_decode_num_accepted_tokens_total 250\n";

    let sample = read(vllm(0, 1, 0.1) + lines).unwrap();
    assert_eq!(sample.counters.output_tokens, 350.0);
}

#[test]
fn served_token_counters_are_summed_over_ranks() {
    let served = |lines: &str| with("", lines.as_bytes()).unwrap().served.unwrap();

    let before = served("vllm:prefix_cache_hits_total 16\nvllm:prompt_tokens_total NaN");
    let after = served(
        "vllm:prefix_cache_hits_total 20\nvllm:prompt_tokens_total 100\n\
         vllm:prompt_tokens_cached_total{engine=\"0\"} 32\n\
         vllm:prompt_tokens_cached_total{engine=\"1\"} 48\n\
         vllm:time_to_first_token_seconds_count 2\nvllm:time_to_first_token_seconds_sum 0.5",
    );

    assert_eq!((before.prompt_tokens, before.cached_tokens), (0.0, 16.0));
    assert_eq!((after.requests, after.first_token_seconds), (2.0, 0.5));
    assert_eq!((after.prompt_tokens, after.cached_tokens), (100.0, 80.0));
    assert!(before.counts_hits && after.counts_hits);
    assert!(!served("vllm:prompt_tokens_total 100").counts_hits);
}

#[test]
fn caching_counters_cover_only_the_engines_own_prefix_cache() {
    let caching = |text: &str| {
        let caching = EngineMetricsSample::parse(text).unwrap().served?.caching?;
        Some((caching.prompts, caching.local_hit_tokens))
    };
    let older_vllm = "vllm:num_requests_waiting 0\nvllm:num_requests_running 0\n\
        vllm:time_to_first_token_seconds_count 5\nvllm:prefix_cache_hits_total 16\n";
    let vllm = format!("{older_vllm}vllm:prompt_tokens_cached_total 80");
    let sglang = "sglang:num_queue_reqs 0\nsglang:num_running_reqs 0\n\
        sglang:time_to_first_token_seconds_count 5\nsglang:e2e_request_latency_seconds_count 3\n\
        sglang:cached_tokens_total{engine_type=\"unified\"} 7";

    assert_eq!(caching(&vllm), Some((5.0, 16.0)));
    assert_eq!(caching(older_vllm), None);
    let without_cache = r#"vllm:cache_config_info{enable_prefix_caching="False"} 1"#;
    assert_eq!(caching(&format!("{vllm}\n{without_cache}")), None);
    assert_eq!(caching(sglang), Some((3.0, 7.0)));
    assert_eq!(caching(&sglang.replace("unified", "decode")), None);
}

#[test]
fn an_ignored_metric_hides_none_whose_name_is_longer_or_shorter() {
    let text = "vllm:num_requests{engine=\"0\"} 9\n\
                vllm:num_requests_running{engine=\"0\"} 2\n\
                vllm:num_requests_running{engine=\"1\"} 3\n\
                vllm:num_requests_waiting_by_reason{engine=\"0\"} 9\n\
                vllm:num_requests_waiting{engine=\"0\"} 1";
    assert_eq!(figures(&read(text).unwrap()), (1, 5, 0.0, Some(0)));
}

#[test]
fn deferred_requests_are_a_part_of_the_waiting_ones() {
    let reasons = "vllm:num_requests_waiting_by_reason{engine=\"0\",reason=\"capacity\"} 1\n\
                   vllm:num_requests_waiting_by_reason{engine=\"0\",reason=\"deferred\"} 6\n";
    let engine = read(vllm(7, 1, 0.1) + reasons).unwrap();
    assert_eq!((engine.load.waiting, engine.load.queued()), (7, 1));
    assert_eq!(engine.ranks[0].1.deferred, 6);
}

#[tokio::test(start_paused = true)]
async fn the_kv_usage_of_a_stale_sample_counts_for_a_minute() {
    let sample = read(vllm(0, 1, 0.45)).unwrap();
    assert_eq!(sample.extrapolated(5).unwrap().running, 2);

    tokio::time::sleep(std::time::Duration::from_secs(61)).await;
    assert_eq!(sample.extrapolated(5), None);
}
