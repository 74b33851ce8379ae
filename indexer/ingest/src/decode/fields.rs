//! The fields of an event by name, in any order and encoding.
//!
//! A new field of an engine is added to [`EventFields`], to [`EventFields::read`] and to the event.
//! In arrays it also has a position in `forms`. A field that nothing uses needs only its name among
//! the ignored ones of `read_newer`. The second decoder in `tests/decode/reference` must follow.

use proto_model::{EngineHash, ExtraKey, Medium, TokenId};
use rmp::Marker;

use super::error::BatchOrEventError;
use super::extra::{read_extra_keys, read_salt};
use super::reader::MsgpackReader;
use super::value::{bounded_array, read_tokens};
use super::{
    BlockRemoved, BlockStored, CacheSpecKind, ExtraKeys, FieldError, UnknownFields, value,
};

/// Everything that any event can say. `None` is absent or nil.
#[derive(Default)]
pub(super) struct EventFields {
    block_hashes: Option<Vec<EngineHash>>,
    /// The position in the payload after the last hash.
    pub(super) hashes_end: usize,
    parent_block_hash: Option<EngineHash>,
    token_ids: Option<Vec<TokenId>>,
    block_size: Option<u32>,
    lora_id: Option<i64>,
    lora_name: Option<String>,
    pub(super) medium: Option<Medium>,
    by_sglang: bool,
    by_external_cache: bool,
    extra_keys: Option<Vec<Vec<ExtraKey>>>,
    /// Whether the event has a list of extra keys, even one of only nils.
    lists_extra_keys: bool,
    group_idx: Option<u16>,
    spec_kind: Option<CacheSpecKind>,
    sliding_window: Option<u32>,
    lookahead: Option<LookaheadTokens>,
    /// The token after the last one, where SGLang sends tokens in pairs.
    next_token: Option<TokenId>,
    /// A salt that SGLang sends separately from the extra keys.
    cache_salt: Option<String>,
}

impl EventFields {
    pub(super) fn with_published_extra_keys() -> Self {
        Self {
            extra_keys: Some(Vec::new()),
            ..Self::default()
        }
    }

    /// Reads the value of the field `name`; false, without moving, if there is
    /// no such field.
    pub(super) fn read(
        &mut self,
        name: &[u8],
        reader: &mut MsgpackReader<'_>,
    ) -> Result<bool, BatchOrEventError> {
        match name {
            b"block_hashes" | b"seq_hashes" => self.read_hashes(reader)?,
            b"parent_block_hash" | b"parent_hash" => {
                self.parent_block_hash = value::optional_hash(reader, "parent_block_hash")?;
            }
            b"token_ids" => {
                let (tokens, next) = value::tokens(reader, "token_ids")?;
                self.token_ids = Some(tokens);
                self.next_token = next;
            }
            b"block_size" => {
                self.block_size = Some(value::optional_u32(reader, "block_size")?.unwrap_or(0));
            }
            b"lora_id" => self.lora_id = value::optional_i64(reader, "lora_id")?,
            b"lora_name" => self.lora_name = value::owned_text(reader, "lora_name")?,
            b"medium" => self.read_medium(reader)?,
            b"extra_keys" => {
                let lists = read_extra_keys(reader)?;
                self.lists_extra_keys = lists.is_some();
                self.extra_keys = Some(lists.unwrap_or_default());
            }
            b"group_idx" => self.group_idx = value::optional_u16(reader, "group_idx")?,
            b"kv_cache_spec_kind" => {
                // vLLM 0.22 to 0.27 say `unknown` of groups that mix kinds.
                self.spec_kind = value::text(reader, "kv_cache_spec_kind")?
                    .filter(|kind| *kind != "unknown")
                    .map(CacheSpecKind::from_text);
            }
            b"kv_cache_spec_sliding_window" => {
                self.sliding_window = value::optional_u32(reader, "kv_cache_spec_sliding_window")?;
            }
            _ => return self.read_newer(name, reader),
        }

        Ok(true)
    }

