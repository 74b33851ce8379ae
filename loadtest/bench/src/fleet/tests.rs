use std::collections::BTreeMap;
use std::time::Duration;

use rand::rngs::SmallRng;
use rand::{Rng as _, SeedableRng as _};
use serde_json::json;
use simulator::engine::{self as sim, EngineConfig};

use super::compare::{ours, theirs};
use super::engine::{Engine, OutputKind};
use super::replay::Replay;
use super::rivals::Rival;
use super::router::{Arrival, Router};
use super::trace::{Request, TraceBuilder};
use super::transfers::{Hardware, Transfers};
use super::*;
use crate::fleet::pickers::{Decision, Destination, NewsOptions};

/// Conversations that share their first block, grow with each turn, and pause for some seconds.
pub(super) fn agents(sessions: u64, turns: u32, block_tokens: u32, timing: Timing) -> Trace {
    let mut random = SmallRng::seed_from_u64(7);
    let mut builder = TraceBuilder::new(block_tokens);
    for turn in 0..turns {
        for session in 0..sessions {
            let blocks = 20 + 10 * (session % 7) as u32 + 2 * turn;
            let request = Request {
                seconds: random.random_range(1.0..20.0),
                prompt_tokens: blocks * block_tokens + random.random_range(1..block_tokens),
                reply_tokens: random.random_range(1..200),
                conversation: session,
                ..Request::default()
            };
            builder.add(request, (0..).map(|block| (1 + session) * block));
        }
    }
    builder.finish(timing)
}

pub(super) fn setup(model: EngineModel, kv_tokens: usize, load: f64) -> Setup {
    let engine = EngineConfig {
        kv_tokens,
        ..model.config()
    };
    Setup::new(engine, 4, load)
}

fn read(lines: &[serde_json::Value]) -> Result<Trace> {
    read_bytes(text_of(lines).as_bytes(), Some(100))
}

fn text_of(lines: &[serde_json::Value]) -> String {
    let lines: Vec<_> = lines.iter().map(ToString::to_string).collect();
    lines.join("\n")
}

fn read_bytes(bytes: &[u8], block_tokens: Option<u32>) -> Result<Trace> {
    let file = tempfile::NamedTempFile::new()?;
    std::fs::write(file.path(), bytes)?;
    Trace::read(file.path(), block_tokens)
}

/// Two prompts with an id for each 16 tokens, which share their first block.
fn clean_lines() -> [serde_json::Value; 2] {
    [
        json!({"timestamp": 1_000, "input_length": 40, "output_length": 20, "hash_ids": [7, 1, 2]}),
        json!({"timestamp": 2_500, "input_length": 64, "output_length": 5, "hash_ids": [7, 3, 4, 5]}),
    ]
}

/// New prompts at these milliseconds.
fn at_times(milliseconds: impl Iterator<Item = u32>) -> Trace {
    let line = |time| json!({"timestamp": time, "input_length": 2_000, "output_length": 10});
    read(&Vec::from_iter(milliseconds.map(line))).unwrap()
}

#[test]
fn a_trace_is_read_alike_however_it_was_exported() {
    let clean = text_of(&clean_lines());
    let expected = read_bytes(clean.as_bytes(), Some(16)).unwrap().requests;
    assert_eq!(expected[1].repeated_tokens, 16);

    let exported = text_of(&[
        json!({"Timestamp": "1970-01-01T01:00:01+01:00", "prompt_tokens": 40.0, "completion_tokens": "20", "hash_ids": ["7", "1", "2"]}),
        json!({"Timestamp": "1970-01-01 00:00:02.5", "prompt_tokens": 64.0, "completion_tokens": "5", "hash_ids": [7.0, 3, 4, 5], "delay": null}),
    ]);
    let mut gzip = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    std::io::Write::write_all(&mut gzip, clean.as_bytes()).unwrap();
    let utf16 = "\u{feff}".encode_utf16().chain(clean.encode_utf16());

    for bytes in [
        exported.into_bytes(),
        json!(clean_lines()).to_string().into_bytes(),
        gzip.finish().unwrap(),
        zstd::encode_all(clean.as_bytes(), 1).unwrap(),
        utf16.flat_map(u16::to_le_bytes).collect(),
    ] {
        let trace = read_bytes(&bytes, None).unwrap();
        assert_eq!(trace.requests, expected);
        assert!(trace.notes[0].ends_with("--block-tokens 16"));
    }
}

