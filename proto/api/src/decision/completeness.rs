//! Tells a router how far it can rely on an endpoint's score: whether the index may lack cached
//! blocks, or list evicted ones.

use crate::v1::{EndpointScore, LearningPhase, Trust, TrustReason};

impl EndpointScore {
    /// Whether the endpoint lacks every block that the index does not list, except for the newest.
    #[must_use]
    pub fn is_complete(&self) -> bool {
        // Estimates know no more of a hybrid model's states, or of deleted files, than the index does.
        let is_upper_bound = matches!(
            self.trust_reason(),
            TrustReason::UpperBound | TrustReason::UnreportedRemovals
        );
        self.predicts_exactly() || (is_upper_bound && !self.is_being_learnt())
    }

    /// Whether routing can do without estimates. An open socket does not prove that an engine publishes, so
    /// that also takes a first event.
    #[must_use]
    pub fn is_proven_complete(&self) -> bool {
        let awaits_first_event = self.incarnation > 0 && self.last_event_us == 0;
        self.is_complete() && !awaits_first_event
    }

    /// Whether the endpoint will report the hit that its events predict.
    #[must_use]
    pub fn predicts_exactly(&self) -> bool {
        !self.is_limited_by_engine()
            && self.trust_reason() != TrustReason::UnreportedBlocks
            && matches!(
                (self.trust(), self.learning()),
                (Trust::Exact, LearningPhase::Unspecified) | (Trust::Partial, LearningPhase::Done)
            )
    }

    /// Whether the index has yet to recover from missed events.
    #[must_use]
    pub fn is_being_learnt(&self) -> bool {
        match self.learning() {
            LearningPhase::Checking | LearningPhase::Linking => true,
            LearningPhase::Done => false,
            LearningPhase::Unspecified => {
                self.trust() == Trust::Partial && !self.is_limited_by_engine()
            }
        }
    }

    /// Whether the endpoint may lack blocks that the index lists.
    #[must_use]
    pub fn has_suspect_blocks(&self) -> bool {
        self.trust() == Trust::Suspect && !self.is_limited_by_engine()
    }

    /// Whether the trust is low only because the engine's events say too little.
    fn is_limited_by_engine(&self) -> bool {
        matches!(
            self.trust_reason(),
            TrustReason::UpperBound | TrustReason::WholeBlocks | TrustReason::UnreportedRemovals
        )
    }
}
