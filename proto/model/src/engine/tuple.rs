//! The tuple that is hashed per block, and how versions write its extra keys.

use super::digest::EngineDigest;
use super::sink::{PythonValueSink, Value};
use crate::{ExtraKeyRef, TokenId};

/// What a block's hash depends on besides its parent and its tokens.
#[derive(Debug, Clone, Copy, Default)]
pub struct BlockHashExtras<'a> {
    /// The request's adapter; from [`EngineHasher::lora_key`](super::EngineHasher::lora_key).
    pub lora: Option<LoraKey<'a>>,
    /// Multimodal items, salt (first block only), prompt embeddings: in this order.
    pub keys: &'a [ExtraKeyRef<'a>],
    /// The tokens after the block that the engine hashes with it; empty unless
    /// it looks ahead (speculative decoding of the EAGLE kind, vLLM 0.33).
    pub lookahead: &'a [TokenId],
}

/// An adapter as a version hashes it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LoraKey<'a> {
    Id(i64),
    Name(&'a str),
    NameAndPath { name: &'a str, path: &'a str },
}

/// Why an adapter's blocks cannot be hashed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum LoraKeyError {
    /// The engine hashes the adapter's number.
    #[error("the engine hashes the LoRA adapter's number, which is not known; configure its id")]
    MissingId,
    /// The engine hashes the adapter's path and never publishes it.
    #[error("the engine hashes the LoRA adapter's path, which is not known; configure its path")]
    MissingPath,
}

/// How a version writes items, salts and embeddings.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ExtraKeyEncoding {
    /// Bare, items by identifier only.
    Identifier,
    /// Bare, items as (identifier, offset).
    IdentifierOffset,
    /// Each a tuple that begins with its kind.
    Tagged,
}

/// How the chained value enters the next block's tuple.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ParentHashEncoding {
    Bytes,
    /// As a non-negative `int`.
    Natural,
    /// As a signed 64-bit `int`.
    Signed,
}

pub(super) struct Text<'a>(pub(super) &'a str);

impl Value for Text<'_> {
    fn write<S: PythonValueSink>(&self, sink: &mut S) {
        sink.text(self.0);
    }
}

/// `(parent, (token, ..), extra)`.
pub(super) struct BlockHashTuple<'a> {
    pub(super) parent_rule: ParentHashEncoding,
    pub(super) parent: &'a EngineDigest,
    pub(super) tokens: &'a [TokenId],
    pub(super) key_rule: ExtraKeyEncoding,
    pub(super) extras: &'a BlockHashExtras<'a>,
}

impl Value for BlockHashTuple<'_> {
    fn write<S: PythonValueSink>(&self, sink: &mut S) {
        sink.open(3);
        write_parent(sink, self.parent_rule, self.parent);

        sink.open(self.tokens.len());
        sink.tokens(self.tokens);
        sink.close(self.tokens.len());

        let lookahead = self.extras.lookahead;
        if lookahead.is_empty() {
            write_extras(sink, self.key_rule, self.extras);
        } else {
            sink.open(1 + lookahead.len());
            write_extras(sink, self.key_rule, self.extras);
            sink.tokens(lookahead);
            sink.close(1 + lookahead.len());
        }

        sink.close(3);
    }
}

fn write_parent<S: PythonValueSink>(sink: &mut S, rule: ParentHashEncoding, parent: &EngineDigest) {
    let bytes = parent.as_bytes();
    match rule {
        ParentHashEncoding::Bytes => sink.bytes(bytes),
        // The root of vLLM 0.9 is a 256-bit number even where the chain is signed.
        ParentHashEncoding::Signed if bytes.len() == 8 => sink.int(parent.hash().0 as i64),
        ParentHashEncoding::Signed | ParentHashEncoding::Natural => sink.natural(bytes),
    }
}

fn write_extras<S: PythonValueSink>(
    sink: &mut S,
    rule: ExtraKeyEncoding,
    extras: &BlockHashExtras<'_>,
) {
    let length = usize::from(extras.lora.is_some()) + extras.keys.len();
    if length == 0 {
        sink.none();
        return;
    }

    sink.open(length);
    if let Some(lora) = extras.lora {
        write_lora(sink, lora);
    }
    for key in extras.keys {
        write_key(sink, rule, *key);
    }
    sink.close(length);
}

fn write_lora<S: PythonValueSink>(sink: &mut S, lora: LoraKey<'_>) {
    match lora {
        LoraKey::Id(id) => sink.int(id),
        LoraKey::Name(name) => sink.text(name),
        LoraKey::NameAndPath { name, path } => {
            sink.open(3);
            sink.text("lora");
            sink.text(name);
            sink.text(path);
            sink.close(3);
        }
    }
}

fn write_key<S: PythonValueSink>(sink: &mut S, rule: ExtraKeyEncoding, key: ExtraKeyRef<'_>) {
    match (rule, key) {
        (ExtraKeyEncoding::Identifier, ExtraKeyRef::Item { identifier, .. }) => {
            sink.text(identifier)
        }
        (ExtraKeyEncoding::IdentifierOffset, ExtraKeyRef::Item { identifier, offset }) => {
            sink.open(2);
            sink.text(identifier);
            sink.int(offset);
            sink.close(2);
        }
        (ExtraKeyEncoding::Tagged, ExtraKeyRef::Item { identifier, offset }) => {
            sink.open(3);
            sink.text("mm");
            sink.text(identifier);
            sink.int(offset);
            sink.close(3);
        }

        (ExtraKeyEncoding::Tagged, ExtraKeyRef::Text(text)) => {
            sink.open(2);
            sink.text("cache_salt");
            sink.text(text);
            sink.close(2);
        }
        (_, ExtraKeyRef::Text(text)) => sink.text(text),

        (ExtraKeyEncoding::Tagged, ExtraKeyRef::Bytes(bytes)) => {
            sink.open(2);
            sink.text("prompt_embeds");
            sink.bytes(bytes);
            sink.close(2);
        }
        (_, ExtraKeyRef::Bytes(bytes)) => sink.bytes(bytes),
    }
}
