//! The engines' flags for KV events stand in the quickstarts and in one guide. Every copy is held
//! against that guide.

use serde_json::Value;

use crate::assert_none;
use crate::manual::read;
use crate::sources::{Source, files};
use crate::workspace::root;

const FLAG: &str = "--kv-events-config";
const GUIDE: &str = "docs/guides/engines/kv-events.md";
const INDEX_QUICKSTART: &str = "docs/get-started/index-quickstart.md";
const CHART_NOTES: &str = "deploy/chart/templates/NOTES.txt";

const QUICKSTARTS: &[&str] = &[
    INDEX_QUICKSTART,
    "docs/get-started/quickstart.md",
    "docs/get-started/first-gpu-run.md",
];

/// For several vLLM engines on one machine. The publisher is then vLLM's default.
const FREE_PORTS: &str =
    r#"{"enable_kv_cache_events": true, "endpoint": "tcp://*:0", "replay_endpoint": "tcp://*:0"}"#;

/// What starts a container or a command of vLLM, and of SGLang.
const VLLM: &[&str] = &["vllm serve", "vllm/vllm-openai"];
const SGLANG: &[&str] = &["sglang.launch_server"];

/// The flag's values, each with the text between the previous value and itself.
fn values(text: &str) -> Vec<(&str, Option<Value>)> {
    let mut found = Vec::new();
    let mut start = 0;

    for (at, _) in text.match_indices(FLAG) {
        let rest = text[at + FLAG.len()..].trim_start_matches([' ', '=', '\'']);
        if !rest.starts_with('{') {
            continue;
        }

        let mut documents = serde_json::Deserializer::from_str(rest).into_iter();
        found.push((&text[start..at], documents.next().and_then(Result::ok)));
        start = at;
    }
    found
}

fn is_vllm(before: &str) -> bool {
    let last = |names: &[&str]| names.iter().filter_map(|name| before.rfind(name)).max();
    last(VLLM) > last(SGLANG)
}

/// The guide's first value for that engine.
fn guide_value(for_vllm: bool) -> Value {
    let guide = read(GUIDE);
    let first = values(&guide)
        .into_iter()
        .find(|(before, _)| is_vllm(before) == for_vllm);
    first.and_then(|(_, value)| value).expect(GUIDE)
}

fn files_below(folder: &str, ending: &str) -> Vec<Source> {
    let mut found = files(&root(), &[".md", ".yaml"]);
    found.retain(|file| file.path.starts_with(folder) && file.path.ends_with(ending));
    found
}

#[test]
fn engine_flags_stand_only_in_the_quickstarts_and_one_guide() {
    let faults: Vec<_> = files_below("docs/", ".md")
        .into_iter()
        .filter(|page| !values(&page.text).is_empty())
        .map(|page| page.path)
        .filter(|path| path != GUIDE && !QUICKSTARTS.contains(&path.as_str()))
        .collect();
    assert_none(&format!("pages that should link to {GUIDE}"), &faults);
}

#[test]
fn engine_flags_in_quickstarts_and_manifests_equal_the_guides() {
    let free_ports: Value = FREE_PORTS.parse().unwrap();
    let mut copies = files_below("deploy/", ".yaml");
    copies.extend(QUICKSTARTS.iter().map(|path| Source {
        path: (*path).to_owned(),
        text: read(path),
    }));

    let mut faults = Vec::new();
    for Source { path, text } in &copies {
        let is_quickstart = QUICKSTARTS.contains(&path.as_str());
        assert!(
            !is_quickstart || !values(text).is_empty(),
            "{path} has no {FLAG}"
        );

        for (before, value) in values(text) {
            let value = value.unwrap_or_default();
            let has_free_ports = is_quickstart && is_vllm(before) && value == free_ports;
            if !has_free_ports && value != guide_value(is_vllm(before)) {
                faults.push(format!("{path}: {value}"));
            }
        }
    }
    assert_none(&format!("values of {FLAG} that {GUIDE} lacks"), &faults);
}

/// The other values in the notes depend on the release's ports.
#[test]
fn engine_flags_in_the_charts_notes_equal_the_guides() {
    let notes = read(CHART_NOTES);
    let fixed: Vec<_> = values(&notes)
        .into_iter()
        .filter_map(|(_, value)| value)
        .collect();

    assert_eq!(fixed, [guide_value(true)], "{CHART_NOTES}");
}

/// The index quickstart's steps for Helm lead to these manifests. Without `--enable-scale-out`,
/// a scorer cannot ask their vLLM for a prompt's tokens.
#[test]
fn engine_flags_in_manifests_include_those_of_the_index_quickstart() {
    let quickstart = read(INDEX_QUICKSTART);
    let commands = values(&quickstart);

    let mut faults = Vec::new();
    for Source { path, text } in files_below("deploy/", ".yaml") {
        for (container, _) in values(&text) {
            let same_engine = |(command, _): &&(&str, _)| is_vllm(command) == is_vllm(container);
            let (command, _) = commands.iter().find(same_engine).expect(INDEX_QUICKSTART);

            let command = command.rsplit("```").next().unwrap();
            let missing = command
                .split_whitespace()
                .filter(|word| word.starts_with("--enable-") || *word == "--page-size")
                .filter(|flag| !container.contains(flag));
            faults.extend(missing.map(|flag| format!("{path}: {flag}")));
        }
    }
    assert_none(&format!("flags that are missing before {FLAG}"), &faults);
}
