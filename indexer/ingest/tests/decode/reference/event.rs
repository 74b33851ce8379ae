//! One event of the tree, in any form.

use indexer_ingest::decode::{
    BlockRemoved, BlockStored, CacheSpecKind, DecodeLimits, EventErrorKind, ExtraKeys, FieldError,
    InvalidTierEvent,
};
use proto_model::{EngineHash, ExtraKey, Medium, TokenId};
use rmpv::ValueRef;

use super::values::{extra_keys, hash, hashes, lookahead, text, tokens_or_pairs, whole_text};
use super::{integer, is_nil, key, kind, number};
use crate::collect::EngineEvent;

const EXTRA_KEYS: &str = "extra_keys";
const STORED: [&str; 8] = [
    "block_hashes",
    "parent_block_hash",
    "token_ids",
    "block_size",
    "lora_id",
    "medium",
    "lora_name",
    EXTRA_KEYS,
];
const REMOVED: [&str; 2] = ["block_hashes", "medium"];
const CLEARED: [&str; 1] = ["medium"];
const GROUP: [&str; 3] = [
    "group_idx",
    "kv_cache_spec_kind",
    "kv_cache_spec_sliding_window",
];
/// Known, and without effect.
const PASSED_OVER: [&str; 13] = [
    "locality",
    "ownership",
    "session_id",
    "object_key",
    "event_id",
    "timestamp",
    "model_name",
    "additional_salt",
    "tenant_id",
    "backend_id",
    "dp_rank",
    "group_id",
    "base_block_idx",
];

/// Everything an event can say.
#[derive(Default)]
struct Said {
    hashes: Option<Vec<EngineHash>>,
    parent: Option<EngineHash>,
    tokens: Option<Vec<TokenId>>,
    block_size: Option<u32>,
    lora_id: Option<i64>,
    lora_name: Option<String>,
    medium: Option<Medium>,
    by_sglang: bool,
    by_external_cache: bool,
    extra_keys: Option<Vec<Vec<ExtraKey>>>,
    lists_extra_keys: bool,
    group: Option<u16>,
    kind: Option<CacheSpecKind>,
    window: Option<u32>,
    /// The tokens after each block, as one list per block.
    lookahead: Option<Vec<Vec<TokenId>>>,
    /// The token after the last one, where tokens come in pairs.
    next: Option<TokenId>,
    salt: Option<String>,
}

pub(super) fn event(
    value: &ValueRef<'_>,
    limits: &DecodeLimits,
    unknown: &mut u32,
) -> Result<EngineEvent, EventErrorKind> {
    match value {
        ValueRef::Array(values) => from_array(values, limits, unknown),
        ValueRef::Map(pairs) => from_map(pairs, limits, unknown),
        _ => Err(EventErrorKind::NotAnEvent { found: kind(value) }),
    }
}

/// The tier of an invalid event.
pub(super) fn tier(value: &ValueRef<'_>) -> Option<InvalidTierEvent> {
    let text = |value: &ValueRef<'_>| String::from_utf8(key(value)?.to_vec()).ok();
    let (found, name) = match value {
        ValueRef::Array(values) => {
            let position = match tag(values.first()?, &DecodeLimits::DEFAULT).ok()? {
                "stored" => 6,
                "removed" => 2,
                _ => 1,
            };
            (text(&values[0]), text(values.get(position)?)?)
        }
        ValueRef::Map(pairs) => {
            let found = pairs
                .iter()
                .filter(|(name, _)| matches!(key(name), Some(b"type" | b"event_type")))
                .find_map(|(_, value)| text(value));
            let (_, medium) = pairs
                .iter()
                .rfind(|(name, _)| matches!(key(name), Some(b"medium")))?;
            (found, text(medium)?)
        }
        _ => return None,
    };

    let medium = name.parse().ok();
    let is_store = matches!(found.as_deref(), Some("BlockStored" | "stored"));
    (medium != Some(Medium::Gpu)).then_some(InvalidTierEvent { medium, is_store })
}