#[test]
fn ids_that_do_not_fit_are_named() {
    let clean = text_of(&clean_lines());
    let refusal =
        |text: &str, size| format!("{:#}", read_bytes(text.as_bytes(), size).unwrap_err());

    assert!(refusal(&clean, Some(512)).contains("too few for --block-tokens 512"));
    assert!(refusal(&clean.replace(":64", ":6400"), None).contains("give --block-tokens"));
    assert!(refusal(&clean.replace("hash_ids", "blocks"), None).contains("a list `blocks`"));
    assert!(refusal(&clean.replace(":64", ":-1"), None).contains("`input_length` is -1"));
}

#[test]
fn timestamps_in_seconds_are_refused_with_the_load_to_give() {
    let (trace, engine) = (
        at_times((0..100).map(|at| at / 4)),
        EngineModel::Base.config(),
    );
    let refusal = own_load(&trace, Path::new("t"), &engine, 8).unwrap_err();
    assert!(
        refusal.to_string().contains("give --load 4.167"),
        "{refusal}"
    );
}

#[test]
fn only_a_coarse_clock_spreads_requests() {
    let setup = setup(EngineModel::Base, 160_000, 2.0);
    let wait = |trace: Trace| ours(&trace, &setup, &[1]).ttft_mean;
    let even = wait(at_times((0..128).map(|at| at * 100)));

    let close = wait(at_times(0..128));
    assert!((close / even - 1.0).abs() < 0.01, "{close} {even}");
    let in_seconds = wait(at_times((0..128).map(|at| at / 16 * 1_000)));
    assert!(in_seconds < 1.3 * even, "{in_seconds} {even}");
    let in_bursts = wait(at_times((0..128).map(|at| at / 32 * 30_000)));
    assert!(in_bursts > 3.0 * even, "{in_bursts} {even}");
}

#[test]
fn waiting_in_the_picker_and_failed_tries_count_towards_the_first_token() {
    // Ten times what the engines can compute.
    let trace = at_times(0..200);
    let mut setup = setup(EngineModel::Slow, 160_000, 15.0);
    setup.engines = 2;
    let at_engines = ours(&trace, &setup, &[1]);
    assert_eq!(at_engines.refused, 0.0);

    setup.pickers.flow_control = true;
    let in_picker = ours(&trace, &setup, &[1]);
    assert!(in_picker.refused > 0.2, "{in_picker:?}");
    assert!((in_picker.ttft_mean / at_engines.ttft_mean - 1.0).abs() < 0.1);

    for flow_control in [false, true] {
        setup.pickers.flow_control = flow_control;
        setup.clients.patience = Some(10.0);
        let impatient = ours(&trace, &setup, &[1]);
        assert!(impatient.refused > 0.5, "{impatient:?}");
        assert!(impatient.ttft_mean > 0.9 * at_engines.ttft_mean);
    }
}

#[test]
fn an_objective_refuses_the_surplus_of_an_overload_and_serves_the_rest_in_time() {
    // Half as much again as the engines can compute.
    let trace = at_times(0..300);
    let mut setup = setup(EngineModel::Slow, 160_000, 4.5);
    let without = ours(&trace, &setup, &[1]);
    assert!(without.ttft_p90 > 25.0, "{without:?}");

    setup.pickers.ttft_objective = Some(10.0);
    setup.clients.retries = Some(0);
    let with = ours(&trace, &setup, &[1]);
    assert!((0.15..0.5).contains(&with.unanswered), "{with:?}");
    assert!(with.ttft_p90 < 20.0, "{with:?}");
    assert!(with.met.is_some_and(|met| met + with.unanswered <= 1.0));
}

#[test]
fn pickers_route_better_the_more_they_hear_of_each_other() {
    let trace = at_times(0..200);
    let mut setup = setup(EngineModel::Base, 160_000, 20.0);
    setup.pickers.count = 3;
    let mut wait = |delay_ms, loss| {
        setup.pickers.news = NewsOptions { delay_ms, loss };
        ours(&trace, &setup, &[1]).ttft_mean
    };

    let informed = wait(2.0, 0.0);
    for uninformed in [wait(2_000.0, 0.0), wait(2.0, 0.9), wait(2.0, 1.0)] {
        assert!(uninformed > 1.1 * informed, "{uninformed} {informed}");
    }
}

