//! The engines' answers and metrics, from the recordings in `testdata`.
//!
//! No recording has a served chat or response, 429, or 503. Those are made from recorded parts.

use std::fmt::Write;
use std::sync::LazyLock;

use serde_json::{Value, json};

use crate::client::Api;
use crate::fleet::{Role, Setup};

macro_rules! recorded {
    ($path:literal) => {
        include_str!(concat!("../../../../testdata/", $path))
    };
}

/// The text of every served request.
pub(crate) const TOKEN: &str = "Paris";
pub(crate) const PROMPT_TOKENS: u32 = 1_000;

pub(crate) fn error_body(setup: Setup, status: u16) -> String {
    let body = if setup.is_sglang() {
        recorded!("sglang/answers/v1.0.2-no-bootstrap-chat.json")
    } else {
        recorded!("vllm/answers/v0.32.0-refused-handshake-chat.json")
    };
    body.replace("500", &status.to_string())
}

/// A failed stream: the events that come before the engine computes, and the rest. Where the rest is
/// empty, the connection closes in the middle of the body.
pub(crate) fn failed_stream(setup: Setup, api: Api) -> (&'static str, &'static str) {
    match (setup.is_sglang(), api) {
        (true, Api::Chat) => ("", recorded!("sglang/answers/v1.0.2-no-bootstrap-chat.sse")),
        (true, Api::Responses) => {
            let events = recorded!("sglang/answers/v1.0.2-no-bootstrap-responses.sse");
            events.split_at(events.rfind("event: ").unwrap())
        }
        (false, Api::Chat) => (
            "",
            recorded!("vllm/answers/v0.32.0-refused-handshake-chat.sse"),
        ),
        (false, Api::Responses) => (
            recorded!("vllm/answers/v0.32.0-refused-handshake-responses.sse"),
            "",
        ),
    }
}

pub(crate) fn served_body(api: Api, cached_tokens: u32) -> Value {
    let details = json!({"cached_tokens": cached_tokens});
    match api {
        Api::Chat => json!({
            "choices": [{"index": 0, "message": {"role": "assistant", "content": TOKEN}}],
            "usage": {"prompt_tokens": PROMPT_TOKENS, "completion_tokens": 1, "prompt_tokens_details": details},
        }),
        Api::Responses => json!({
            "status": "completed",
            "output": [{"type": "message", "content": [{"type": "output_text", "text": TOKEN}]}],
            "usage": {"input_tokens": PROMPT_TOKENS, "output_tokens": 1, "input_tokens_details": details},
        }),
    }
}

/// The events of a served stream, after those that come before the engine computes.
pub(crate) fn served_events(api: Api, body: &Value) -> String {
    match api {
        Api::Chat => {
            let role = failed_stream(Setup::Vllm, api).1.lines().next().unwrap();
            let token = json!({"choices": [{"index": 0, "delta": {"content": TOKEN}}]});
            let usage = json!({"choices": [], "usage": body["usage"]});
            format!("{role}\n\ndata: {token}\n\ndata: {usage}\n\ndata: [DONE]\n\n")
        }
        Api::Responses => {
            let token = json!({"type": "response.output_text.delta", "delta": TOKEN});
            let end = json!({"type": "response.completed", "response": body});
            format!(
                "event: response.output_text.delta\ndata: {token}\n\nevent: response.completed\ndata: {end}\n\n"
            )
        }
    }
}

/// The fields of SGLang's `/server_info` that are read.
pub(crate) fn server_info(role: Role) -> String {
    static RECORDED: LazyLock<Value> = LazyLock::new(|| {
        recorded!("sglang/answers/v1.0.2-prefill-server-info.json")
            .parse()
            .unwrap()
    });

    let mode = match role {
        Role::Whole => "null",
        Role::Prefill => "prefill",
        Role::Decode => "decode",
    };
    let mut info = json!({"disaggregation_mode": mode});
    for field in ["version", "disaggregation_bootstrap_port"] {
        info[field] = RECORDED[field].clone();
    }
    info.to_string()
}

/// The numbers of a metrics page.
#[derive(Clone, Copy, Default)]
pub(crate) struct Readings {
    pub(crate) running: u32,
    pub(crate) waiting: u32,
    pub(crate) tokens: u32,
}

/// Only the series that show load, work and the connector, because parsing takes time.
pub(crate) fn metrics_page(setup: Setup, readings: Readings) -> String {
    static VLLM: LazyLock<[&str; 5]> = LazyLock::new(|| {
        let names = [
            "vllm:num_requests_running{",
            "vllm:num_requests_waiting{",
            "vllm:generation_tokens_total{",
            "vllm:kv_cache_usage_perc{",
            "vllm:nixl_num_failed_transfers_total{",
        ];
        names.map(|name| series(recorded!("vllm/metrics/v0.32.0-nixl-unused.txt"), name))
    });
    static SGLANG: LazyLock<[&str; 4]> = LazyLock::new(|| {
        let names = [
            "sglang:num_running_reqs{",
            "sglang:num_queue_reqs{",
            "sglang:realtime_tokens_total{",
            "sglang:token_usage{",
        ];
        names.map(|name| series(recorded!("sglang/metrics/v1.0.2-generating-1.txt"), name))
    });

    let all_series = match setup {
        Setup::Sglang | Setup::SglangDisaggregated => &SGLANG[..],
        Setup::VllmDisaggregated => &VLLM[..],
        Setup::Vllm | Setup::VllmP2p => &VLLM[..4],
    };
    let values = [readings.running, readings.waiting, readings.tokens, 0, 0];

    let mut page = String::new();
    for (series, value) in all_series.iter().zip(values) {
        writeln!(page, "{series} {value}.0").unwrap();
    }
    page
}

/// The first line of a metric, without its value.
fn series(page: &'static str, name: &str) -> &'static str {
    let line = page.lines().find(|line| line.starts_with(name)).unwrap();
    line.rsplit_once(' ').unwrap().0
}
