//! What a publisher remembers of its recovery from missed events. `healing` has the rules.

mod questions;
mod round;

use proto_model::{Medium, Trust};
use serde::{Deserialize, Serialize};

pub(crate) use self::questions::{OpenQuestion, Questions, Subject};
pub(crate) use self::round::{Round, RoundKind};
use crate::parked::Parked;

/// One publisher's recovery, without the doubts of single blocks, which its table has. Images
/// serialize this struct and its parts, so their fields must never change.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Healing {
    /// At most one for each medium.
    pub(crate) rounds: Vec<Round>,
    pub(crate) questions: Questions,
    pub(crate) has_proven_hashes: bool,
    /// The largest block on the GPU, in tokens. A smaller one is the tail of a prompt, whose parent
    /// the engine does not announce.
    pub(crate) block_size: u32,
    /// The lowest trust that the message being applied has left. The round begins after the message.
    #[serde(skip)]
    pub(crate) loss: Option<Trust>,
}

/// Why the state believes in a copy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum CopyOrigin {
    Event,
    /// It was parked before a gap, so it may be gone.
    EventBeforeGap,
    Answer,
}

impl Healing {
    pub(crate) fn note_loss(&mut self, trust: Trust) {
        self.loss = Some(self.loss.map_or(trust, |earlier| earlier.min(trust)));
    }

    pub(crate) fn is_active(&self) -> bool {
        !self.rounds.is_empty()
            || self
                .questions
                .iter()
                .any(|(_, open)| open.subject != Subject::Position)
    }

    pub(crate) fn follows_evictions(&self) -> bool {
        !self.rounds.is_empty() || !self.questions.is_empty()
    }

    /// What an image stores, if anything. A restored state numbers its parked copies from zero.
    pub(crate) fn image(&self, parked: &Parked) -> Option<Self> {
        let mut image = self.clone();
        for round in &mut image.rounds {
            round.first_parked = parked.count_before(round.first_parked);
        }
        (image != Self::default()).then_some(image)
    }

    pub(crate) fn round(&self, medium: Medium) -> Option<&Round> {
        self.rounds.iter().find(|round| round.medium == medium)
    }

    pub(crate) fn round_mut(&mut self, medium: Medium) -> Option<&mut Round> {
        self.rounds.iter_mut().find(|round| round.medium == medium)
    }

    pub(crate) fn sweeps(&self, medium: Medium) -> bool {
        self.round(medium).is_some_and(Round::sweeps)
    }

    pub(crate) fn origin_of_parked(&self, id: u64, medium: Medium) -> CopyOrigin {
        match self.round(medium) {
            Some(round) if round.sweeps() && id < round.first_parked => CopyOrigin::EventBeforeGap,
            _ => CopyOrigin::Event,
        }
    }
}
