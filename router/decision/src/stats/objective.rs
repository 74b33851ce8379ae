//! What has become of the requests with a TTFT objective.

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ObjectiveOutcome {
    Met,
    /// The first token came late, or an engine has failed.
    Missed,
    Refused,
    /// Nothing has shown when the first token came, as in a long response that is not streamed.
    Unknown,
}

impl ObjectiveOutcome {
    /// Every outcome, in the order of [`DecisionStats::objectives`](super::DecisionStats::objectives).
    pub const ALL: [Self; 4] = [Self::Met, Self::Missed, Self::Refused, Self::Unknown];

    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Met => "met",
            Self::Missed => "missed",
            Self::Refused => "refused",
            Self::Unknown => "unknown",
        }
    }

    pub(crate) fn is_met(self) -> Option<bool> {
        (self != Self::Unknown).then_some(self == Self::Met)
    }
}
