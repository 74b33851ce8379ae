//! Tests of reading trace files, in the formats in which users have them.

use anyhow::Result;
use serde_json::json;

use crate::fleet::traffic::trace::{ArrivalTiming, Request, Trace};

fn text_of(lines: &[serde_json::Value]) -> String {
    let lines: Vec<_> = lines.iter().map(ToString::to_string).collect();
    lines.join("\n")
}

pub(super) fn read(lines: &[serde_json::Value]) -> Result<Trace> {
    read_bytes(text_of(lines).as_bytes(), Some(100))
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
fn trace_errors_name_the_bad_field_or_block_size() {
    let clean = text_of(&clean_lines());
    let refusal =
        |text: &str, size| format!("{:#}", read_bytes(text.as_bytes(), size).unwrap_err());

    assert!(refusal(&clean, Some(512)).contains("too few for --block-tokens 512"));
    assert!(refusal(&clean.replace(":64", ":6400"), None).contains("give --block-tokens"));
    assert!(refusal(&clean.replace("hash_ids", "blocks"), None).contains("a list `blocks`"));
    assert!(refusal(&clean.replace(":64", ":-1"), None).contains("`input_length` is -1"));
}

#[test]
fn mooncake_trace_is_sorted_by_time_and_later_turns_are_detected() {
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
    assert_eq!(
        trace.timing,
        ArrivalTiming::Timestamps { tick_seconds: 0.0 }
    );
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
    assert_eq!(trace.timing, ArrivalTiming::Sessions);
}

#[test]
fn trace_reader_skips_a_byte_order_mark_and_names_a_request_without_a_timestamp() {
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
fn trace_reader_accepts_the_folder_layouts_of_published_traces() {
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
