//! Text keys are hashes of a prompt's text. They let a router estimate the cache of an engine
//! without KV events, from the prompts that were sent there.
//!
//! They need no tokenizer and no engine: the bytes of the prompt's text are cut into blocks of
//! equal length. The chain is that of profile `content`. The scope's first byte separates text keys
//! from token keys.

use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::space::push_text;
use crate::{BlockKey, CONTENT_SEED, CacheSalt, ContentChainHasher, KEY_VERSION, LocalHash, Scope};

/// The scope's first byte. Scopes of tokens have their profile there (0 or 1).
const TEXT: u8 = 2;

/// Tags of the optional parts after the model.
const LORA: u8 = 1;
const SALT: u8 = 2;

/// What two texts must share before their keys may be compared.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TextKeySpace<'a> {
    /// The base model's name as requests use it, aliases resolved.
    pub model: &'a str,
    pub lora: Option<&'a str>,
    /// Separates tenants. A secret: only its hash goes into the keys.
    pub salt: Option<&'a CacheSalt>,
    pub block_bytes: u32,
}

impl TextKeySpace<'_> {
    /// The number that separates this space's keys from every other's.
    ///
    /// XXH3-64 with seed [`KEY_VERSION`] over
    /// `02 | block bytes LE (4) | len(model) LE (4) | model | lora | salt`, where
    /// `lora` is nothing, or `01 | len LE (4) | name`, and `salt` nothing, or
    /// `02 | len LE (4) | salt`. An empty salt is no salt.
    #[must_use]
    pub fn scope(&self) -> Scope {
        let mut bytes = vec![TEXT];
        bytes.extend_from_slice(&self.block_bytes.to_le_bytes());
        push_text(&mut bytes, self.model);

        if let Some(lora) = self.lora {
            bytes.push(LORA);
            push_text(&mut bytes, lora);
        }
        if let Some(salt) = self.salt.map(CacheSalt::expose)
            && !salt.is_empty()
        {
            bytes.push(SALT);
            push_text(&mut bytes, salt);
        }

        Scope(xxh3_64_with_seed(&bytes, u64::from(KEY_VERSION)))
    }

    /// Replaces `out` by the keys of the text's whole blocks, at most `max_blocks`. A block's local
    /// hash is XXH3-64 (seed 1337) over its bytes.
    pub fn keys(&self, text: &[u8], max_blocks: usize, out: &mut Vec<BlockKey>) {
        out.clear();

        // A block size of 0 is refused where requests are read; here it means no blocks.
        let size = self.block_bytes as usize;
        if size == 0 {
            return;
        }

        let scope = self.scope();
        let mut chain = ContentChainHasher::root();
        let blocks = text.chunks_exact(size).take(max_blocks);
        out.extend(blocks.map(|block| {
            let local = LocalHash(xxh3_64_with_seed(block, CONTENT_SEED));
            scope.key(chain.push(local))
        }));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Extras, KeySpace, Profile};

    fn keys(space: &TextKeySpace<'_>, text: &[u8]) -> Vec<BlockKey> {
        let mut keys = vec![BlockKey(0)];
        space.keys(text, usize::MAX, &mut keys);
        keys
    }

    fn space(model: &str) -> TextKeySpace<'_> {
        TextKeySpace {
            model,
            lora: None,
            salt: None,
            block_bytes: 8,
        }
    }

    #[test]
    fn text_keys_cover_whole_blocks_up_to_the_limit() {
        let text = b"0123456789abcdef-rest";
        let all = keys(&space("m"), text);
        assert_eq!(all.len(), 2);
        assert_eq!(keys(&space("m"), &text[..7]), []);
        assert_eq!(keys(&space("m"), &text[..16]), all);

        let mut first = Vec::new();
        space("m").keys(text, 1, &mut first);
        assert_eq!(first, all[..1]);

        let none = TextKeySpace {
            block_bytes: 0,
            ..space("m")
        };
        assert_eq!(keys(&none, text), []);
    }

    #[test]
    fn text_scope_depends_on_model_adapter_salt_and_block_size() {
        let (salt, other) = (
            CacheSalt::new("s".to_owned()),
            CacheSalt::new("t".to_owned()),
        );
        let empty = CacheSalt::new(String::new());
        let all = [
            space("m"),
            space("n"),
            TextKeySpace {
                lora: Some("s"),
                ..space("m")
            },
            TextKeySpace {
                salt: Some(&salt),
                ..space("m")
            },
            TextKeySpace {
                salt: Some(&other),
                ..space("m")
            },
            TextKeySpace {
                block_bytes: 16,
                ..space("m")
            },
        ];

        let mut scopes: Vec<_> = all.iter().map(|space| space.scope().0).collect();
        let of_tokens = |profile| KeySpace {
            profile,
            model: "m".to_owned(),
            lora: None,
            block_size: 8,
            extras: Extras::Published,
        };
        scopes.extend([Profile::Content, Profile::Engine].map(|of| of_tokens(of).scope().0));

        let count = scopes.len();
        scopes.sort_unstable();
        scopes.dedup();
        assert_eq!(scopes.len(), count);

        let unsalted = TextKeySpace {
            salt: Some(&empty),
            ..space("m")
        };
        assert_eq!(unsalted.scope(), space("m").scope());
    }
}
