//! What a publisher remembers of its engine's block sizes. `layout` learns them.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// The block sizes of full attention, in tokens. Images serialize this struct, so its fields must never
/// change.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BlockSizes {
    /// Whether the engine has anything but one group of full attention.
    pub(crate) is_hybrid: bool,
    pub(crate) by_group: BTreeMap<u16, u32>,
    /// 0 until a tail has come.
    pub(crate) tail: u32,
}

impl BlockSizes {
    /// 0 while there is no whole block of full attention.
    pub(crate) fn anchor(&self) -> u32 {
        self.by_group.values().copied().min().unwrap_or(0)
    }

    pub(crate) fn image(&self) -> Option<Self> {
        self.is_hybrid.then(|| self.clone())
    }
}
