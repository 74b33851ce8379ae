//! An engine's events, and their MessagePack as vLLM and SGLang write it.

use std::ops::Range;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use proto_model::{
    CacheSalt, Change, EngineHash, GroupNeeds, LocalHash, Medium, StoredBlock, Timestamp,
};
use rmpv::Value;

use super::Step;
use crate::simulation::design::EngineDesign;
use crate::simulation::request::{BLOCK_TOKENS, Request};
use crate::translate::pending::PendingMessage;

/// The Unix time at which a simulation begins.
const BEGINNING: Duration = Duration::from_secs(1_700_000_000);

pub(super) enum Event {
    Stored(StoredRun),
    Removed {
        medium: Medium,
        group: u16,
        hashes: Vec<EngineHash>,
    },
    Cleared,
}

pub(super) struct StoredRun {
    pub(super) medium: Medium,
    pub(super) group: u16,
    pub(super) request: Rc<Request>,
    pub(super) blocks: Range<usize>,
    pub(super) parent: Option<EngineHash>,
    /// A sparse group names only the blocks that it keeps, which may be none.
    pub(super) hashes: Vec<EngineHash>,
}

type Fields = Vec<(&'static str, Value)>;

pub(super) fn payload(design: EngineDesign, step: &Step) -> Vec<u8> {
    let events = step.events.iter().map(|event| {
        let fields = match event {
            Event::Stored(run) if run.medium == Medium::Gpu => stored(design, run),
            Event::Stored(run) => offloaded(design, run),
            Event::Removed {
                medium,
                group,
                hashes,
            } => head(design, "BlockRemoved", *medium, *group, hashes),
            Event::Cleared => vec![("type", "AllBlocksCleared".into())],
        };
        Value::Map(
            fields
                .into_iter()
                .map(|(name, value)| (name.into(), value))
                .collect(),
        )
    });

    let seconds = (BEGINNING + step.time).as_secs_f64();
    let batch = Value::Array(vec![seconds.into(), events.collect()]);
    let mut payload = Vec::new();
    rmpv::encode::write_value(&mut payload, &batch).expect("written to memory");
    payload
}

/// Only for one KV-cache group, and requests without extras.
pub(super) fn translated(sequence: usize, step: &Step) -> PendingMessage {
    let mut pending = PendingMessage::placeholder("m".into());
    pending.message.sequence = sequence as u64;
    pending.message.timestamp = Timestamp((BEGINNING + step.time).as_micros() as u64);

    for event in &step.events {
        pending.message.changes.push(match event {
            Event::Stored(run) => {
                pending.spaces = [Arc::new(run.request.space.clone())].into();
                translated_run(run)
            }
            Event::Removed {
                medium,
                group,
                hashes,
            } => Change::Removed {
                medium: *medium,
                group: *group,
                hashes: hashes.clone(),
            },
            Event::Cleared => Change::Cleared { medium: None },
        });
    }
    pending
}

fn translated_run(run: &StoredRun) -> Change {
    let tokens = run.request.tokens[run.blocks.start * BLOCK_TOKENS..].chunks(BLOCK_TOKENS);
    let blocks = tokens.zip(&run.hashes).map(|(tokens, hash)| StoredBlock {
        hash: *hash,
        local: LocalHash::of(tokens, &[]),
    });

    Change::Stored {
        space: 0,
        medium: run.medium,
        group: run.group,
        parent: run.parent,
        blocks: blocks.collect(),
    }
}

fn stored(design: EngineDesign, run: &StoredRun) -> Fields {
    let Range { start, end } = run.blocks;
    let tokens = &run.request.tokens[start * BLOCK_TOKENS..end * BLOCK_TOKENS];

    let mut fields = head(design, "BlockStored", run.medium, run.group, &run.hashes);
    fields.push(("token_ids", tokens.iter().copied().collect()));
    fields.push(("block_size", BLOCK_TOKENS.into()));
    if let Some(parent) = run.parent {
        fields.push(("parent_block_hash", number(design, parent)));
    }

    match design.group().map(|group| group.needs) {
        None => {}
        Some(_) if run.group == 0 => fields.push(("kv_cache_spec_kind", "full_attention".into())),
        Some(GroupNeeds::Window(tokens)) => {
            fields.push(("kv_cache_spec_kind", "sliding_window".into()));
            fields.push(("kv_cache_spec_sliding_window", tokens.into()));
        }
        Some(_) => fields.push(("kv_cache_spec_kind", "mamba".into())),
    }

    let salt = run.request.extras.salt.as_ref().map(CacheSalt::expose);
    let adapter = run.request.extras.lora_name();
    fields.extend(adapter.map(|name| ("lora_name", name.into())));
    if design == EngineDesign::Sglang {
        fields.extend(salt.map(|salt| ("cache_salt", salt.into())));
    } else if run.group == 0 && (salt.is_some() || adapter.is_some()) {
        let keys_of = |block| {
            adapter
                .into_iter()
                .chain(salt.filter(|_| block == 0))
                .collect::<Value>()
        };
        fields.push(("extra_keys", (start..end).map(keys_of).collect()));
    }
    fields
}

/// vLLM's CPU tier names blocks by their hashes only.
fn offloaded(design: EngineDesign, run: &StoredRun) -> Fields {
    let mut fields = head(design, "BlockStored", run.medium, run.group, &run.hashes);
    fields.push(("token_ids", Value::Array(Vec::new())));
    fields.push(("block_size", 0.into()));
    fields
}

fn head(
    design: EngineDesign,
    tag: &str,
    medium: Medium,
    group: u16,
    hashes: &[EngineHash],
) -> Fields {
    let hashes = hashes.iter().map(|hash| number(design, *hash));
    let medium = if medium == Medium::Gpu { "GPU" } else { "CPU" };

    let mut fields = vec![
        ("type", tag.into()),
        ("block_hashes", hashes.collect()),
        ("medium", medium.into()),
    ];
    if design.group().is_some() {
        fields.push(("group_idx", group.into()));
    }
    fields
}

fn number(design: EngineDesign, hash: EngineHash) -> Value {
    if design == EngineDesign::Sglang {
        (hash.0 as i64).into()
    } else {
        hash.0.into()
    }
}