fn tag(value: &ValueRef<'_>, limits: &DecodeLimits) -> Result<&'static str, EventErrorKind> {
    let text = text(value, "type", limits)?.ok_or(EventErrorKind::NoTag)?;
    match text.as_str() {
        "BlockStored" | "stored" => Ok("stored"),
        "BlockRemoved" | "removed" => Ok("removed"),
        "AllBlocksCleared" | "cleared" => Ok("cleared"),
        _ => Err(EventErrorKind::UnknownTag {
            tag: text.chars().take(64).collect(),
        }),
    }
}

fn from_map(
    pairs: &[(ValueRef<'_>, ValueRef<'_>)],
    limits: &DecodeLimits,
    unknown: &mut u32,
) -> Result<EngineEvent, EventErrorKind> {
    let mut found = None;
    let mut said = Said {
        extra_keys: Some(Vec::new()),
        ..Said::default()
    };
    for (name, value) in pairs {
        match key(name).and_then(|name| std::str::from_utf8(name).ok()) {
            Some("type" | "event_type") => {
                let tag = tag(value, limits)?;
                found.get_or_insert(tag);
            }
            Some(name) if PASSED_OVER.contains(&name) => {}
            Some(name) if said.hear(name, value, limits)? => {}
            _ => *unknown += 1,
        }
    }
    said.into_event(found.ok_or(EventErrorKind::NoTag)?)
}

fn from_array(
    values: &[ValueRef<'_>],
    limits: &DecodeLimits,
    unknown: &mut u32,
) -> Result<EngineEvent, EventErrorKind> {
    let [head, values @ ..] = values else {
        return Err(EventErrorKind::NoTag);
    };
    let tag = tag(head, limits)?;
    let names = match tag {
        "stored" => &STORED[..],
        "removed" => &REMOVED,
        _ => &CLEARED,
    };
    let mut said = Said::default();
    for (name, value) in names.iter().zip(values) {
        match value {
            ValueRef::Map(pairs) if *name == "lora_name" => {
                said.metadata(pairs, unknown)?;
            }
            _ => drop(said.hear(name, value, limits)?),
        }
    }
    let rest = values.get(names.len()..).unwrap_or_default();
    if tag == "cleared" {
        *unknown += u32::try_from(rest.len()).unwrap();
    } else {
        said.group(rest, limits, unknown)?;
    }
    said.into_event(tag)
}

impl Said {
    /// The group's fields after all others, multimodal items before them or not.
    fn group(
        &mut self,
        values: &[ValueRef<'_>],
        limits: &DecodeLimits,
        unknown: &mut u32,
    ) -> Result<(), FieldError> {
        let mut next = 0;
        for (at, value) in values.iter().enumerate() {
            let before_number = values
                .get(at + 1)
                .is_some_and(|next| integer(next).is_some());
            let items = kind(value) == "array" || is_nil(value) && before_number;
            if next == 0 && items {
                continue;
            }
            if next == 0 && kind(value) == "text" {
                next = 1;
            }
            match GROUP.get(next) {
                Some(name) => drop(self.hear(name, value, limits)?),
                None => *unknown += 1,
            }
            next += 1;
        }
        Ok(())
    }

    fn metadata(
        &mut self,
        pairs: &[(ValueRef<'_>, ValueRef<'_>)],
        unknown: &mut u32,
    ) -> Result<(), FieldError> {
        self.extra_keys.get_or_insert_default();
        for (name, value) in pairs {
            if key(name) == Some(b"cache_salt") {
                self.salt = whole_text(value, "cache_salt")?;
            } else {
                *unknown += 1;
            }
        }
        Ok(())
    }

    /// Takes a field's value; false if there is no such field.
    fn hear(
        &mut self,
        name: &str,
        value: &ValueRef<'_>,
        limits: &DecodeLimits,
    ) -> Result<bool, FieldError> {
        match name {
            "block_hashes" | "seq_hashes" => {
                let found = hashes(value, limits)?;
                if self.hashes.as_ref().is_none_or(Vec::is_empty) {
                    self.hashes = Some(found);
                }
            }
            "parent_block_hash" | "parent_hash" => {
                self.parent = match value {
                    ValueRef::Nil => None,
                    value => Some(hash(value, "parent_block_hash", limits)?),
                };
            }
            "token_ids" => {
                let (firsts, next) = tokens_or_pairs(value, limits)?;
                (self.tokens, self.next) = (Some(firsts), next);
            }
            "block_size" => {
                let size = number(value, "block_size", u32::MAX.into())?;
                self.block_size = Some(size.unwrap_or(0));
            }
            "lora_id" => self.lora_id = number(value, "lora_id", i64::MAX.unsigned_abs())?,
            "lora_name" => self.lora_name = text(value, "lora_name", limits)?,
            "medium" => {
                let word = text(value, "medium", limits)?;
                let words = ["CPU_PINNED", "DISK", "EXTERNAL"];
                self.by_sglang |= word.as_ref().is_some_and(|word| words.contains(&&**word));
                self.by_external_cache |= word.as_deref() == Some("cpu");
                self.medium = word.map(|word| word.parse()).transpose()?;
            }
            EXTRA_KEYS => {
                self.extra_keys = Some(extra_keys(value, limits)?);
                self.lists_extra_keys = !is_nil(value);
            }
            "group_idx" => self.group = number(value, "group_idx", u16::MAX.into())?,
            "kv_cache_spec_kind" => {
                let kind = text(value, "kv_cache_spec_kind", limits)?;
                self.kind = kind.filter(|kind| kind != "unknown").map(spec_kind);
            }
            "kv_cache_spec_sliding_window" => {
                self.window = number(value, "kv_cache_spec_sliding_window", u32::MAX.into())?;
            }
            "lookahead_token_ids" => self.lookahead = lookahead(value, limits)?,
            "cache_salt" => self.salt = whole_text(value, "cache_salt")?,
            _ => return Ok(false),
        }
        Ok(true)
    }

    fn into_event(mut self, tag: &str) -> Result<EngineEvent, EventErrorKind> {
        if tag == "cleared" {
            let medium = self.medium;
            return Ok(EngineEvent::AllBlocksCleared { medium });
        }
        let missing = |field| move || FieldError::Missing { field };
        let block_hashes = self.hashes.ok_or_else(missing("block_hashes"))?;
        let medium = self.medium.unwrap_or(Medium::Gpu);
        if tag == "removed" {
            return Ok(EngineEvent::BlockRemoved(BlockRemoved {
                block_hashes,
                medium,
                group_idx: self.group,
                spec_kind: self.kind,
            }));
        }
        if self.next.is_some() {
            self.extra_keys.get_or_insert_default();
        }
        let by_sglang = self.by_sglang || self.next.is_some() || self.salt.is_some();
        if medium != Medium::Gpu && !by_sglang && !self.lists_extra_keys {
            self.extra_keys = None;
        }
        let starts_prompt = self.parent.is_none() && !block_hashes.is_empty();
        if let (Some(lists), Some(salt), true) = (&mut self.extra_keys, self.salt, starts_prompt) {
            if lists.is_empty() {
                lists.resize(block_hashes.len(), Vec::new());
            }
            lists[0].push(ExtraKey::Text(salt));
        }
        let token_ids = self.tokens.ok_or_else(missing("token_ids"))?;
        let block_size = self.block_size.ok_or_else(missing("block_size"))?;
        let lookahead = match (self.lookahead, self.next) {
            (Some(lists), _) => lists,
            (None, None) => Vec::new(),
            // Each block is followed by what the next one begins with.
            (None, Some(next)) => {
                let size = usize::try_from(block_size.max(1)).unwrap();
                let starts = (size..token_ids.len()).step_by(size);
                let mut lists: Vec<_> = starts.map(|at| vec![token_ids[at]]).collect();
                lists.push(vec![next]);
                lists
            }
        };
        Ok(EngineEvent::BlockStored(Box::new(BlockStored {
            block_hashes,
            parent_block_hash: self.parent,
            token_ids,
            block_size,
            lora_id: self.lora_id,
            lora_name: self.lora_name,
            medium,
            extra_keys: self
                .extra_keys
                .map_or(ExtraKeys::NotPublished, ExtraKeys::Published),
            group_idx: self.group,
            spec_kind: self.kind,
            sliding_window: self.window,
            lookahead_tokens: u8::try_from(lookahead.first().map_or(0, Vec::len)).unwrap(),
            lookahead_token_ids: lookahead.concat(),
            by_sglang,
            by_external_cache: self.by_external_cache,
        })))
    }
}

fn spec_kind(text: String) -> CacheSpecKind {
    match text.as_str() {
        "full_attention" => CacheSpecKind::FullAttention,
        "mla_attention" => CacheSpecKind::MlaAttention,
        "sink_full_attention" => CacheSpecKind::SinkFullAttention,
        "sliding_window" => CacheSpecKind::SlidingWindow,
        "sliding_window_mla" => CacheSpecKind::SlidingWindowMla,
        "mamba" => CacheSpecKind::Mamba,
        "chunked_local_attention" => CacheSpecKind::ChunkedLocalAttention,
        "encoder_only_attention" => CacheSpecKind::EncoderOnlyAttention,
        "cross_attention" => CacheSpecKind::CrossAttention,
        _ => CacheSpecKind::Other(text),
    }
}
