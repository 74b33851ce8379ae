//! A scorer's copy of the index, kept current from a store's watch.
//!
//! ```text
//!  watch ──▶ follow ──apply──▶ Content { index, directory, revision } ◀── lookups
//!               └─ snapshot ──▶ a new Content, swapped in when complete
//! ```
//!
//! An answer takes one [`Content`], reads its revision, and only then looks up. The follower
//! advances the revision only after it has applied everything up to it. So an answer may be newer
//! than the revision that it reports, but never older.
//!
//! The content also has the store's open questions about blocks' ancestors, which the scorer answers.

mod content;
mod directory;
mod drains;
mod follow;
mod freshness;
mod groups;
mod hosts;
mod lag_log;
mod layouts;
mod leases;
mod memory;
mod observed;
mod overflow;
mod questions;
mod replica;
mod replicas;
mod settings;

pub use content::{Content, DeltaObserver, RevisionWentBack, Routed};
pub use directory::{Directory, KnownPublisher};
pub use layouts::LayoutGap;
pub use questions::{
    AskedSpace, LinkAttempts, QuestionUpdates, Questions, QuestionsVersion, Unlinked,
};
pub use replica::Replica;
pub use replicas::{Replicas, ReplicasError, StoreFreshness};
pub use settings::FollowSettings;
