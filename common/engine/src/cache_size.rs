//! How much fits into an engine's caches.

use serde::{Deserialize, Serialize};

/// Of one data-parallel rank, by the engine's metrics. A size of 0 is unknown.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(default)]
pub struct CacheSize {
    pub gpu_tokens: u32,
    /// vLLM's pool of blocks. All groups of a hybrid model share it, and with context parallelism a block
    /// has more tokens than the metrics say.
    pub gpu_blocks: u32,
    pub cpu_tokens: u32,
}

impl CacheSize {
    #[must_use]
    pub fn is_unknown(&self) -> bool {
        *self == Self::default()
    }
}

/// The blocks that `tokens` fill at a publisher whose key spaces have these block sizes. `None` if the sizes
/// differ, because the spaces do not say which of them is a medium's.
pub fn tokens_in_blocks(tokens: u32, mut block_sizes: impl Iterator<Item = u32>) -> Option<u32> {
    let block_size = block_sizes.next()?;
    if block_sizes.any(|other| other != block_size) {
        return None;
    }
    tokens.checked_div(block_size)
}
