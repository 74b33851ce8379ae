//! The vocabulary that every KVAtlas process shares, and the block keys.
//!
//! Sync, no I/O, no protobuf, no clock. Every other crate may import this one; it imports none of
//! them. An *endpoint* is one routable engine. A *publisher* is one of its event streams, and an
//! *incarnation* one lifetime of that stream. A *membership* is one block that one publisher holds
//! on one medium.

mod compat;
mod endpoint;
pub mod engine;
mod ids;
mod keys;
pub mod linking;
mod medium;
pub mod processor;
mod state;

pub use endpoint::{Endpoint, EndpointError, Publisher, Rank, Trust};
pub use ids::{
    BlockKey, EngineHash, FIRST_MEDIA_TOKEN, Holder, Incarnation, Revision, StreamId, Timestamp,
    TokenId,
};
pub use keys::content::{ContentChain, LocalHash, SEED as CONTENT_SEED, opaque_local_hash};
pub use keys::extras::{
    CacheSalt, ExtraKey, ExtraRef, ItemForm, Lora, MediaItem, PromptContext, PromptExtras,
    block_extras, event_extras,
};
pub use keys::group::{CacheGroup, GroupNeeds, marker_hash};
pub use keys::inner::{AT_BLOCK_END, InnerPrompt, inner_marker_key};
pub use keys::layout::{CacheLayout, LayoutGroup};
pub use keys::prompt::{Coverage, UnknowableReason, content_keys, engine_keys, sglang_keys};
pub use keys::space::{Extras, KEY_VERSION, KeySpace, Profile, Scope};
pub use keys::text::TextSpace;
pub use medium::{Medium, MediumSet, UnknownMedium, tier_hash};
pub use state::cache_fill::{CacheFill, Excess, FillSample};
pub use state::change::{
    Batch, Change, Command, Cursor, EventsCommand, Message, Outcome, Refusal, SequenceGap,
    StoredBlock,
};
pub use state::configuration::{Configuration, Fingerprint, HistoryId, Rules};
pub use state::delta::{Delta, PublisherStatus, SpaceAnnounced};
pub use state::drain::{DrainChange, DrainId, DrainRecord, DrainedEndpoint};
pub use state::group_store::{GroupStore, Placement};
pub use state::healing::{Ancestry, Learning, LearningPhase, Question, Sweep};
pub use state::lease::{
    Hearing, IngestorId, Lease, LeaseRenewal, LeaseTable, LeaseTerm, LeasedPublisher,
};
pub use state::route::{RouteKind, RouteRecorded, Source};
