//! The words that describe a decision in metrics, in the log and in `kvatlas why`.

use router_cost::SelectionReason;

/// How a decision came about.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DecisionMode {
    /// By what engines announced.
    Tracking,
    /// By where requests went before.
    Estimated,
    /// By load, because nothing else was asked for or the path is not scored.
    Load,
    /// By load, because scorers gave no answer that can be used.
    Fallback,
}

impl DecisionMode {
    /// Every mode, in the order of [`DecisionStats::modes`](super::DecisionStats::modes).
    pub const ALL: [Self; 4] = [Self::Tracking, Self::Estimated, Self::Load, Self::Fallback];

    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Tracking => "tracking",
            Self::Estimated => "estimated",
            Self::Load => "load",
            Self::Fallback => "fallback",
        }
    }
}

/// Why the chosen endpoint comes first.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum PickReason {
    /// It has the longest prefix.
    Prefix,
    /// All have the same prefix, and it has the least load.
    Load,
    /// Another has a longer prefix, but too much load.
    Spill,
    /// There is no other.
    Only,
}

impl PickReason {
    /// In the order of the declaration, by which counters are indexed.
    pub(crate) const ALL: [Self; 4] = [Self::Prefix, Self::Load, Self::Spill, Self::Only];

    #[must_use]
    pub(crate) fn as_str(self) -> &'static str {
        match self {
            Self::Prefix => "prefix",
            Self::Load => "load",
            Self::Spill => "spill",
            Self::Only => "only",
        }
    }
}

impl From<SelectionReason> for PickReason {
    fn from(reason: SelectionReason) -> Self {
        match reason {
            SelectionReason::Prefix => Self::Prefix,
            SelectionReason::Load => Self::Load,
            SelectionReason::Spill { .. } => Self::Spill,
            SelectionReason::Only => Self::Only,
        }
    }
}
