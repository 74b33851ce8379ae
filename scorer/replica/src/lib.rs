//! A scorer's copy of the index, kept current from a store's watch.
//!
//! ```text
//!  watch ──▶ follow ──apply──▶ ReplicaContent { index, directory, revision } ◀── lookups
//!               └─ snapshot ──▶ a new ReplicaContent, swapped in when complete
//! ```
//!
//! An answer takes one [`ReplicaContent`], reads its revision, and only then looks up. The follower
//! advances the revision only after it has applied everything up to it. So an answer may be newer
//! than the revision that it reports, but never older.
//!
//! The content also has the store's learning questions: requests for the ancestors of blocks whose
//! parents' events were missed. The scorer answers them from prompts.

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
mod since_loss;

pub use content::{DeltaObserver, ReplicaContent, RevisionWentBack, RoutingInferredEntryCounts};
pub use directory::{KnownPublisher, PublisherDirectory};
pub use layouts::InexactLayoutReason;
pub use questions::{
    LearningQuestions, LinkAttempts, NewestLearningQuestions, PublisherWithParkedBlocks,
    QuestionsVersion, SpaceQuestionSummary,
};
pub use replica::Replica;
pub use replicas::{CombinedReplicaFreshness, ReplicaListError, Replicas};
pub use settings::FollowSettings;
pub use since_loss::BlocksSinceLoss;
