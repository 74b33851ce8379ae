//! Selects the block keys that go into the sample for peer clusters. `KeySample` in `index.proto`
//! states the rule for other readers.

use proto_model::BlockKey;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct SampleDensity {
    /// 0 for [`Self::SPARSE`].
    pub(super) tokens_per_key: u32,
}

impl SampleDensity {
    /// One key in 64, whatever the block size. Version 0.3.0 knows no other density.
    pub const SPARSE: Self = Self { tokens_per_key: 0 };

    /// Misses less than 2% of the prefixes of 1,000 tokens.
    pub const DENSE: Self = Self {
        tokens_per_key: 256,
    };

    pub(super) fn filter(self, block_size: u32) -> KeyFilter {
        let one_in = if self == Self::SPARSE {
            64
        } else {
            (self.tokens_per_key / block_size.max(1)).max(1)
        };
        KeyFilter {
            zero_bits: one_in.ilog2(),
        }
    }

    /// Half the keys. `None` for a density that is fixed.
    pub(super) fn thinner(self) -> Option<Self> {
        let tokens_per_key = self.tokens_per_key.checked_mul(2)?;
        (self != Self::SPARSE).then_some(Self { tokens_per_key })
    }

    /// Undoes [`Self::thinner`].
    pub(super) fn denser(self) -> Option<Self> {
        let tokens_per_key = self.tokens_per_key / 2;
        (tokens_per_key >= Self::DENSE.tokens_per_key).then_some(Self { tokens_per_key })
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
    fn dense_sample_has_a_key_in_256_tokens_and_sparse_sample_one_in_64_blocks() {
        let one_in = |density: SampleDensity, block_size| {
            let filter = density.filter(block_size);
            (1..1024).find(|key| filter.sampled(BlockKey(*key)).is_some())
        };

        for (block_size, dense) in [(1, 256), (16, 16), (48, 4), (64, 4), (256, 1), (528, 1)] {
            assert_eq!(one_in(SampleDensity::DENSE, block_size), Some(dense));
            assert_eq!(one_in(SampleDensity::SPARSE, block_size), Some(64));
        }
    }
}