#[test]
fn admission_by_cache_keeps_the_turns_of_a_fleet_with_too_many_agents() {
    let trace = agents(24, 40, 384, Timing::Sessions);
    let figures = |users, pickers, admit_by_cache| {
        let mut setup = setup(EngineModel::Base, 96_000, users);
        setup.engines = 2;
        setup.requests_max = Some(20 * users as usize);
        setup.pause_max = 2.0;
        setup.pickers.count = pickers;
        setup.pickers.admit_by_cache = admit_by_cache;
        ours(&trace, &setup, &[1])
    };

    assert_eq!(figures(2.0, 1, true), figures(2.0, 1, false));

    let collapsed = figures(16.0, 1, false);
    for pickers in [1, 2] {
        let admitted = figures(16.0, pickers, true);
        assert!(
            admitted.turns_per_second > 1.5 * collapsed.turns_per_second,
            "{admitted:?} {collapsed:?}"
        );
        assert!(admitted.ttft_max < 600.0, "{admitted:?}");
    }
}

#[test]
fn turns_a_second_are_the_load_of_a_fleet_that_keeps_up() {
    let mut setup = setup(EngineModel::Base, 160_000, 5.0);
    setup.clients.unstreamed = 0.5;
    let figures = ours(&at_times(0..200), &setup, &[1]);

    assert!((figures.turns_per_second - 5.0).abs() < 0.1, "{figures:?}");
    let reply = figures.answer_mean - figures.ttft_mean;
    assert!((reply - 9.0 * figures.itl_mean).abs() < 1e-9);
}

#[test]
fn short_prompts_in_large_batches_wait_no_longer_than_with_round_robin() {
    let mut random = SmallRng::seed_from_u64(1);
    let mut builder = TraceBuilder::new(128);
    for conversation in 0..1_500 {
        let request = Request {
            prompt_tokens: 1_150,
            reply_tokens: random.random_range(1..520),
            conversation,
            ..Request::default()
        };
        builder.add(request, std::iter::empty());
    }
    let trace = builder.finish(Timing::Poisson);

    let setup = setup(EngineModel::Base, 307_328, 36.0);
    let ours = ours(&trace, &setup, &[1]);
    let in_turn = theirs(Rival::RoundRobin, &trace, &setup, &[1]);
    assert!(
        ours.ttft_p90 < 1.1 * in_turn.ttft_p90,
        "{ours:?} {in_turn:?}"
    );
}

#[test]
fn the_engine_answers_as_the_one_that_works_on_tokens() {
    const BLOCK: u32 = 16;
    let trace = agents(7, 8, BLOCK, Timing::Poisson);
    let config = EngineConfig {
        block_size: BLOCK as usize,
        kv_tokens: 4_000,
        max_model_len: 2_000,
        max_num_batched_tokens: 512,
        ..EngineModel::Sim.config()
    };
    let (mut fast, mut exact) = (
        Engine::new(&config, &trace),
        sim::Engine::new(&config).unwrap(),
    );
    for (number, request) in trace.requests.iter().enumerate() {
        let sent = 0.17 * number as f64;
        fast.run_until(sent);
        fast.submit(sent, number, request);
        let own = 1_000_000 + number as u32;
        let token = |at| *request.blocks.get((at / BLOCK) as usize).unwrap_or(&own);
        let submission = sim::Submission {
            id: number as u64,
            prompt: (0..request.prompt_tokens).map(token).collect(),
            reply: vec![own; request.reply_tokens as usize],
            extras: sim::Extras::default(),
            transferred_tokens: 0,
        };
        let sent = Duration::from_secs_f64(sent);
        exact.submit(sent, submission).unwrap();
    }
    let (mut now, mut expected) = (Duration::ZERO, BTreeMap::new());
    loop {
        match (exact.step(now), exact.next_arrival()) {
            (Some(step), _) => {
                now += step.duration;
                for token in step.tokens {
                    let cached = token.first.map(|first| first.cached_tokens as u32);
                    expected.extend(cached.map(|_| ((token.id, cached), now)));
                    expected.extend(token.last.then_some(((token.id, None), now)));
                }
            }
            (None, Some(arrival)) => now = arrival,
            (None, None) => break,
        }
    }
    let totals = exact.totals();
    assert!(
        totals.preemptions > 0 && totals.prefix_hits > 1_000,
        "{totals:?}"
    );
    fast.run_until(1e6);
    while let Some(output) = fast.next_output(1e6) {
        let cached = match output.kind {
            OutputKind::FirstToken { cached_tokens } => Some(cached_tokens),
            OutputKind::LastToken | OutputKind::Aborted => None,
        };
        let time = expected.remove(&(output.request as u64, cached));
        let is_same = |time: Duration| (time.as_secs_f64() - output.seconds).abs() < 1e-4;
        assert!(time.is_some_and(is_same), "{output:?} {time:?}");
    }
    assert_eq!(expected, BTreeMap::new());
}

