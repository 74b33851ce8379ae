//! One recorded vLLM server: its configuration, messages and requests. `testdata/vllm/README.md`
//! describes the files.

use std::fs::{self, File};
use std::io::{self, BufRead as _, BufReader, Read as _};
use std::path::Path;

use anyhow::{Context, Result};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use flate2::bufread::GzDecoder;
use proto_model::engine::HashAlgorithm;
use serde::Deserialize;
use tempfile::TempDir;

use super::request::RecordedRequest;

/// For each file a line with its name and length, then its content: see `build.rs`.
const PACKED: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/recordings.gz"));

/// The adapter that some of the servers had.
pub(super) const ADAPTER: &str = "my-adapter";

/// What one vLLM server published and answered.
pub(super) struct Recording {
    /// The file name without its endings, such as `v0.32.0-sha256_cbor`.
    pub(super) tag: String,
    pub(super) meta: EngineMeta,
    pub(super) published: Vec<RecordedMessage>,
    pub(super) requests: Vec<RecordedRequest>,
}

/// How the server was configured: `TAG.meta.json`.
#[derive(Deserialize)]
pub(super) struct EngineMeta {
    pub(super) vllm: EngineBuild,
    /// `--prefix-caching-hash-algo`.
    #[serde(rename = "algo")]
    pub(super) algorithm: HashAlgorithm,
    /// `PYTHONHASHSEED`.
    pub(super) seed: String,
    /// `--block-size`, in tokens.
    pub(super) block_size: u32,
    /// Its other flags.
    args: String,
}

#[derive(Deserialize)]
pub(super) struct EngineBuild {
    pub(super) version: String,
}

impl EngineMeta {
    /// The path of [`ADAPTER`], if the server had it and the path was recorded.
    pub(super) fn adapter_path(&self) -> Option<&str> {
        let mut words = self.args.split(&[' ', '=']);
        words.find(|word| *word == ADAPTER)?;
        words.next()
    }

    /// Tokens after a block that are hashed with it, for the draft model.
    pub(super) fn lookahead_tokens(&self) -> u32 {
        self.args.contains("--speculative-config").into()
    }
}

pub(super) struct RecordedMessage {
    /// The timestamp in the payload, in seconds since the Unix epoch. The time of receipt is some
    /// milliseconds later, possibly after the next request was sent.
    pub(super) made_at: f64,
    pub(super) sequence: u64,
    pub(super) sequence_frame: Bytes,
    pub(super) payload: Bytes,
}

impl Recording {
    /// Reads `TAG.meta.json`, `TAG.events.jsonl` and `TAG.requests.jsonl`.
    pub(super) fn load(traces: &Path, tag: &str) -> Result<Self> {
        let file = |ending: &str| traces.join(format!("{tag}.{ending}"));
        Ok(Self {
            tag: tag.to_owned(),
            meta: parse_lines(&file("meta.json"))?
                .pop()
                .context("an empty meta.json")?,
            published: published(&file("events.jsonl"))?,
            requests: parse_lines(&file("requests.jsonl"))?,
        })
    }

    /// The tags of all recordings in a folder, sorted.
    pub(super) fn tags(traces: &Path) -> Result<Vec<String>> {
        let mut tags = Vec::new();
        for entry in fs::read_dir(traces).with_context(|| unreadable(traces))? {
            let name = entry?.file_name();
            if let Some(tag) = name
                .to_str()
                .and_then(|name| name.strip_suffix(".meta.json"))
            {
                tags.push(tag.to_owned());
            }
        }
        tags.sort();
        Ok(tags)
    }
}

fn unreadable(path: &Path) -> String {
    format!(
        "cannot read {}; give the folder that holds the recordings",
        path.display()
    )
}

fn published(path: &Path) -> Result<Vec<RecordedMessage>> {
    let message = |raw: &RecordedMessageJson| -> Result<RecordedMessage> {
        let payload = STANDARD.decode(&raw.payload_b64).context("payload_b64")?;
        Ok(RecordedMessage {
            made_at: made_at(&payload).context("no batch that begins with its time")?,
            sequence: raw.seq,
            sequence_frame: STANDARD.decode(&raw.seq_b64).context("seq_b64")?.into(),
            payload: payload.into(),
        })
    };

    let raw: Vec<RecordedMessageJson> = parse_lines(path)?;
    raw.iter()
        .map(|raw| message(raw).with_context(|| format!("{}, message {}", path.display(), raw.seq)))
        .collect()
}

/// The first field of the batch: an array's head, then a 64-bit float.
fn made_at(payload: &[u8]) -> Option<f64> {
    match payload {
        [0x92 | 0x93, 0xcb, rest @ ..] => Some(f64::from_be_bytes(*rest.first_chunk()?)),
        _ => None,
    }
}

fn parse_lines<T: for<'de> Deserialize<'de>>(path: &Path) -> Result<Vec<T>> {
    let text = fs::read_to_string(path).with_context(|| unreadable(path))?;

    let mut items = Vec::new();
    for (number, line) in (1..).zip(text.lines()) {
        if line.trim().is_empty() {
            continue;
        }
        let item = serde_json::from_str(line).with_context(|| {
            format!("{}, line {number}: not a recording's line", path.display())
        })?;
        items.push(item);
    }
    Ok(items)
}

#[derive(Deserialize)]
struct RecordedMessageJson {
    seq: u64,
    seq_b64: String,
    payload_b64: String,
}

/// The beginning of the name of the folder that [`unpack`] makes.
pub(super) const FOLDER_PREFIX: &str = "kvatlas-demo-";

/// Unpacks the built-in recordings into a temporary folder, laid out as `--recordings` expects.
pub(super) fn unpack() -> Result<TempDir> {
    let folder =
        TempDir::with_prefix(FOLDER_PREFIX).context("no temporary folder for the recordings")?;
    let mut packed = BufReader::new(GzDecoder::new(PACKED));

    let mut head = String::new();
    while packed.read_line(&mut head)? > 0 {
        let (name, length) = head.trim_end().split_once(' ').context("no length")?;
        let path = folder.path().join(name);
        fs::create_dir_all(path.parent().context("no folder")?)?;

        let mut content = packed.by_ref().take(length.parse()?);
        io::copy(&mut content, &mut File::create(&path)?)
            .with_context(|| format!("cannot write {}", path.display()))?;
        head.clear();
    }
    Ok(folder)
}
