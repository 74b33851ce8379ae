//! Reads traces in the forms in which they are published.

use std::collections::HashMap;
use std::fs;
use std::io::Read as _;
use std::path::Path;

use anyhow::{Context as _, Result, bail, ensure};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value};

use super::mooncake;
use super::trace::{ArrivalTiming, Request, Trace, TraceBuilder, hash_of};

/// An agent's session ends before its first longer prompt.
const CONTEXT_TOKENS_MAX: u32 = 200_000;
const REPLY_TOKENS_MAX: u32 = 32_000;

/// Tokens per id in Mooncake's traces.
pub(crate) const BLOCK_TOKENS: u32 = 512;

impl Trace {
    /// Reads a file in Mooncake's format, or a checkout of kv-cache-tester or of RAGPulse. Without
    /// `block_tokens`, the file's ids tell for how many tokens each of them stands.
    pub(crate) fn read(path: &Path, block_tokens: Option<u32>) -> Result<Self> {
        let trace = if !path.is_dir() {
            mooncake::read(path, block_tokens)?
        } else if path.join("data/0_trace.jsonl").exists() {
            ragpulse(&path.join("data"))?
        } else if path.join("traces").is_dir() {
            kv_cache_tester(&path.join("traces"))?
        } else {
            bail!(
                "{} has neither traces/ nor data/0_trace.jsonl: give a file in Mooncake's format, \
                 or a checkout of kv-cache-tester or RAGPulse",
                path.display()
            );
        };
        let has_requests = !trace.requests.is_empty();
        ensure!(has_requests, "{} has no requests", path.display());
        Ok(trace)
    }
}

fn text_of(path: &Path) -> Result<String> {
    let text = fs::read(path).map_err(Into::into).and_then(decode);
    text.with_context(|| format!("cannot read the trace {}", path.display()))
}

/// Text in UTF-8, or in UTF-16 as PowerShell writes it. It may be compressed with gzip or zstd.
fn decode(bytes: Vec<u8>) -> Result<String> {
    let mut inflated = Vec::new();
    match &bytes[..] {
        [0x1f, 0x8b, ..] => {
            flate2::read::MultiGzDecoder::new(&bytes[..]).read_to_end(&mut inflated)?;
            decode(inflated)
        }
        [0x28, 0xb5, 0x2f, 0xfd, ..] => decode(zstd::decode_all(&bytes[..])?),
        [0xfd, b'7', b'z', b'X', b'Z', ..] | [b'B', b'Z', b'h', ..] | [b'P', b'K', 3, 4, ..] => {
            bail!("it is compressed with xz, bzip2 or zip: unpack it, or use gzip or zstd")
        }
        [b'P', b'A', b'R', b'1', ..] => bail!("it is Parquet: export it as one JSON object a line"),
        _ => {
            let (text, _, has_errors) = encoding_rs::UTF_8.decode(&bytes);
            ensure!(!has_errors, "it is no text in UTF-8");
            Ok(text.into_owned())
        }
    }
}

/// One JSON object a line, or a JSON list of them.
pub(crate) fn json_lines<T: DeserializeOwned>(path: &Path) -> Result<Vec<T>> {
    let text = text_of(path)?;
    let objects = match text.trim_start().starts_with('[') {
        true => serde_json::from_str(&text),
        false => serde_json::Deserializer::from_str(&text)
            .into_iter()
            .collect(),
    };
    objects.with_context(|| {
        format!(
            "{} is not a trace of one JSON object a line",
            path.display()
        )
    })
}

#[derive(Deserialize)]
struct AgentSession {
    block_size: u32,
    tool_tokens: u32,
    requests: Vec<AgentRequest>,
}

/// The entry of a sub-agent has no lengths, and is left out.
#[derive(Deserialize)]
struct AgentRequest {
    #[serde(rename = "in")]
    prompt: Option<u32>,
    out: Option<u32>,
    think_time: Option<f64>,
    #[serde(default)]
    hash_ids: Vec<u32>,
}