#[test]
fn mooncakes_format_is_read_and_conversations_are_told_apart() {
    let line = |timestamp, tokens, ids: &[u64]| json!({"timestamp": timestamp, "input_length": tokens, "output_length": 0, "hash_ids": ids});
    let lines = [
        line(0, 250, &[0, 1, 2]),
        line(3_000, 420, &[0, 1, 3, 4]),
        line(1_500, 200, &[0, 9]),
    ];
    let trace = read(&lines).unwrap();
    let seen = |it: &Request| {
        (
            it.seconds,
            it.blocks.clone(),
            it.is_later_turn,
            it.repeated_tokens,
        )
    };
    let expected = [
        (0.0, vec![0, 1], false, 0),
        (1.5, vec![0, 2], false, 100),
        (3.0, vec![0, 1, 3, 4], true, 200),
    ];
    assert_eq!(
        trace.requests.iter().map(seen).collect::<Vec<_>>(),
        expected
    );
    assert_eq!(trace.timing, Timing::Timestamps { tick_seconds: 0.0 });
}

#[test]
fn a_sessions_requests_follow_each_other_with_their_pauses() {
    let line = |session, delay| json!({"session_id": session, "delay": delay, "input_length": 150, "output_length": 9});
    let trace = read(&[line("a", 0), line("b", 0), line("a", 8_000)]).unwrap();
    let seen = trace
        .requests
        .iter()
        .map(|it| (it.seconds, it.is_later_turn));
    assert_eq!(
        seen.collect::<Vec<_>>(),
        [(0.0, false), (8.0, true), (0.0, false)]
    );
    assert_eq!(trace.timing, Timing::Sessions);
}

#[test]
fn a_byte_order_mark_is_skipped_and_a_lacking_timestamp_is_named() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let timed = r#"{"timestamp": 0, "input_length": 9, "output_length": 1}"#;
    std::fs::write(&file, format!("\u{feff}{timed}\r\n")).unwrap();
    assert_eq!(Trace::read(file.path(), None).unwrap().requests.len(), 1);
    let untimed = timed.replace("timestamp", "time");
    std::fs::write(&file, format!("{timed}\n{untimed}\n")).unwrap();
    let refusal = Trace::read(file.path(), None).err().unwrap().to_string();
    assert!(refusal.starts_with("request 2 "), "{refusal}");
}

#[test]
fn the_checkouts_of_published_traces_are_read() {
    let checkout = |files: &[(&str, serde_json::Value)]| {
        let folder = tempfile::tempdir().unwrap();
        for (name, value) in files {
            let path = folder.path().join(name);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, value.to_string()).unwrap();
        }
        let requests = Trace::read(folder.path(), None)
            .unwrap()
            .requests
            .into_iter();
        let seen = requests.map(|it| (it.prompt_tokens, it.blocks));
        seen.collect::<Vec<_>>()
    };
    let turn = json!({"in": 1_030, "out": 5, "hash_ids": [1, 2, 3, 4]});
    let requests = json!([turn, {"type": "subagent"}, {"in": 300_000}, turn]);
    let session = json!({"block_size": 256, "tool_tokens": 600, "requests": requests});
    let sessions = [
        ("traces/1.json", session.clone()),
        ("traces/2.json", session),
    ];
    assert_eq!(
        checkout(&sessions),
        [(1_030, vec![0, 1]), (1_030, vec![0, 2])]
    );

    let part = |id| json!({"part_id": id, "token_length": 100});
    let parts = json!({"sys_prompt": [1], "passages_ids": [2], "history": [], "web_search": [], "user_input": [4]});
    let request = json!({"session_id": "a", "output_length": 5, "hash_ids": parts});
    let files = [
        ("data/0_trace.jsonl", request),
        ("data/1_sys_prompt.jsonl", part(1)),
        ("data/2_passages.jsonl", part(2)),
        ("data/3_history.jsonl", part(3)),
        ("data/4_user_input.jsonl", part(4)),
        ("data/5_web_search.jsonl", part(5)),
    ];
    assert_eq!(checkout(&files), [(300, vec![0, 1])]);
}

