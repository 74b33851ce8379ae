//! The vocabulary that every KVAtlas process shares, and the block keys.
//!
//! Sync, no I/O, no protobuf, no clock. Every other crate may import this one; it imports none of
//! them. An *endpoint* is one routable engine. A *publisher* is one of its event streams, and an
//! *incarnation* one lifetime of that stream. A *membership* is one block that one publisher holds
//! on one medium.

mod change;
mod compat;
mod configuration;
mod content;
mod delta;
mod endpoint;
pub mod engine;
mod extras;
mod group;
mod ids;
mod keys;
mod medium;
pub mod processor;
mod route;
mod space;
mod text;

pub use change::{
    Batch, Change, Command, Cursor, EventsCommand, Message, Outcome, Refusal, SequenceGap,
    StoredBlock,
};
pub use configuration::{Configuration, Fingerprint, HistoryId, Rules};
pub use content::{ContentChain, LocalHash, SEED as CONTENT_SEED, opaque_local_hash};
pub use delta::{Delta, PublisherStatus, SpaceAnnounced};
pub use endpoint::{Endpoint, EndpointError, Publisher, Rank, Trust};
pub use extras::{
    CacheSalt, ExtraKey, ExtraRef, ItemForm, Lora, MediaItem, PromptContext, PromptExtras,
    block_extras, event_extras,
};
pub use group::{CacheGroup, GroupNeeds, marker_hash};
pub use ids::{BlockKey, EngineHash, Holder, Incarnation, Revision, StreamId, Timestamp, TokenId};
pub use keys::{Coverage, UnknowableReason, content_keys, engine_keys};
pub use medium::{Medium, MediumSet, UnknownMedium};
pub use route::{RouteKind, RouteRecorded, Source};
pub use space::{Extras, KEY_VERSION, KeySpace, Profile, Scope};
pub use text::TextSpace;
