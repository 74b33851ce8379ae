//! What a prompt's blocks depend on besides their tokens: adapter, multimodal items, salt and
//! embeddings; and which of these belong to which block.
//!
//! Events and requests must hash a new extra key alike. In requests it is a field of
//! [`PromptExtras`], in events it is read by the ingestor's `decode/extra.rs`, and profile `engine`
//! hashes it in `engine/tuple.rs`. What all blocks of a stream share is a new last variant in
//! `space.rs` instead, as the lookahead is (`git grep -il lookahead`). A changed rule raises
//! `KEY_VERSION` and needs a new stored format, because stores keep keys and cannot derive them again.

use std::fmt;

use serde::{Deserialize, Serialize};

/// A multimodal item's position in the prompt.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MediaItem {
    /// The engine's identifier of the item, usually a hash of its content.
    pub identifier: String,
    /// The item's first token, counted from the prompt's first.
    pub offset: u32,
    pub length: u32,
}

/// A LoRA adapter as the engine was given it, and as the configuration lists it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Lora {
    /// The LoRA adapter's name, which requests use as their model. Required.
    pub name: String,
    /// The adapter's numeric ID, for engines whose KV events carry only the ID. vLLM up to 0.11.0
    /// includes it in block hashes.
    #[serde(default)]
    pub id: Option<i64>,
    /// The adapter's path on the engine. vLLM 0.31 and later include the path in block hashes, but
    /// do not publish it.
    #[serde(default)]
    pub path: Option<String>,
}

impl Lora {
    /// An adapter of which only the name is known.
    #[must_use]
    pub fn named(name: impl Into<String>) -> Self {
        Self {
            name: name.into(),
            id: None,
            path: None,
        }
    }
}

/// What a request adds to its prompt's keys. It travels whole from the request to the key functions,
/// and is taken apart without `..`, so that the compiler names every place that a new field needs.
/// What an engine adds, such as its lookahead, is in the [`KeySpace`](crate::KeySpace).
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PromptExtras {
    pub lora: Option<Lora>,
    /// Multimodal items, sorted by offset.
    pub items: Vec<MediaItem>,
    pub salt: Option<CacheSalt>,
}

impl PromptExtras {
    #[must_use]
    pub fn context(&self) -> PromptExtrasRef<'_> {
        let Self { lora, items, salt } = self;
        PromptExtrasRef {
            lora: lora.as_ref(),
            items,
            salt: salt.as_ref(),
            embeds: &[],
        }
    }

    #[must_use]
    pub fn lora_name(&self) -> Option<&str> {
        self.lora.as_ref().map(|lora| lora.name.as_str())
    }
}

/// What a prompt's block hashes depend on, besides its tokens.
#[derive(Debug, Clone, Copy, Default)]
pub struct PromptExtrasRef<'a> {
    pub lora: Option<&'a Lora>,
    /// Multimodal items, sorted by offset.
    pub items: &'a [MediaItem],
    /// The request's salt; an empty one counts as none.
    pub salt: Option<&'a CacheSalt>,
    /// For prompts given as embeddings: what the engine hashes per block, from
    /// the first block on (the block's SHA-256 from vLLM 0.17 on, the raw bytes
    /// before).
    pub embeds: &'a [Vec<u8>],
}

impl<'a> PromptExtrasRef<'a> {
    pub(crate) fn effective_salt(&self) -> Option<&'a str> {
        self.salt
            .map(CacheSalt::expose)
            .filter(|salt| !salt.is_empty())
    }

    /// Whether no block has extra keys (the adapter aside).
    #[must_use]
    pub fn is_plain(&self) -> bool {
        let Self {
            lora: _,
            items,
            salt: _,
            embeds,
        } = self;
        items.is_empty() && embeds.is_empty() && self.effective_salt().is_none()
    }
}

/// How an engine names a multimodal item in a block's extra keys.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum MultimodalKeyForm {
    /// By identifier (vLLM before 0.19).
    Identifier,
    /// By identifier and by where it begins, relative to the block.
    #[default]
    IdentifierOffset,
}

/// A secret that separates tenants: part of the key, never logged or returned.
#[derive(Clone, PartialEq, Eq)]
pub struct CacheSalt(String);

impl CacheSalt {
    #[must_use]
    pub fn new(salt: String) -> Self {
        Self(salt)
    }

    /// The salt itself, for hashing only.
    #[must_use]
    pub fn expose(&self) -> &str {
        &self.0
    }
}

impl fmt::Debug for CacheSalt {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("CacheSalt(..)")
    }
}

/// One element of a block's extra keys, in the order in which the engine hashes them: multimodal
/// items, then the salt, then prompt embeddings. The LoRA adapter is not among them: it is part of
/// the [`KeySpace`](crate::KeySpace).
///
/// Events and requests are both converted to the form in events (untagged, vLLM 0.17.1 and later).
/// In that form a salt and an old-style item identifier are both bare text.
#[derive(Clone, PartialEq, Eq)]
pub enum ExtraKey {
    /// A bare text: a cache salt, or (vLLM before 0.19) an item identifier.
    Text(String),
    /// A multimodal item that overlaps the block, with the item's first position relative to the
    /// block's; negative if the item began before the block.
    Item {
        /// The engine's identifier of the item, usually a hash of its content.
        identifier: String,
        /// `item start - block start`, in tokens.
        offset: i64,
    },
    /// Raw bytes: the hash of prompt embeddings.
    Bytes(Vec<u8>),
}

