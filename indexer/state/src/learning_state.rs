//! What a publisher remembers of its recovery from missed events. `learning` has the rules.

mod questions;
mod revalidation;

use proto_model::{Medium, Trust};
use serde::{Deserialize, Serialize};

pub(crate) use self::questions::{OpenQuestion, PublisherQuestions, QuestionKind};
pub(crate) use self::revalidation::{Revalidation, RevalidationKind};
use crate::parked::ParkedBlockCopies;

/// One publisher's recovery from missed events. Its table has the flags of single blocks. Images
/// serialize this struct and its parts, so the order and types of their fields must never change.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LearningState {
    /// At most one for each medium.
    pub(crate) revalidations: Vec<Revalidation>,
    pub(crate) questions: PublisherQuestions,
    pub(crate) has_proven_hashes: bool,
    /// The largest block on the GPU, in tokens. A smaller one is the tail of a prompt, whose parent
    /// the engine does not announce.
    pub(crate) block_size: u32,
    /// The lowest trust that the message being applied has left. The revalidation begins after the
    /// message.
    #[serde(skip)]
    pub(crate) loss: Option<Trust>,
}

/// Why the state believes in a copy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum BlockEvidence {
    Event,
    /// It was parked before a gap, so it may be gone.
    EventBeforeGap,
    Answer,
}

impl LearningState {
    pub(crate) fn note_loss(&mut self, trust: Trust) {
        self.loss = Some(self.loss.map_or(trust, |earlier| earlier.min(trust)));
    }

    pub(crate) fn is_active(&self) -> bool {
        !self.revalidations.is_empty()
            || self
                .questions
                .iter()
                .any(|(_, open)| open.subject != QuestionKind::Position)
    }

    pub(crate) fn follows_evictions(&self) -> bool {
        !self.revalidations.is_empty() || !self.questions.is_empty()
    }

    /// What an image stores, if anything. A restored state numbers its parked copies from zero.
    pub(crate) fn image(&self, parked: &ParkedBlockCopies) -> Option<Self> {
        let mut image = self.clone();
        for revalidation in &mut image.revalidations {
            revalidation.first_parked = parked.count_before(revalidation.first_parked);
        }
        (image != Self::default()).then_some(image)
    }

    pub(crate) fn revalidation(&self, medium: Medium) -> Option<&Revalidation> {
        self.revalidations
            .iter()
            .find(|revalidation| revalidation.medium == medium)
    }

    pub(crate) fn revalidation_mut(&mut self, medium: Medium) -> Option<&mut Revalidation> {
        self.revalidations
            .iter_mut()
            .find(|revalidation| revalidation.medium == medium)
    }

    pub(crate) fn sweeps(&self, medium: Medium) -> bool {
        self.revalidation(medium).is_some_and(Revalidation::sweeps)
    }

    pub(crate) fn origin_of_parked(&self, id: u64, medium: Medium) -> BlockEvidence {
        match self.revalidation(medium) {
            Some(revalidation) if revalidation.sweeps() && id < revalidation.first_parked => {
                BlockEvidence::EventBeforeGap
            }
            _ => BlockEvidence::Event,
        }
    }
}
