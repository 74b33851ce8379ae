//! The kinds of engines that are simulated.

use proto_model::{CacheGroup, GroupNeeds};

/// All but `Sglang` are vLLM.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum EngineDesign {
    Vllm,
    Sglang,
    /// No scorer can compute its hashes.
    RandomSeed,
    /// Keeps a sliding window's blocks only at a prompt's end and where prompts part, as vLLM does
    /// by default.
    SparseWindow,
    /// Keeps all blocks of a sliding window.
    DenseWindow,
    /// Keeps states where `SparseWindow` keeps windows.
    Mamba,
    /// Offloads what it computes, and loads what the tier has.
    CpuTier,
    /// Some requests announce their hits again.
    ReportsReuse,
}

impl EngineDesign {
    pub(super) const ALL: [Self; 8] = [
        Self::Vllm,
        Self::Sglang,
        Self::RandomSeed,
        Self::SparseWindow,
        Self::DenseWindow,
        Self::Mamba,
        Self::CpuTier,
        Self::ReportsReuse,
    ];

    pub(super) fn is_linkable(self) -> bool {
        self != Self::RandomSeed
    }

    /// Whether its phase can become `done`.
    pub(super) fn can_be_learnt(self) -> bool {
        self.is_linkable() && self.group().is_none() && self != Self::CpuTier
    }

    /// The KV-cache group beside that of full attention.
    pub(super) fn group(self) -> Option<CacheGroup> {
        let needs = match self {
            Self::SparseWindow | Self::DenseWindow => GroupNeeds::Window(8),
            Self::Mamba => GroupNeeds::State,
            _ => return None,
        };
        Some(CacheGroup { number: 1, needs })
    }
}
