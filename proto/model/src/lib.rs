//! The core types that every KVAtlas process shares, and the hashing that turns a prompt's tokens
//! into the keys of KV-cache blocks.
//!
//! The crate has no async code, I/O, protobuf or clock. Every other crate may import it, and it
//! imports none of them.
//!
//! An *endpoint* is one engine that requests can be routed to. A *publisher* is one of its KV event
//! streams, one for each data-parallel rank. An *incarnation* is a publisher's run until a restart
//! or reset. A *medium* is a cache tier, such as GPU or CPU memory. A *membership* is an index
//! entry: one block that one publisher holds on one medium.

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
pub use keys::content::{ContentChainHasher, LocalHash, SEED as CONTENT_SEED, opaque_local_hash};
pub use keys::extras::{
    CacheSalt, ExtraKey, ExtraKeyRef, Lora, MediaItem, MultimodalKeyForm, PromptExtras,
    PromptExtrasRef, block_extras, event_extras,
};
pub use keys::group::{ATTENTION_ONLY_WEIGHT, CacheGroup, GroupNeeds, marker_hash};
pub use keys::inner::{AT_BLOCK_END, PromptWithBlockKeys, inner_marker_key};
pub use keys::layout::{CacheLayout, LayoutGroup};
pub use keys::prompt::{Coverage, UnknowableReason, content_keys, engine_keys, sglang_keys};
pub use keys::space::{Extras, KEY_VERSION, KeySpace, Profile, Scope};
pub use keys::text::TextKeySpace;
pub use medium::{Medium, MediumSet, UnknownMedium, tier_hash};
pub use state::cache_fill::{CacheFillTracker, FillSample, OverfullMedium};
pub use state::change::{
    Batch, Change, Command, Cursor, EventsCommand, Message, Outcome, Refusal, SequenceGap,
    StoredBlock,
};
pub use state::configuration::{Configuration, Fingerprint, HistoryId, Rules};
pub use state::delta::{Delta, PublisherStatus, SpaceAnnounced};
pub use state::drain::{DrainChange, DrainId, DrainRecord, DrainedEndpoint};
pub use state::group_store::{GroupBlocksStored, Placement};
pub use state::learning::{Ancestry, Learning, LearningPhase, Question, Sweep};
pub use state::lease::{
    IngestorId, Lease, LeaseRenewal, LeaseTable, LeaseTerm, LeasedPublisher, PublisherLeaseStatus,
};
pub use state::route::{RouteKind, RouteRecorded, Source};
