//! Decodes engines' ZeroMQ messages, whose payloads are MessagePack, into typed KV-cache events.
//!
//! ```text
//!  multipart message ── parse_live ────▶ LiveFrame ──┐ payload
//!                                         topic ──▶ Topic
//!  replay answer ────── parse_replay ──▶ ReplayFrame ┴─▶ decode_batch ──▶ Visit, Visit…
//! ```
//!
//! Nothing that a socket delivers can panic here, and [`DecodeLimits`] bounds memory whatever lengths
//! a message declares. Errors name the field, what was found and what to do.
//!
//! The MessagePack reader is our own because decoding limits the ingest rate. Per block event,
//! `rmp-serde` takes 206 to 457 ns and up to 1.5 allocations to fill plain structs without any
//! check. This reader takes 123 to 403 ns and 0.05 allocations, including all checks and the
//! hashing of blocks (one thread, vLLM's prefill and decode messages, as arrays and as maps).
//!
//! Rules for all forms:
//!
//! - A sequence frame has 8 bytes, big-endian, or 24 with a stream id. SGLang's `publisher_id`, a
//!   batch's fourth element, is a stream id too.
//! - An event may be packed into a byte string, as by llm-d's storage backend.
//! - Hashes are integers of either sign, or bytes, of which the last eight count, big-endian.
//! - Missing fields mean no parent, no adapter and the GPU. `block_hashes`, `token_ids` and
//!   `block_size` have no default, but the last two may be nil.
//! - Extra keys are unknown in arrays of fewer than nine elements, and in events off the GPU that
//!   lack the field. A map for the GPU without the field has none.
//! - Unknown fields are skipped, counted and named. The attention kind `unknown` (vLLM 0.22 to 0.27,
//!   groups of mixed kinds) counts as no kind.

mod batch;
mod error;
mod event;
mod extra;
mod fields;
mod forms;
mod frame;
mod reader;
mod snapshot;
mod tier;
mod topic;
mod unknown_fields;
mod value;

pub use batch::{DecodedBatchMetadata, DecodedItem, decode_batch, payload_time};
pub use error::{BatchError, EventError, EventErrorKind, FieldError};
pub use event::{BlockRemoved, BlockStored, BlockWithTokens, CacheSpecKind, ExtraKeys};
pub(crate) use frame::replay_topic;
pub use frame::{
    FrameError, LiveFrame, REPLAY_END, ReplayFrame, parse_live, parse_replay, replay_request,
};
pub use reader::ScratchBuffers;
pub(crate) use snapshot::{SNAPSHOT_REQUEST, SnapshotFrameError, SnapshotHeader, parse_snapshot};
pub use tier::InvalidTierEvent;
pub use topic::{TOPIC_PREFIX, Topic, TopicError};
pub(crate) use topic::{unclear_port, with_brackets};
pub use unknown_fields::UnknownFields;

/// Bounds on what [`decode_batch`] accepts.
///
/// The defaults allow for a prompt of a million tokens in blocks of one token. There is no
/// limit on nesting: unknown values are passed over with a counter, never by recursion.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DecodeLimits {
    /// Bytes of one payload. A larger one is refused unread.
    pub payload_bytes: usize,
    /// Events in one batch.
    pub events: usize,
    /// Block hashes in one event.
    pub hashes: usize,
    /// Token ids in one event, and lookahead token ids likewise.
    pub tokens: usize,
    /// Extra keys of one block.
    pub extra_keys: usize,
    /// Bytes of one text or byte hash. Salts and identifiers of items, which clients choose, have
    /// no limit of their own.
    pub text_bytes: usize,
    /// Bytes that all decoded events and errors of one batch may take in memory. One byte of a
    /// payload can stand for an empty list, which takes many when decoded.
    pub decoded_bytes: usize,
}

impl DecodeLimits {
    pub const DEFAULT: Self = Self {
        payload_bytes: 64 << 20,
        events: 1 << 16,
        hashes: 1 << 20,
        tokens: 1 << 22,
        extra_keys: 1 << 10,
        text_bytes: 1 << 12,
        decoded_bytes: 256 << 20,
    };
}

impl Default for DecodeLimits {
    fn default() -> Self {
        Self::DEFAULT
    }
}