    /// The fields that only the map form has.
    fn read_newer(
        &mut self,
        name: &[u8],
        reader: &mut MsgpackReader<'_>,
    ) -> Result<bool, BatchOrEventError> {
        match name {
            b"lookahead_token_ids" => self.lookahead = LookaheadTokens::read(reader)?,
            b"cache_salt" => self.cache_salt = read_salt(reader)?,
            // Known fields without effect, so any type and length is accepted. The rest of
            // Mooncake's envelope repeats the publisher's configuration.
            b"locality" | b"ownership" | b"session_id" | b"object_key" | b"event_id"
            | b"timestamp" | b"model_name" | b"additional_salt" | b"tenant_id" | b"backend_id"
            | b"dp_rank" | b"group_id" | b"base_block_idx" => reader.skip()?,
            _ => return Ok(false),
        }
        Ok(true)
    }

    fn read_medium(&mut self, reader: &mut MsgpackReader<'_>) -> Result<(), BatchOrEventError> {
        if reader.skip_exactly(b"\xa3GPU") {
            self.medium = Some(Medium::Gpu);
            return Ok(());
        }

        let text = value::text(reader, "medium")?;
        self.by_sglang |= matches!(text, Some("CPU_PINNED" | "DISK" | "EXTERNAL"));
        self.by_external_cache |= text == Some("cpu");
        let medium = text.map(str::parse).transpose();
        self.medium = medium.map_err(FieldError::Medium)?;
        Ok(())
    }

    /// Mooncake sends the hashes under two names, of which either may be empty.
    fn read_hashes(&mut self, reader: &mut MsgpackReader<'_>) -> Result<(), BatchOrEventError> {
        let found = value::hashes(reader, "block_hashes")?;
        if self.block_hashes.as_ref().is_none_or(Vec::is_empty) {
            self.block_hashes = Some(found);
            self.hashes_end = reader.position();
        }
        Ok(())
    }

    /// SGLang's metadata map: the salt, and what this version does not know.
    pub(super) fn read_metadata(
        &mut self,
        reader: &mut MsgpackReader<'_>,
        pairs: usize,
        unknown_fields: &mut UnknownFields,
    ) -> Result<(), BatchOrEventError> {
        self.extra_keys.get_or_insert_default();
        for _ in 0..pairs {
            let name = value::key(reader)?;
            if name == Some(b"cache_salt") {
                self.cache_salt = read_salt(reader)?;
            } else {
                unknown_fields.note(name);
                reader.skip()?;
            }
        }
        Ok(())
    }

    pub(super) fn into_stored(
        mut self,
        reader: &mut MsgpackReader<'_>,
    ) -> Result<BlockStored, BatchOrEventError> {
        reader.charge(size_of::<BlockStored>())?;
        let block_hashes = required(self.block_hashes.take(), "block_hashes")?;
        let token_ids = required(self.token_ids.take(), "token_ids")?;
        let block_size = required(self.block_size, "block_size")?;

        let lookahead = match (self.lookahead.take(), self.next_token) {
            (None, Some(next)) => LookaheadTokens::of_run(reader, &token_ids, block_size, next)?,
            (lookahead, _) => lookahead.unwrap_or_default(),
        };
        let medium = self.medium.unwrap_or(Medium::Gpu);
        let by_sglang = self.by_sglang || self.next_token.is_some() || self.cache_salt.is_some();

        // Tokens in pairs come from SGLang, where a block without a salt has no extra keys.
        let mut published = self.extra_keys.take();
        if published.is_none() && self.next_token.is_some() {
            published = Some(Vec::new());
        }
        let extra_keys = match published {
            // vLLM's connectors omit extra keys even if the blocks have some.
            Some(keys) if medium == Medium::Gpu || by_sglang || self.lists_extra_keys => {
                ExtraKeys::Published(self.with_salt(reader, keys, block_hashes.len())?)
            }
            _ => ExtraKeys::NotPublished,
        };

        Ok(BlockStored {
            block_hashes,
            parent_block_hash: self.parent_block_hash,
            token_ids,
            block_size,
            lora_id: self.lora_id,
            lora_name: self.lora_name,
            medium,
            extra_keys,
            group_idx: self.group_idx,
            spec_kind: self.spec_kind,
            sliding_window: self.sliding_window,
            lookahead_tokens: lookahead.per_block,
            lookahead_token_ids: lookahead.token_ids,
            by_sglang,
            by_external_cache: self.by_external_cache,
        })
    }