/// An [`ExtraKey`] that borrows its parts, so that hashing copies nothing.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum ExtraKeyRef<'a> {
    Text(&'a str),
    Item {
        identifier: &'a str,
        /// `item start - block start`, in tokens.
        offset: i64,
    },
    Bytes(&'a [u8]),
}

impl ExtraKey {
    #[must_use]
    pub fn borrowed(&self) -> ExtraKeyRef<'_> {
        match self {
            Self::Text(text) => ExtraKeyRef::Text(text),
            Self::Item { identifier, offset } => ExtraKeyRef::Item {
                identifier,
                offset: *offset,
            },
            Self::Bytes(bytes) => ExtraKeyRef::Bytes(bytes),
        }
    }
}

impl ExtraKeyRef<'_> {
    #[must_use]
    pub fn to_owned_key(self) -> ExtraKey {
        match self {
            Self::Text(text) => ExtraKey::Text(text.to_owned()),
            Self::Item { identifier, offset } => ExtraKey::Item {
                identifier: identifier.to_owned(),
                offset,
            },
            Self::Bytes(bytes) => ExtraKey::Bytes(bytes.to_vec()),
        }
    }
}

impl fmt::Debug for ExtraKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.borrowed().fmt(f)
    }
}

impl fmt::Debug for ExtraKeyRef<'_> {
    /// A text may be a salt, so texts are never shown.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Text(_) => f.write_str("Text(..)"),
            Self::Item { identifier, offset } => f
                .debug_struct("Item")
                .field("identifier", identifier)
                .field("offset", offset)
                .finish(),
            Self::Bytes(bytes) => write!(f, "Bytes({} bytes)", bytes.len()),
        }
    }
}

/// Walks a prompt's blocks in order and names each block's extra keys.
///
/// The walk keeps its position in the multimodal items, so all blocks together cost one pass over
/// them.
#[derive(Debug)]
pub(crate) struct ExtraKeyWalker<'a> {
    context: PromptExtrasRef<'a>,
    form: MultimodalKeyForm,
    block_size: u64,
    block: usize,
    next_item: usize,
}

impl<'a> ExtraKeyWalker<'a> {
    pub(crate) fn new(
        context: &PromptExtrasRef<'a>,
        form: MultimodalKeyForm,
        block_size: u32,
    ) -> Self {
        let block_size = u64::from(block_size);
        Self {
            context: *context,
            form,
            block_size,
            block: 0,
            next_item: 0,
        }
    }

    /// Replaces `keys` by the next block's extra keys, in hashed order: items,
    /// salt, embeddings. `lookahead` more tokens count as part of the block.
    pub(crate) fn next_block(&mut self, lookahead: u64, keys: &mut Vec<ExtraKeyRef<'a>>) {
        keys.clear();
        let start = self.block as u64 * self.block_size;
        let end = start + self.block_size;

        self.push_items(start, end, lookahead, keys);
        if self.block == 0 {
            keys.extend(self.context.effective_salt().map(ExtraKeyRef::Text));
        }
        if let Some(bytes) = self.context.embeds.get(self.block) {
            keys.push(ExtraKeyRef::Bytes(bytes));
        }

        self.block += 1;
    }

    /// Mirrors vLLM's cursor over the items. The cursor passes an item at the block in which the
    /// item ends, and a block's scan stops at the first item that extends beyond the block. This
    /// differs from "all items that overlap the block" only if items overlap each other.
    fn push_items(
        &mut self,
        start: u64,
        end: u64,
        lookahead: u64,
        keys: &mut Vec<ExtraKeyRef<'a>>,
    ) {
        let mut cursor = self.next_item;
        while let Some(item) = self.context.items.get(cursor) {
            let item_start = u64::from(item.offset);
            let item_end = item_start + u64::from(item.length);
            if item_start >= end + lookahead {
                break;
            }

            if start < item_end {
                keys.push(self.key(item, start));
            }
            if item_end > end + lookahead {
                break;
            }

            // An item that ends within the lookahead belongs to the next block too.
            cursor += 1;
            if item_end <= end {
                self.next_item = self.next_item.max(cursor);
            }
        }
    }

    fn key(&self, item: &'a MediaItem, start: u64) -> ExtraKeyRef<'a> {
        match self.form {
            MultimodalKeyForm::Identifier => ExtraKeyRef::Text(&item.identifier),
            MultimodalKeyForm::IdentifierOffset => ExtraKeyRef::Item {
                identifier: &item.identifier,
                offset: i64::from(item.offset) - i64::try_from(start).unwrap_or(i64::MAX),
            },
        }
    }
}

/// The extra keys of one block of a prompt as events carry them: items, salt,
/// prompt embeddings; the adapter left out. `block` counts from 0.
#[must_use]
pub fn block_extras(
    context: &PromptExtrasRef<'_>,
    form: MultimodalKeyForm,
    block_size: u32,
    block: usize,
) -> Vec<ExtraKey> {
    let mut walk = ExtraKeyWalker::new(context, form, block_size);
    let mut keys = Vec::new();
    for _ in 0..=block {
        walk.next_block(0, &mut keys);
    }
    keys.iter().map(|key| key.to_owned_key()).collect()
}

/// The extra keys that a published list stands for, without the adapter.
///
/// vLLM publishes the adapter's name as bare text before all other keys. Only the event's
/// `lora_name` shows whether it is there.
#[must_use]
pub fn event_extras<'a>(published: &'a [ExtraKey], lora_name: Option<&str>) -> &'a [ExtraKey] {
    match (published, lora_name) {
        ([ExtraKey::Text(first), rest @ ..], Some(name)) if first == name => rest,
        _ => published,
    }
}
