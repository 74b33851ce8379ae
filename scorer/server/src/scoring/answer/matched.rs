//! From the matches of holders to the matches of endpoints.
//!
//! One endpoint may have several holders, and may match in several key spaces. Within a space,
//! confirmed and speculative blocks are combined. Among spaces, the one that saves the most tokens
//! counts. An offload tier's larger chunks continue the match of smaller blocks.

use proto_model::{KeySpace, Medium, Source};
use scorer_index::Match;
use scorer_replica::{KnownPublisher, PublisherDirectory};

use crate::scoring::lookup::HolderMatch;

const MEDIA: usize = Medium::ALL.len();

/// What an endpoint holds of a prompt, in blocks from the first one on.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct MatchedBlocks {
    /// Matched blocks, including the prompt's last one. With a hybrid model they end at the hit.
    pub(crate) matched: u32,
    /// Those blocks by their fastest medium.
    pub(crate) on: [u32; MEDIA],
    /// The longest prefix of which every block lies on the medium or a faster one.
    pub(crate) within: [u32; MEDIA],
    /// Blocks that the engine will not compute again.
    pub(crate) reusable: u32,
    /// The reusable blocks by their fastest medium.
    pub(crate) reusable_on: [u32; MEDIA],
    /// The reusable blocks that are known only from a speculative route.
    pub(crate) speculative: u32,
    /// The leading reusable blocks that have a copy in host memory; 0 unless they were asked for.
    pub(crate) servable: u32,
    /// Reusable tokens on the GPU after the last whole block.
    pub(crate) tail_tokens: u32,
    /// The attention blocks that events have announced. Only a hybrid model has more than `matched`.
    pub(crate) attention: u32,
}

impl MatchedBlocks {
    /// A match of text blocks, whose media are unknown.
    pub(crate) fn of_text(blocks: u32) -> Self {
        Self {
            matched: blocks,
            ..Self::default()
        }
    }

    fn confirmed(found: &HolderMatch<'_>) -> Self {
        let by_medium = |prefix: &Match| Medium::ALL.map(|medium| prefix.fastest_on(medium));
        Self {
            matched: found.full.blocks,
            on: by_medium(&found.full),
            within: Medium::ALL.map(|medium| found.full.prefix_within(medium)),
            reusable: found.reusable_blocks(),
            tail_tokens: found.tail_tokens,
            attention: found.attention_blocks(),
            reusable_on: found.reusable.as_ref().map(by_medium).unwrap_or_default(),
            ..Self::default()
        }
    }

    /// Blocks that only a route adds count as on the GPU, where the engine will compute them.
    fn add_speculative(&mut self, matched: u32, reusable: u32) {
        self.speculative = reusable.saturating_sub(self.reusable);
        self.extend(Medium::Gpu, matched, reusable);
    }

    /// Makes the match at least this long, with blocks on `medium`.
    pub(crate) fn extend(&mut self, medium: Medium, matched: u32, reusable: u32) {
        let medium = medium as usize;
        if let Some(more) = matched.checked_sub(self.matched) {
            for within in &mut self.within[medium..] {
                if *within == self.matched {
                    *within = matched;
                }
            }
            self.on[medium] += more;
            self.matched = matched;
        }

        if let Some(more) = reusable.checked_sub(self.reusable) {
            self.reusable_on[medium] += more;
            self.reusable = reusable;
        }
    }

    /// The match with the blocks that offloaded chunks add to it. `None` if no chunk is offloaded.
    fn continued_by(mut self, chunks: &Self, blocks_per_chunk: u32) -> Option<Self> {
        let has_chunks =
            |medium: &Medium| *medium != Medium::Gpu && chunks.on[*medium as usize] > 0;
        let slowest = Medium::ALL.into_iter().rfind(has_chunks)?;

        let reusable = chunks.reusable.saturating_mul(blocks_per_chunk);
        if reusable > self.reusable {
            self.tail_tokens = 0;
        }
        self.extend(
            slowest,
            chunks.matched.saturating_mul(blocks_per_chunk),
            reusable,
        );
        Some(self)
    }

    /// Reusable and matched tokens, by which matches are compared.
    pub(crate) fn tokens(&self, block_size: u32) -> (u64, u64) {
        let tokens =
            |blocks: u32| u64::from(blocks) * u64::from(block_size) + u64::from(self.tail_tokens);
        let attention_tokens = u64::from(self.attention) * u64::from(block_size);
        let matched_tokens = tokens(self.matched).max(attention_tokens);
        (tokens(self.reusable), matched_tokens)
    }
}

/// An endpoint's match in its best key space.
#[derive(Debug, Clone, Copy)]
pub(crate) struct EndpointMatch<'a> {
    pub(crate) known: &'a KnownPublisher,
    pub(crate) space: &'a KeySpace,
    pub(crate) held: MatchedBlocks,
}