/// Ids have a meaning only within their session. Sessions share their tool definitions if those have
/// the same length, and nothing else.
fn kv_cache_tester(folder: &Path) -> Result<Trace> {
    let entries = fs::read_dir(folder)?.map(|entry| Ok(entry?.path()));
    let mut files = entries.collect::<Result<Vec<_>>>()?;
    files.retain(|file| file.extension().is_some_and(|ending| ending == "json"));
    files.sort();
    let mut builder = TraceBuilder::new(BLOCK_TOKENS);
    for (number, file) in (0u64..).zip(&files) {
        let session: AgentSession = serde_json::from_str(&text_of(file)?)
            .with_context(|| format!("{} is not a session of kv-cache-tester", file.display()))?;
        let size = session.block_size.clamp(1, BLOCK_TOKENS);
        let content = |ids: &[u32]| match ids.iter().all(|id| *id <= session.tool_tokens / size) {
            true => hash_of((None::<u64>, session.tool_tokens, ids)),
            false => hash_of((Some(number), ids)),
        };
        let requests = session.requests.iter();
        let requests = requests.filter_map(|request| Some((request, request.prompt?)));
        for (recorded, prompt) in requests.take_while(|(_, prompt)| *prompt <= CONTEXT_TOKENS_MAX) {
            let request = Request {
                seconds: recorded.think_time.unwrap_or(0.0).max(0.0),
                prompt_tokens: prompt,
                reply_tokens: recorded.out.unwrap_or(0).min(REPLY_TOKENS_MAX),
                conversation: number,
                ..Request::default()
            };
            let blocks = recorded.hash_ids.chunks((BLOCK_TOKENS / size) as usize);
            builder.add(request, blocks.map(content));
        }
    }
    Ok(builder.finish(ArrivalTiming::Sessions))
}

#[derive(Deserialize)]
struct RagRequest {
    session_id: String,
    output_length: u32,
    hash_ids: RagParts,
}

/// In the order of the prompt.
#[derive(Deserialize)]
struct RagParts {
    sys_prompt: Vec<u64>,
    passages_ids: Vec<u64>,
    history: Vec<u64>,
    web_search: Vec<u64>,
    user_input: Vec<u64>,
}

/// A prompt is a list of parts, whose lengths are in other files. The timestamps span a week with
/// its nights, so only the order is kept.
fn ragpulse(folder: &Path) -> Result<Trace> {
    const BLOCK_TOKENS: u32 = 128;
    let mut lengths = HashMap::new();
    for name in [
        "1_sys_prompt",
        "2_passages",
        "3_history",
        "4_user_input",
        "5_web_search",
    ] {
        for mut part in json_lines::<Map<_, _>>(&folder.join(format!("{name}.jsonl")))? {
            let tokens = part.remove("token_length").and_then(|it| it.as_u64());
            lengths.extend(part.values().find_map(Value::as_u64).zip(tokens));
        }
    }
    let mut builder = TraceBuilder::new(BLOCK_TOKENS);
    for line in json_lines::<RagRequest>(&folder.join("0_trace.jsonl"))? {
        let ids = line.hash_ids;
        let parts = [
            ids.sys_prompt,
            ids.passages_ids,
            ids.history,
            ids.web_search,
            ids.user_input,
        ];
        let mut tokens = Vec::new();
        for part in parts.concat() {
            let length = lengths.get(&part);
            let length = length.with_context(|| format!("RAGPulse's part {part} has no length"))?;
            tokens.extend(std::iter::repeat_n(part, *length as usize));
        }
        let request = Request {
            prompt_tokens: tokens.len() as u32,
            reply_tokens: line.output_length,
            conversation: hash_of(line.session_id),
            ..Request::default()
        };
        builder.add(request, tokens.chunks(BLOCK_TOKENS as usize).map(hash_of));
    }
    Ok(builder.finish(ArrivalTiming::Poisson))
}
