//! Learns what an engine has cached after some of its events were missed. Adds the missing blocks,
//! and removes *stale entries*: blocks whose eviction was missed.
//!
//! An engine never announces a block again while it uses it. But every `BlockStored` event (a
//! *store*) names its parent, and the engine then held all that a cache hit at this parent needs.
//! Scorers see the prompts, and can tell which blocks those are. So the state publishes a
//! *question* about the parent, and a scorer appends the *answer*.
//!
//! ```text
//!  a prompt, hashed as the engine does     h1  h2  h3  h4  h5
//!  an event                                       (h3) h4  h5      h3 was never announced
//!  so the engine holds                     h1  h2  h3              with the keys of this prompt
//! ```
//!
//! A *revalidation* checks the entries of one cache tier. It lasts while the engine replaces that
//! tier's content once.
//!
//! | step | module | rule |
//! |---|---|---|
//! | begin | `revalidations` | A loss of trust begins a revalidation on the GPU, and so does a store below an unknown parent |
//! | ask | `questions` | A store below a parent that was not stored in this revalidation opens a question |
//! | link | `answers` | An answer confirms the parent's ancestors, and adds the missing ones |
//! | mark | `markers` | An answer does the same for the windows and states that a hit at the parent needs |
//! | end | `revalidations` | A block of the revalidation has been evicted, and enough others have been too. Trust rises to `partial` |
//!
//! Only stores on the GPU open questions, because other tiers need not evict a chain from its end.
//!
//! Such a revalidation leaves the stale entries. They go with a *sweep*, a revalidation that
//! scorers ask for when a medium [lists more than fits](proto_model::CacheFillTracker):
//!
//! | step | module | rule |
//! |---|---|---|
//! | count | `copies` | A count that may be too high becomes one. When such a block goes, the state asks again |
//! | sweep | `sweeps` | At the revalidation's end, all that is not confirmed goes |
//!
//! Nothing here applies before [`Rules::FOURTH`](proto_model::Rules::FOURTH). Under those rules, every
//! loss that may have included a removal begins a sweep of all media.

mod answers;
mod copies;
mod markers;
mod questions;
mod revalidations;
mod sweeps;

use proto_model::{Learning, LearningPhase, Medium, MediumSet, Trust};

use crate::limits::StateLimits;
use crate::publisher::{BorrowedIndexFields, PublisherState};

impl PublisherState {
    /// `None` if there is nothing to recover from, or the rules allow no recovery.
    pub(crate) fn learning_progress(&self, limits: &StateLimits) -> Option<Learning> {
        let learning = &self.learning;
        if !limits.supports_learning() || (self.trust == Trust::Exact && !learning.is_active()) {
            return None;
        }

        let has_proven_hashes = learning.has_proven_hashes;
        let phase = if self.trust < Trust::Partial {
            let checks = learning
                .revalidations
                .iter()
                .filter(|revalidation| revalidation.is_check(limits));
            let slowest = checks
                .map(|revalidation| revalidation.percent(has_proven_hashes, limits))
                .min();
            slowest.map(|percent| LearningPhase::Checking { percent })?
        } else if learning.is_active() || (limits.sweeps_on_command() && !self.can_be_learnt()) {
            LearningPhase::Linking
        } else {
            LearningPhase::Done
        };

        let swept = learning
            .revalidations
            .iter()
            .filter(|revalidation| revalidation.sweeps() && limits.sweeps_on_command());
        Some(Learning {
            phase,
            has_proven_hashes,
            sweeping: swept
                .map(|revalidation| revalidation.medium)
                .fold(MediumSet::EMPTY, MediumSet::with),
        })
    }

    /// Whether revalidations find all that is in use. A tier never announces again what it keeps.
    /// With a hybrid model's large blocks, many requests store nothing, and so show nothing.
    fn can_be_learnt(&self) -> bool {
        let only_gpu = MediumSet::EMPTY.with(Medium::Gpu);
        matches!(self.groups.list(), [group] if group.media == only_gpu)
            && !self.spaces.iter().any(|known| known.is_group)
    }

    /// The whole cache is known to be empty.
    pub(crate) fn stop_learning(&mut self, context: &mut BorrowedIndexFields<'_>) {
        self.close_all_questions(context);
        self.learning.revalidations.clear();
        self.learning.loss = None;
    }
}