impl<'a> EndpointMatch<'a> {
    /// Combines the matches of one endpoint in one space; the longest counts.
    fn in_space(same: &[PublisherMatch<'a>]) -> Self {
        let longest = |source: Source| {
            let matches = same.iter().filter(|one| one.source == source);
            matches
                .map(|one| one.found)
                .max_by(|a, b| a.tokens().cmp(&b.tokens()))
        };

        let mut held = longest(Source::Confirmed)
            .map(MatchedBlocks::confirmed)
            .unwrap_or_default();
        if let Some(routed) = longest(Source::Speculative) {
            held.add_speculative(routed.full.blocks, routed.reusable_blocks());
        }
        Self {
            known: same[0].known,
            space: same[0].found.space,
            held,
        }
    }

    /// Combines the matches of one endpoint in two key spaces.
    fn merged(self, other: Self) -> Self {
        let (fine, coarse) = if self.space.block_size < other.space.block_size {
            (self, other)
        } else {
            (other, self)
        };

        let size = fine.space.block_size;
        let chunk_size = coarse.space.block_size;
        if chunk_size > size
            && chunk_size.is_multiple_of(size)
            && let Some(held) = fine.held.continued_by(&coarse.held, chunk_size / size)
        {
            return Self { held, ..fine };
        }
        if self.rank() >= other.rank() {
            self
        } else {
            other
        }
    }

    /// Orders the matches of one endpoint. The scope breaks ties deterministically.
    fn rank(&self) -> ((u64, u64), u64) {
        (
            self.held.tokens(self.space.block_size),
            self.space.scope().0,
        )
    }
}

/// A match with its publisher and the source of its holder.
#[derive(Clone, Copy)]
struct PublisherMatch<'a> {
    found: &'a HolderMatch<'a>,
    known: &'a KnownPublisher,
    source: Source,
    name_order: u32,
}

/// Makes something of the best match of each endpoint, in the order of their names.
pub(crate) fn best_of_each<'a, T>(
    directory: &'a PublisherDirectory,
    found: &'a [HolderMatch<'a>],
    make: impl Fn(&EndpointMatch<'a>) -> T,
) -> Vec<T> {
    let mut matches = known_matches(directory, found);
    matches.sort_by_key(|one| one.name_order);

    let mut made = Vec::with_capacity(matches.len());
    for of_endpoint in matches.chunk_by_mut(|a, b| a.name_order == b.name_order) {
        let space = |one: &PublisherMatch<'a>| std::ptr::from_ref(one.found.space);
        of_endpoint.sort_by_key(space);

        let by_space = of_endpoint.chunk_by(|a, b| space(a) == space(b));
        if let Some(best) = &by_space
            .map(EndpointMatch::in_space)
            .reduce(EndpointMatch::merged)
        {
            made.push(make(best));
        }
    }
    made
}

fn known_matches<'a>(
    directory: &'a PublisherDirectory,
    found: &'a [HolderMatch<'a>],
) -> Vec<PublisherMatch<'a>> {
    let name_order = directory.name_order();
    let mut matches = Vec::with_capacity(found.len());
    for found in found {
        let Some((known, source)) = directory.holder(found.holder) else {
            continue;
        };

        let counts = match source {
            Source::Confirmed => !known.name.endpoint.is_storage(),
            Source::Speculative => may_store_in(known, found.space),
            Source::Estimated => false,
        };
        if counts {
            matches.push(PublisherMatch {
                found,
                known,
                source,
                name_order: name_order[known.slot],
            });
        }
    }
    matches
}

/// A route that is recorded before an engine's first event has the block size of other engines.
fn may_store_in(known: &KnownPublisher, space: &KeySpace) -> bool {
    known.spaces.is_empty()
        || known
            .spaces
            .iter()
            .any(|own| own.block_size == space.block_size)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Two blocks on the GPU, then one on the CPU; all reusable.
    fn confirmed() -> MatchedBlocks {
        MatchedBlocks {
            matched: 3,
            on: [2, 1, 0, 0],
            within: [2, 3, 3, 3],
            reusable: 3,
            reusable_on: [2, 1, 0, 0],
            ..MatchedBlocks::default()
        }
    }

    #[test]
    fn longer_speculative_match_adds_only_its_extra_blocks() {
        let mut held = confirmed();
        held.add_speculative(5, 4);
        assert_eq!((held.matched, held.reusable, held.speculative), (5, 4, 1));
        assert_eq!(held.on, [4, 1, 0, 0]);
        assert_eq!(held.reusable_on, [3, 1, 0, 0]);
        // The block on the CPU is still there: nothing on the GPU alone is longer.
        assert_eq!(held.within, [2, 5, 5, 5]);
    }

    #[test]
    fn offloaded_chunks_add_only_what_the_gpu_lacks() {
        let mut chunks = MatchedBlocks::default();
        chunks.extend(Medium::Cpu, 2, 2);

        for (on_gpu, on_cpu) in [(3, 5), (8, 0), (9, 0)] {
            let mut blocks = MatchedBlocks::default();
            blocks.extend(Medium::Gpu, on_gpu, on_gpu);
            let held = blocks.continued_by(&chunks, 4).unwrap();
            assert_eq!(held.reusable_on, [on_gpu, on_cpu, 0, 0]);
        }
    }

    #[test]
    fn shorter_speculative_match_changes_nothing() {
        let mut held = confirmed();
        held.add_speculative(2, 2);
        assert_eq!((held.matched, held.reusable, held.speculative), (3, 3, 0));
        assert_eq!((held.on, held.within), ([2, 1, 0, 0], [2, 3, 3, 3]));
    }

    #[test]
    fn purely_speculative_match_counts_as_gpu() {
        let mut held = MatchedBlocks::default();
        held.add_speculative(4, 3);
        assert_eq!((held.matched, held.reusable, held.speculative), (4, 3, 3));
        assert_eq!((held.on, held.within), ([4, 0, 0, 0], [4; 4]));
        assert_eq!(held.reusable_on, [3, 0, 0, 0]);
    }
}
