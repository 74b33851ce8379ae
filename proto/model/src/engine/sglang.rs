//! The block hashes in SGLang's events, as of SGLang 1.0.1 (`mem_cache/utils.py` and `events.py`).
//!
//! ```text
//!  digest = SHA-256(parent's digest | token ids, 32 bits each, little-endian)
//!  hash   = the digest's first eight bytes, big-endian
//! ```
//! The first page has no parent, unless the request has a salt. With EAGLE, each token is followed by
//! the next one. An adapter is no part of the chain: each hash is hashed again with a *namespace*.

use sha1_smol::Sha1;
use zerocopy::IntoBytes;

use super::digest::sha256;
use crate::{EngineHash, TokenId};

const SALT_TAG: &[u8] = b"sglang-cache-salt-v1\0";
const NAMESPACE_TAG: &[u8] = b"sglang-kv-event-namespace-v1";

/// The namespace of URLs among UUIDs (RFC 9562, section 6.6).
const UUID_OF_URLS: u128 = 0x6ba7_b811_9dad_11d1_80b4_00c0_4fd4_30c8;

/// The hash of a prompt's first page, without a salt, an adapter or EAGLE.
#[must_use]
pub fn first_page_hash(tokens: &[TokenId]) -> EngineHash {
    EngineHash::from_digest(&sha256(&mut tokens.as_bytes().to_vec())[..8])
}

/// The hashes of a prompt's full pages, outside any namespace. `page_size` must not be 0.
pub(crate) fn page_hashes(
    tokens: &[TokenId],
    salt: Option<&str>,
    page_size: usize,
    has_pairs: bool,
) -> Vec<EngineHash> {
    let mut parent = salt.map(|salt| sha256(&mut [SALT_TAG, salt.as_bytes()].concat()));
    let mut message = Vec::new();
    let mut hashes = Vec::with_capacity(tokens.len() / page_size);

    let pages = tokens.windows(page_size + usize::from(has_pairs));
    for page in pages.step_by(page_size) {
        message.clear();
        if let Some(parent) = &parent {
            message.extend_from_slice(parent);
        }
        if has_pairs {
            for pair in page.windows(2) {
                message.extend_from_slice(pair.as_bytes());
            }
        } else {
            message.extend_from_slice(page.as_bytes());
        }

        let digest = sha256(&mut message);
        hashes.push(EngineHash::from_digest(&digest[..8]));
        parent = Some(digest);
    }
    hashes
}

/// The hashes as they are published for an adapter. Only the event format `dynamo` adds the `salt`.
pub(crate) fn in_namespace(
    hashes: &[EngineHash],
    adapter_id: Option<&str>,
    salt: Option<&str>,
) -> Vec<EngineHash> {
    let mut message = NAMESPACE_TAG.to_vec();
    for part in [adapter_id, salt] {
        message.push(u8::from(part.is_some()));
        if let Some(text) = part {
            message.extend_from_slice(&(text.len() as u64).to_le_bytes());
            message.extend_from_slice(text.as_bytes());
        }
    }
    let namespace = sha256(&mut message);

    let hash_again = |hash: &EngineHash| {
        message.clear();
        message.extend_from_slice(&namespace);
        message.extend_from_slice(&hash.0.to_be_bytes());
        EngineHash::from_digest(&sha256(&mut message)[..8])
    };
    hashes.iter().map(hash_again).collect()
}

/// The id of an adapter in `--lora-paths`, which is a UUID of version 5. An adapter that is loaded
/// later has a random id.
pub(crate) fn adapter_id(name: &str, path: &str) -> String {
    let mut hasher = Sha1::new();
    hasher.update(&UUID_OF_URLS.to_be_bytes());
    hasher.update(format!("{name}\0{path}").as_bytes());

    let mut uuid = [0; 16];
    uuid.copy_from_slice(&hasher.digest().bytes()[..16]);
    uuid[6] = (uuid[6] & 0x0f) | 0x50;
    uuid[8] = (uuid[8] & 0x3f) | 0x80;
    format!("{:032x}", u128::from_be_bytes(uuid))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The case `adapter` of `testdata/sglang/events.jsonl`.
    #[test]
    fn adapter_hashes_match_sglang() {
        let pages = [0x41, 0x42].map(EngineHash);
        let published = [0x0d3c_f33b_b7ac_84d7, 0x806a_ed94_fa4d_086d].map(EngineHash);
        assert_eq!(in_namespace(&pages, Some(&"a".repeat(32)), None), published);
    }
}
