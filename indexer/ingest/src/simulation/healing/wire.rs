//! An engine's events, and their MessagePack as vLLM and SGLang write it.

use std::ops::Range;
use std::rc::Rc;

use proto_model::{CacheSalt, EngineHash, GroupNeeds, Medium};
use rmpv::Value;

use super::scenario::{Design, EngineSetup};
use super::workload::{BLOCK_TOKENS, Request};

pub(super) enum Event {
    Stored(StoredRun),
    Removed {
        medium: Medium,
        group: u16,
        hashes: Vec<EngineHash>,
    },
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

pub(super) fn payload(setup: EngineSetup, sequence: usize, events: &[Event]) -> Vec<u8> {
    let events = events.iter().map(|event| {
        let fields = match event {
            Event::Stored(run) if run.medium == Medium::Gpu => stored(setup, run),
            Event::Stored(run) => offloaded(setup, run),
            Event::Removed {
                medium,
                group,
                hashes,
            } => head(setup, "BlockRemoved", *medium, *group, hashes),
        };
        Value::Map(
            fields
                .into_iter()
                .map(|(name, value)| (name.into(), value))
                .collect(),
        )
    });

    let seconds = 1.7e9 + sequence as f64 / 10.0;
    let batch = Value::Array(vec![seconds.into(), events.collect()]);
    let mut payload = Vec::new();
    rmpv::encode::write_value(&mut payload, &batch).expect("written to memory");
    payload
}

fn stored(setup: EngineSetup, run: &StoredRun) -> Fields {
    let Range { start, end } = run.blocks;
    let tokens = &run.request.tokens[start * BLOCK_TOKENS..end * BLOCK_TOKENS];

    let mut fields = head(setup, "BlockStored", run.medium, run.group, &run.hashes);
    fields.push(("token_ids", tokens.iter().copied().collect()));
    fields.push(("block_size", BLOCK_TOKENS.into()));
    if let Some(parent) = run.parent {
        fields.push(("parent_block_hash", number(setup, parent)));
    }

    match setup.design.group().map(|group| group.needs) {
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
    if setup.design == Design::Sglang {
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
fn offloaded(setup: EngineSetup, run: &StoredRun) -> Fields {
    let mut fields = head(setup, "BlockStored", run.medium, run.group, &run.hashes);
    fields.push(("token_ids", Value::Array(Vec::new())));
    fields.push(("block_size", 0.into()));
    fields
}

fn head(
    setup: EngineSetup,
    tag: &str,
    medium: Medium,
    group: u16,
    hashes: &[EngineHash],
) -> Fields {
    let hashes = hashes.iter().map(|hash| number(setup, *hash));
    let medium = if medium == Medium::Gpu { "GPU" } else { "CPU" };

    let mut fields = vec![
        ("type", tag.into()),
        ("block_hashes", hashes.collect()),
        ("medium", medium.into()),
    ];
    if setup.design.group().is_some() {
        fields.push(("group_idx", group.into()));
    }
    fields
}

fn number(setup: EngineSetup, hash: EngineHash) -> Value {
    if setup.design == Design::Sglang {
        (hash.0 as i64).into()
    } else {
        hash.0.into()
    }
}
