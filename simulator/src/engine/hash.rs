//! Block hashes as vLLM computes them: a chain over token ids and extra keys.
//!
//! Written from vLLM's rules and checked against its recordings. Nothing of the
//! index is used, so that a mistake in the index's own functions shows.

use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

use super::config::{EngineConfig, VllmVersion};
use super::pickle;

/// What is hashed beside the tokens.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub struct Extras {
    pub lora: Option<Lora>,
    /// The request's `cache_salt`; part of the first block only.
    pub salt: Option<String>,
}

/// An adapter as it was configured.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Lora {
    /// Its number, from 1.
    pub id: u32,
    /// The model name that requests use.
    pub name: String,
    /// Its folder: hashed, but never published.
    pub path: String,
}

/// A block hash. A 64-bit hash occupies the last eight bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct ChainedBlockHash([u8; 32]);

impl ChainedBlockHash {
    /// The hash as events carry it.
    pub fn published(&self) -> u64 {
        let [.., a, b, c, d, e, f, g, h] = self.0;
        u64::from_be_bytes([a, b, c, d, e, f, g, h])
    }
}

impl From<u64> for ChainedBlockHash {
    fn from(hash: u64) -> Self {
        let mut link = [0; 32];
        link[24..].copy_from_slice(&hash.to_be_bytes());
        Self(link)
    }
}

#[derive(Debug, Clone)]
pub struct Hasher {
    generation: VllmVersion,
    is_pickled: bool,
    root: ChainedBlockHash,
}

impl Hasher {
    pub fn new(config: &EngineConfig) -> Self {
        let generation = config.generation;
        let is_pickled = generation == VllmVersion::V0_32 && !config.hashes_cbor;
        let seed = config.hash_seed.as_deref().unwrap_or(match generation {
            VllmVersion::V0_10 => "42",
            VllmVersion::V0_32 => "vllm-none-hash",
        });

        let mut encoded = Vec::new();
        if is_pickled {
            encoded = pickle::seed(seed);
        } else {
            text(&mut encoded, seed);
        }
        let root = digest(generation, &encoded);
        Self {
            generation,
            is_pickled,
            root,
        }
    }

    /// The hasher of this vLLM with the defaults of [`EngineConfig`].
    pub fn of(generation: VllmVersion) -> Self {
        Self::new(&EngineConfig {
            generation,
            ..EngineConfig::default()
        })
    }

    /// The link of a full block. `parent` is the link of the block before it, none
    /// for a prompt's first block, which is also the one that a salt belongs to.
    pub fn link(
        &self,
        parent: Option<&ChainedBlockHash>,
        tokens: &[u32],
        extras: &Extras,
    ) -> ChainedBlockHash {
        if self.is_pickled {
            let salt = extras.salt.as_deref().filter(|_| parent.is_none());
            let parent = parent.unwrap_or(&self.root);
            let pickled = pickle::block(&parent.0, tokens, extras.lora.as_ref(), salt);
            return digest(self.generation, &pickled);
        }

        let mut cbor = Vec::with_capacity(64 + tokens.len() * 5);
        head(&mut cbor, ARRAY, 3);
        self.parent(&mut cbor, parent.unwrap_or(&self.root));
        head(&mut cbor, ARRAY, tokens.len() as u64);
        for token in tokens {
            head(&mut cbor, UNSIGNED, u64::from(*token));
        }
        self.extras(&mut cbor, extras, parent.is_none());
        digest(self.generation, &cbor)
    }

    fn parent(&self, out: &mut Vec<u8>, parent: &ChainedBlockHash) {
        match self.generation {
            VllmVersion::V0_10 => head(out, UNSIGNED, parent.published()),
            VllmVersion::V0_32 => {
                head(out, BYTES, 32);
                out.extend_from_slice(&parent.0);
            }
        }
    }

    fn extras(&self, out: &mut Vec<u8>, extras: &Extras, first: bool) {
        let salt = extras.salt.as_ref().filter(|_| first);
        let count = usize::from(extras.lora.is_some()) + usize::from(salt.is_some());
        if count == 0 {
            out.push(NULL);
            return;
        }
        head(out, ARRAY, count as u64);
        let tagged = self.generation == VllmVersion::V0_32;
        if let Some(lora) = &extras.lora {
            if tagged {
                head(out, ARRAY, 3);
                text(out, "lora");
                text(out, &lora.name);
                text(out, &lora.path);
            } else {
                head(out, UNSIGNED, u64::from(lora.id));
            }
        }
        if let Some(salt) = salt {
            if tagged {
                head(out, ARRAY, 2);
                text(out, "cache_salt");
            }
            text(out, salt);
        }
    }
}

const UNSIGNED: u8 = 0;
const BYTES: u8 = 2;
const TEXT: u8 = 3;
const ARRAY: u8 = 4;
const NULL: u8 = 0xf6;

fn digest(generation: VllmVersion, encoded: &[u8]) -> ChainedBlockHash {
    let mut digest: [u8; 32] = Sha256::digest(encoded).into();
    if generation == VllmVersion::V0_10 {
        digest[..24].fill(0);
    }
    ChainedBlockHash(digest)
}

fn text(out: &mut Vec<u8>, text: &str) {
    head(out, TEXT, text.len() as u64);
    out.extend_from_slice(text.as_bytes());
}

/// The shortest head, as canonical CBOR wants it.
fn head(out: &mut Vec<u8>, major: u8, number: u64) {
    let major = major << 5;
    let bytes = number.to_be_bytes();
    match number {
        0..=23 => out.push(major | bytes[7]),
        24..=0xff => out.extend_from_slice(&[major | 24, bytes[7]]),
        0x100..=0xffff => {
            out.push(major | 25);
            out.extend_from_slice(&bytes[6..]);
        }
        0x1_0000..=0xffff_ffff => {
            out.push(major | 26);
            out.extend_from_slice(&bytes[4..]);
        }
        _ => {
            out.push(major | 27);
            out.extend_from_slice(&bytes);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Computed by CPython's `pickle` and `hashlib`, from vLLM's tuple.
    #[test]
    fn default_block_hash_matches_test_vector() {
        let extras = Extras {
            lora: Some(Lora {
                id: 1,
                name: "sql".to_owned(),
                path: "/adapters/sql".to_owned(),
            }),
            salt: Some("s".to_owned()),
        };

        let link = Hasher::of(VllmVersion::V0_32).link(None, &[1, 2, 151_644, 300], &extras);
        assert_eq!(link.published(), 16_254_322_399_539_703_872);
    }

    /// Computed by vLLM's own functions, seed 42.
    #[test]
    fn cbor_block_hash_matches_vllm() {
        let tokens = [1, 2, 151_644, 300];
        let none = Extras::default();

        let wide = Hasher::new(&EngineConfig {
            generation: VllmVersion::V0_32,
            hash_seed: Some("42".to_owned()),
            hashes_cbor: true,
            ..EngineConfig::default()
        });
        assert_eq!(
            wide.link(None, &tokens, &none).published(),
            0xd26c_f27b_247d_7dad
        );

        let narrow = Hasher::of(VllmVersion::V0_10);
        assert_eq!(narrow.root.published(), 12_056_132_650_316_601_216);
        assert_eq!(
            narrow.link(None, &tokens, &none).published(),
            17_663_169_021_945_590_087
        );
    }
}