    /// Moves a separately sent salt to where vLLM puts it: the extra keys of the prompt's first
    /// block. Later blocks inherit it.
    fn with_salt(
        &mut self,
        reader: &mut MsgpackReader<'_>,
        mut keys: Vec<Vec<ExtraKey>>,
        blocks: usize,
    ) -> Result<Vec<Vec<ExtraKey>>, BatchOrEventError> {
        let Some(salt) = self.cache_salt.take() else {
            return Ok(keys);
        };
        if self.parent_block_hash.is_some() || blocks == 0 {
            return Ok(keys);
        }

        if keys.is_empty() {
            reader.charge(blocks.saturating_mul(size_of::<Vec<ExtraKey>>()))?;
            keys = vec![Vec::new(); blocks];
        }
        if let Some(first) = keys.first_mut() {
            first.push(ExtraKey::Text(salt));
        }
        Ok(keys)
    }

    pub(super) fn into_removed(self) -> Result<BlockRemoved, BatchOrEventError> {
        Ok(BlockRemoved {
            block_hashes: required(self.block_hashes, "block_hashes")?,
            medium: self.medium.unwrap_or(Medium::Gpu),
            group_idx: self.group_idx,
            spec_kind: self.spec_kind,
        })
    }
}

fn required<T>(value: Option<T>, field: &'static str) -> Result<T, FieldError> {
    value.ok_or(FieldError::Missing { field })
}

/// The tokens after each block that engines hash with it, where a drafter reads ahead (EAGLE,
/// MTP). Each block has the same number.
#[derive(Default)]
struct LookaheadTokens {
    per_block: u8,
    token_ids: Vec<TokenId>,
}

impl LookaheadTokens {
    /// vLLM's form: one list for each block hash; nil if there is no lookahead.
    fn read(reader: &mut MsgpackReader<'_>) -> Result<Option<Self>, BatchOrEventError> {
        const FIELD: &str = "lookahead_token_ids";
        // This limit is generous, because engines look only one token ahead.
        const PER_BLOCK: usize = u8::MAX as usize;

        let marker = reader.marker()?;
        if marker == Marker::Null {
            return Ok(None);
        }

        let lists = bounded_array(reader, FIELD, marker, reader.limits.hashes)?;
        let mut token_ids = Vec::new();
        let mut per_block = None;
        for _ in 0..lists {
            let marker = reader.marker()?;
            let found = bounded_array(reader, FIELD, marker, PER_BLOCK)?;
            let expected = *per_block.get_or_insert(found);
            if found != expected {
                return Err(FieldError::UnevenLists {
                    field: FIELD,
                    found,
                    expected,
                }
                .into());
            }

            reader.charge(found.saturating_mul(size_of::<TokenId>()))?;
            read_tokens(reader, FIELD, found, &mut token_ids)?;
        }

        let per_block = per_block.and_then(|length| u8::try_from(length).ok());
        Ok(Some(Self {
            per_block: per_block.unwrap_or(0),
            token_ids,
        }))
    }

    /// SGLang's form: pairs of tokens, so that the run's next token is known, and
    /// within the run each block is followed by the first token of the next one.
    fn of_run(
        reader: &mut MsgpackReader<'_>,
        run: &[TokenId],
        block_size: u32,
        next: TokenId,
    ) -> Result<Self, BatchOrEventError> {
        let size = usize::try_from(block_size).unwrap_or(usize::MAX).max(1);
        reader.charge((run.len() / size + 1).saturating_mul(size_of::<TokenId>()))?;
        let firsts = run.chunks(size).skip(1).filter_map(<[_]>::first);
        Ok(Self {
            per_block: 1,
            token_ids: firsts.copied().chain([next]).collect(),
        })
    }
}