#[test]
fn what_cannot_be_replayed_is_refused_with_the_reason() {
    let refusal = |lines: &[_]| format!("{:#}", read(lines).unwrap_err());
    assert!(refusal(&[]).ends_with("has no requests"));
    assert!(refusal(&[json!({"input_length": 5})]).contains("missing field `output_length`"));
    let trace = agents(1, 1, 512, Timing::Poisson);
    let small = setup(EngineModel::Base, 4_000, 1.0).validate(&trace);
    assert!(small.unwrap_err().to_string().contains("give --kv-tokens"));
}

#[test]
fn agents_near_saturation_wait_less_than_with_any_rival() {
    let trace = agents(40, 15, 512, Timing::Sessions);
    let setup = setup(EngineModel::Base, 160_000, 14.0);
    let short = Setup {
        requests_max: Some(60),
        ..setup.clone()
    };
    assert_eq!(ours(&trace, &short, &[1]), ours(&trace, &short, &[1]));

    let ours = ours(&trace, &setup, &[1, 2]);
    let of = |rival: &Rival| (*rival, theirs(*rival, &trace, &setup, &[1, 2]));
    let mut rivals = Rival::SETTINGS.to_vec();
    rivals.dedup_by_key(|rival| rival.name());
    for (rival, theirs) in rivals.iter().map(of) {
        assert!(
            ours.ttft_mean < 1.1 * theirs.ttft_mean,
            "{rival:?} {theirs:?} {ours:?}"
        );
        // Every policy but round robin looks at the caches.
        assert_eq!(
            theirs.hit_rate > 0.3,
            rival != Rival::RoundRobin,
            "{rival:?} {theirs:?}"
        );
    }
}

/// 50,000 tokens a second go over its network.
pub(super) const HARDWARE: Hardware = Hardware {
    tier_tokens: 640_000,
    bytes_per_token: 250e3,
    bits_per_second: 100e9,
    is_pooled: false,
};

/// Request 0 goes to engine 0, and each later one to an engine of its own that fetches from there.
struct FanOut(Option<usize>);

impl Router<'_> for FanOut {
    fn submit(&mut self, arrival: &Arrival<'_>, _: &[Engine<'_>]) {
        self.0 = Some(arrival.number);
    }

    fn next_decision(&mut self) -> Option<(usize, Decision)> {
        let number = self.0.take()?;
        let destination = Destination {
            source: (number > 0).then_some(0),
            ..Destination::engine(number)
        };
        Some((number, Decision::Send(destination)))
    }

    fn observe(&mut self, _: usize, _: engine::Output) {}
}

#[test]
fn fetches_from_one_source_take_the_time_of_its_network_one_after_the_other() {
    let mut builder = TraceBuilder::new(500);
    for seconds in [0.0, 30.0, 30.0] {
        let request = Request {
            seconds,
            prompt_tokens: 100_001,
            ..Request::default()
        };
        builder.add(request, 0..);
    }
    let trace = builder.finish(Timing::Timestamps { tick_seconds: 0.0 });
    let setup = setup(EngineModel::Base, 160_000, 0.001);
    let mut replay = Replay::new(&trace, &setup, Transfers::new(HARDWARE, setup.engines));
    replay.run_until(f64::INFINITY, &mut FanOut(None));
    let sent = replay.records();
    let waits = sent
        .iter()
        .map(|(_, it)| (10.0 * (it.first_token - it.sent)).floor() / 10.0);
    // Computing takes 17 s. A transfer takes 2 s, and loading onto the GPU 0.5 s.
    assert_eq!(waits.collect::<Vec<_>>(), [17.1, 2.5, 4.5]);
    assert_eq!(replay.transfers.fetched_tokens, 200_000.0);
}
