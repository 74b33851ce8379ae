//! Selects the block keys that go into the sample for peer clusters. `KeySample` in `index.proto`
//! states the rule for other readers.

use proto_model::BlockKey;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct SampleDensity {
    pub(super) tokens_per_key: u32,
}

/// The highest density. It misses less than 2% of the prefixes of 1,000 tokens.
impl Default for SampleDensity {
    fn default() -> Self {
        Self {
            tokens_per_key: 256,
        }
    }
}

impl SampleDensity {
    pub(super) fn filter(self, block_size: u32) -> KeyFilter {
        let one_in = (self.tokens_per_key / block_size.max(1)).max(1);
        KeyFilter {
            zero_bits: one_in.ilog2(),
        }
    }

    /// Half the keys.
    pub(super) fn thinner(self) -> Option<Self> {
        let tokens_per_key = self.tokens_per_key.checked_mul(2)?;
        Some(Self { tokens_per_key })
    }

    /// Undoes [`Self::thinner`].
    pub(super) fn denser(self) -> Option<Self> {
        let tokens_per_key = self.tokens_per_key / 2;
        (tokens_per_key >= Self::default().tokens_per_key).then_some(Self { tokens_per_key })
    }
}

/// Selects the keys of one block size. A lesser filter passes all keys that a greater one does.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct KeyFilter {
    zero_bits: u32,
}

impl KeyFilter {
    /// The name of a key in samples, if it is sampled. Among a million keys, one lookup in 4,000 finds
    /// another key's name, which lengthens a match by one step.
    pub(super) fn sampled(self, key: BlockKey) -> Option<u32> {
        (key.0.trailing_zeros() >= self.zero_bits).then_some((key.0 >> 32) as u32)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sample_has_a_key_in_256_tokens() {
        let one_in = |block_size| {
            let filter = SampleDensity::default().filter(block_size);
            (1..1024).find(|key| filter.sampled(BlockKey(*key)).is_some())
        };

        for (block_size, blocks) in [(1, 256), (16, 16), (48, 4), (64, 4), (256, 1), (528, 1)] {
            assert_eq!(one_in(block_size), Some(blocks));
        }
    }
}
