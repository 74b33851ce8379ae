//! A fleet's prompts: customers with a long context each, users with a tail.

use std::ops::Range;
use std::sync::Arc;

use rand::RngExt;
use rand::rngs::SmallRng;
use simulator::engine::{
    CacheEvent, ChainedBlockHash, Extras, Hasher, StoredBlockRun, VllmVersion,
};
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// Tokens per block of the simulated engines.
pub const BLOCK_SIZE: usize = 16;

/// The seed of the block hashes of Dynamo's router and the Mooncake proposal. The hashes are
/// implemented here from their description, so that a mistake in the index's functions shows.
const SEED: u64 = 1337;

/// The identity of a prompt, from which its tokens and hashes are computed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Prompt {
    customer: u32,
    user: u32,
    context_blocks: u32,
    tail_blocks: u32,
}

/// The population that prompts are drawn from.
#[derive(Debug, Clone, Copy)]
pub struct Population {
    /// Low numbers are drawn more often.
    pub customers: u32,
    /// Users of each customer.
    pub users: u32,
    /// Blocks of a customer's context.
    pub context_blocks: u32,
    /// Blocks of a user's tail, at most.
    pub tail_blocks: u32,
}

impl Population {
    /// Draws a prompt; popularity falls off like 1/rank.
    pub fn draw(&self, random: &mut SmallRng) -> Prompt {
        let spread = f64::from(self.customers).powf(random.random::<f64>());
        let customer = (spread as u32).min(self.customers) - 1;
        Prompt {
            customer,
            user: random.random_range(0..self.users),
            context_blocks: self.context_blocks,
            tail_blocks: random.random_range(1..=self.tail_blocks),
        }
    }

    /// The longest prompt of every customer and user. Any other prompt is a prefix of one of these.
    pub fn chains(self) -> impl Iterator<Item = Prompt> {
        (0..self.customers).flat_map(move |customer| {
            (0..self.users).map(move |user| Prompt {
                customer,
                user,
                context_blocks: self.context_blocks,
                tail_blocks: self.tail_blocks,
            })
        })
    }
}

impl Prompt {
    /// A prompt that no population draws: equal numbers give equal prompts.
    pub fn unique(number: u32, blocks: u32) -> Self {
        Self {
            customer: u32::MAX,
            user: number,
            context_blocks: 0,
            tail_blocks: blocks,
        }
    }

    pub fn blocks(&self) -> usize {
        (self.context_blocks + self.tail_blocks) as usize
    }

    pub fn tokens(&self) -> Vec<u32> {
        (0..self.blocks())
            .flat_map(|block| self.block(block))
            .collect()
    }

    fn block(&self, block: usize) -> [u32; BLOCK_SIZE] {
        let own = block >= self.context_blocks as usize;
        let user = if own { self.user.wrapping_add(1) } else { 0 };
        let seed = u64::from(self.customer) << 32 | u64::from(user);
        let first = xxh3_64_with_seed(&(block as u64).to_le_bytes(), seed);
        std::array::from_fn(|index| (first.rotate_left(index as u32 * 4) % 150_000) as u32)
    }

    /// The engine hash of every block, each chained to the one before.
    pub fn hashes(&self) -> Vec<u64> {
        let mut parent = 0;
        let hash = |block| {
            let tokens = self.block(block).map(u32::to_be_bytes);
            parent = xxh3_64_with_seed(tokens.as_flattened(), parent);
            parent
        };
        (0..self.blocks()).map(hash).collect()
    }

    /// The engine hashes of vLLM with its defaults, which cost much more than [`Self::hashes`].
    pub fn vllm_hashes(&self) -> Vec<u64> {
        let hasher = Hasher::of(VllmVersion::V0_32);
        let mut parent: Option<ChainedBlockHash> = None;
        let hash = |block| {
            let link = hasher.link(parent.as_ref(), &self.block(block), &Extras::default());
            parent.insert(link).published()
        };
        (0..self.blocks()).map(hash).collect()
    }

    /// The hash of every block's own tokens.
    pub fn local_hashes(&self) -> Vec<u64> {
        local_hashes(&self.tokens())
    }

    /// The chain over the local hashes. The first block keeps its local hash.
    pub fn rolling_hashes(&self) -> Vec<u64> {
        let mut hashes = self.local_hashes();
        for block in 1..hashes.len() {
            let pair = [hashes[block - 1], hashes[block]].map(u64::to_le_bytes);
            hashes[block] = xxh3_64_with_seed(pair.as_flattened(), SEED);
        }
        hashes
    }

    /// The event that stores these blocks. `hashes` are those of the whole prompt.
    pub fn stored(&self, hashes: &[u64], blocks: Range<usize>) -> CacheEvent {
        let links = hashes[blocks.clone()].iter();
        let before = blocks.start.checked_sub(1);
        CacheEvent::Stored(StoredBlockRun {
            links: links.map(|hash| ChainedBlockHash::from(*hash)).collect(),
            parent: before.map(|before| hashes[before].into()),
            tokens: blocks.flat_map(|block| self.block(block)).collect(),
            extras: Arc::default(),
        })
    }
}

/// The hash of every whole block's own tokens.
pub fn local_hashes(tokens: &[u32]) -> Vec<u64> {
    let (blocks, _) = tokens.as_chunks::<BLOCK_SIZE>();
    let hash = |block: &[u32; BLOCK_SIZE]| {
        xxh3_64_with_seed(block.map(u32::to_le_bytes).as_flattened(), SEED)
    };
    blocks.iter().map(hash).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn equal_prefixes_have_equal_hashes_and_others_do_not() {
        let short = Prompt::unique(7, 3).rolling_hashes();
        let long = Prompt::unique(7, 5).rolling_hashes();
        let other = Prompt::unique(8, 5).rolling_hashes();
        assert_eq!(short, long[..3]);
        assert!(long.iter().zip(&other).all(|(ours, theirs)| ours != theirs));
    }
}
