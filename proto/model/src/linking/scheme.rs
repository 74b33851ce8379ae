//! The ways in which engines are known to hash blocks.

use crate::engine::{EngineHasher, EngineVersion, HashAlgorithm, HashRules};
use crate::{Extras, KeySpace};

/// The values of `PYTHONHASHSEED` that deployment guides use.
const COMMON_SEEDS: [Option<&str>; 3] = [None, Some("0"), Some("42")];

/// One version of vLLM for each row of the table in `engine.rs`, whose events have extra keys.
const VERSIONS: [EngineVersion; 3] = [
    EngineVersion::NEWEST,
    EngineVersion::new(0, 30, 0),
    EngineVersion::new(0, 18, 0),
];

/// The versions with other rules, whose events have no extra keys.
const OLD_VERSIONS: [EngineVersion; 3] = [
    EngineVersion::new(0, 11, 0),
    EngineVersion::new(0, 10, 1),
    EngineVersion::OLDEST,
];

/// An engine's hash settings, as far as one equal hash proves them. The version is not among them,
/// because most versions hash a prompt without extra keys alike.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum HashScheme {
    Vllm {
        algorithm: HashAlgorithm,
        /// The engine's `PYTHONHASHSEED`.
        seed: Option<String>,
        /// vLLM chains its hashes at the greatest common divisor of its KV-cache groups' block sizes.
        /// A block then has the last of this many hashes.
        hashes_per_block: u32,
    },
    Sglang,
}

impl HashScheme {
    /// vLLM 0.29 and later without any setting.
    pub const VLLM_DEFAULT: Self = Self::Vllm {
        algorithm: HashAlgorithm::Sha256,
        seed: None,
        hashes_per_block: 1,
    };

    #[must_use]
    pub fn hashes_per_block(&self) -> u32 {
        match self {
            Self::Vllm {
                hashes_per_block, ..
            } => *hashes_per_block,
            Self::Sglang => 1,
        }
    }

    /// The same settings for blocks of `block_size` tokens, with a hash for every `unit` tokens.
    #[must_use]
    pub fn with_unit(&self, unit: u32, block_size: u32) -> Self {
        let mut scheme = self.clone();
        if let Self::Vllm {
            hashes_per_block, ..
        } = &mut scheme
        {
            *hashes_per_block = (block_size / unit.max(1)).max(1);
        }
        scheme
    }

    /// The configured scheme, and both engines' defaults.
    #[must_use]
    pub fn likely(configured: Option<&EngineHasher>) -> Vec<Self> {
        let configured = configured.map(|hasher| Self::Vllm {
            algorithm: hasher.rules().algorithm,
            seed: hasher.rules().seed.clone(),
            hashes_per_block: 1,
        });

        let mut schemes = Vec::from_iter(configured);
        schemes.extend([Self::VLLM_DEFAULT, Self::Sglang]);
        schemes.dedup();
        schemes
    }

    /// The [likely](Self::likely) schemes, and then all others, the cheapest first.
    #[must_use]
    pub fn all(block_size: u32, configured: Option<&EngineHasher>) -> Vec<Self> {
        let mut seeds = COMMON_SEEDS.to_vec();
        let own_seed = configured.and_then(|hasher| hasher.rules().seed.as_deref());
        if !seeds.contains(&own_seed) {
            seeds.insert(0, own_seed);
        }

        // No KV-cache group has blocks of a single token beside larger ones.
        let divisors =
            (1..=block_size.div_ceil(2)).filter(|count| block_size.is_multiple_of(*count));

        let likely = Self::likely(configured);
        let mut schemes = likely.clone();
        for hashes_per_block in divisors {
            for algorithm in HashAlgorithm::ALL {
                let with_seeds = seeds.iter().map(|seed| Self::Vllm {
                    algorithm,
                    seed: seed.map(str::to_owned),
                    hashes_per_block,
                });
                schemes.extend(with_seeds.filter(|scheme| !likely.contains(scheme)));
            }
        }
        schemes
    }
}

/// The hashers of the versions that can have these settings and this key space, newest first.
pub(super) fn vllm_hashers(
    algorithm: HashAlgorithm,
    seed: Option<&str>,
    space: &KeySpace,
) -> Vec<EngineHasher> {
    let mut versions = VERSIONS.to_vec();
    if space.extras == Extras::Hidden {
        versions.extend(OLD_VERSIONS);
    }

    let hasher = |version| {
        let rules = HashRules {
            algorithm,
            seed: seed.map(str::to_owned),
            version,
            lookahead_tokens: space.lookahead().into(),
        };
        EngineHasher::new(rules).ok()
    };
    versions.into_iter().filter_map(hasher).collect()
}
