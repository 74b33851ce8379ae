//! Infers engines' hash settings from the hashes of first blocks.

use std::collections::HashMap;
use std::sync::{Arc, OnceLock};

use common_server::escape::shell_word;
use proto_model::engine::{BlockHashExtras, EngineHasher, HashAlgorithm, HashRules};
use proto_model::{EngineHash, LocalHash, Publisher, TokenId};

/// The most first blocks that are kept. A full table is cleared.
const FIRST_BLOCKS_MAX: usize = 4096;

/// The hash and the publisher of each first block without extra keys. Engines with the same
/// settings give such a block the same hash.
#[derive(Debug, Default)]
pub(super) struct FirstBlockHashes {
    seen: HashMap<(u64, LocalHash), (EngineHash, Arc<Publisher>)>,
}

/// Another publisher's hash of the same block.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum HashComparison {
    Same,
    Different {
        publisher: Arc<Publisher>,
        hash: EngineHash,
    },
}

impl FirstBlockHashes {
    pub(super) fn forget(&mut self, publisher: &Publisher) {
        self.seen.retain(|_, (_, owner)| **owner != *publisher);
    }

    /// Records a first block of a key space. Returns a comparison if the block's previous
    /// announcement came from another publisher.
    pub(super) fn note(
        &mut self,
        scope: u64,
        local: LocalHash,
        hash: EngineHash,
        publisher: &Arc<Publisher>,
    ) -> Option<HashComparison> {
        if self.seen.len() >= FIRST_BLOCKS_MAX {
            self.seen.clear();
        }

        let before = self
            .seen
            .insert((scope, local), (hash, Arc::clone(publisher)));
        let (other, owner) = before.filter(|(_, owner)| owner != publisher)?;
        if other == hash {
            return Some(HashComparison::Same);
        }
        Some(HashComparison::Different {
            publisher: owner,
            hash: other,
        })
    }
}

/// Common seeds, tried in addition to the configured ones.
const SEEDS: [Option<&str>; 3] = [None, Some("0"), Some("42")];

/// With the configured algorithm and version, all seeds below this number are tried.
const NUMBERED_SEEDS: u32 = 256;

/// Tries the known algorithms with the usual seeds.
#[derive(Debug, Default)]
pub(crate) struct HashSettingsProbe {
    hashers: OnceLock<Vec<EngineHasher>>,
    configured: Vec<HashRules>,
}

impl HashSettingsProbe {
    /// The seeds of `configured` are also tried with every algorithm.
    pub(crate) fn new(configured: Vec<HashRules>) -> Self {
        Self {
            hashers: OnceLock::new(),
            configured,
        }
    }

    /// The engine flags under which a first block without extra keys has this hash. `lookahead` is
    /// the tokens after the block that the engine hashes with it.
    pub(super) fn explain(
        &self,
        tokens: &[TokenId],
        lookahead: &[TokenId],
        hash: EngineHash,
    ) -> Option<String> {
        let hashers = self.hashers.get_or_init(|| self.build());
        let extras = BlockHashExtras {
            lookahead,
            ..BlockHashExtras::default()
        };
        let fits = |hasher: &&EngineHasher| hasher.root().push(tokens, &extras) == hash;
        let rules = hashers.iter().find(fits)?.rules();

        let seed = match &rules.seed {
            Some(seed) => format!("PYTHONHASHSEED={}", shell_word(seed)),
            None => "PYTHONHASHSEED unset".to_owned(),
        };
        Some(format!(
            "--prefix-caching-hash-algo {} with {seed}",
            rules.algorithm
        ))
    }

    fn build(&self) -> Vec<EngineHasher> {
        let mut seeds: Vec<Option<&str>> = self
            .configured
            .iter()
            .map(|rules| rules.seed.as_deref())
            .chain(SEEDS)
            .collect();
        seeds.sort_unstable();
        seeds.dedup();

        // The first rules that fit are reported, so the configured ones come first.
        let mut candidates = self.configured.clone();
        for algorithm in HashAlgorithm::ALL {
            for seed in &seeds {
                candidates.push(HashRules::new(algorithm, seed.map(str::to_owned), None));
            }
        }
        for configured in &self.configured {
            for seed in 0..NUMBERED_SEEDS {
                candidates.push(HashRules {
                    seed: Some(seed.to_string()),
                    ..configured.clone()
                });
            }
        }

        candidates
            .into_iter()
            .filter_map(|rules| EngineHasher::new(rules).ok())
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use proto_model::{Endpoint, Rank};

    use super::*;

    #[test]
    fn first_block_hashes_are_compared_only_across_publishers() {
        let publisher = |address: &str| {
            let endpoint = Endpoint::new("c", address).unwrap();
            Arc::new(Publisher {
                endpoint,
                rank: Rank(0),
            })
        };
        let (a, b) = (publisher("a"), publisher("b"));
        let mut blocks = FirstBlockHashes::default();
        let mut note = |hash, publisher| blocks.note(1, LocalHash(7), EngineHash(hash), publisher);

        assert_eq!(note(10, &a), None);
        assert_eq!(note(10, &b), Some(HashComparison::Same));
        assert_eq!(note(11, &b), None, "a restart may change the seed");

        let (publisher, hash) = (Arc::clone(&b), EngineHash(11));
        let different = HashComparison::Different { publisher, hash };
        assert_eq!(note(10, &a), Some(different));
    }
}
