//! How far a decision can rest on the index of one endpoint.

use crate::v1::{EndpointScore, LearningPhase, Trust};

impl EndpointScore {
    /// Whether the endpoint lacks every block that the index does not list, except for the newest.
    #[must_use]
    pub fn is_complete(&self) -> bool {
        matches!(
            (self.trust(), self.learning()),
            (Trust::Exact, LearningPhase::Unspecified) | (Trust::Partial, LearningPhase::Done)
        )
    }

    /// Whether the endpoint publishes events, and the index may lack some of its blocks all the same.
    #[must_use]
    pub fn has_incomplete_events(&self) -> bool {
        let has_events = !matches!(self.trust(), Trust::Unspecified | Trust::Estimated);
        has_events && !self.is_complete()
    }

    /// Whether the index has yet to recover from missed events. Older scorers and stores name no phase.
    #[must_use]
    pub fn is_being_learnt(&self) -> bool {
        match self.learning() {
            LearningPhase::Checking | LearningPhase::Linking => true,
            LearningPhase::Done => false,
            LearningPhase::Unspecified => self.trust() == Trust::Partial,
        }
    }
}
