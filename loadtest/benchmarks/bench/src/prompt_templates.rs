//! Generates KV-event messages for an endless series of new prompts, by overwriting the hashes and some
//! tokens in pre-encoded messages.
//!
//! Encoding each message would take CPU time from the measured processes.

use std::collections::HashMap;

use anyhow::{Context as _, Result};
use loadtest_engines::BLOCK_SIZE;

use crate::publishers::{
    MessageMix, PROMPT_BLOCKS, UnsentMessage, messages_of_prompt, numbered_prompt,
};

/// Enough that a CPU cannot learn the sizes of all tokens, which would make decoding too cheap.
const TEMPLATES: usize = 61;

/// MessagePack's markers.
const UINT32: u8 = 0xce;
const UINT64: u8 = 0xcf;

/// The least token that is encoded as [`UINT32`].
const WIDE_TOKEN_MIN: u32 = 1 << 16;

pub(crate) struct PromptEventTemplates {
    /// By template, then by message.
    filling: Vec<Vec<EventMessageTemplate>>,
    full: Vec<Vec<EventMessageTemplate>>,
}

struct EventMessageTemplate {
    message: UnsentMessage,
    /// With their offsets in the payload.
    fields: Vec<(usize, OverwrittenField)>,
}

#[derive(Clone, Copy)]
enum OverwrittenField {
    StoredHash {
        block: usize,
    },
    RemovedHash {
        block: usize,
    },
    /// Every block has one, so no two prompts have an equal block.
    Token,
}

impl PromptEventTemplates {
    pub(crate) fn new(mix: MessageMix) -> Result<Self> {
        let all = |oldest| -> Result<_> {
            (0..TEMPLATES)
                .map(|new| templates_of_prompt(new, oldest, mix))
                .collect()
        };
        Ok(Self {
            filling: all(None)?,
            full: all(Some(TEMPLATES))?,
        })
    }

    /// Like [`messages_of_prompt`], with other hashes and tokens.
    pub(crate) fn messages(&self, new: usize, oldest: Option<usize>) -> Vec<UnsentMessage> {
        let templates = &oldest.map_or(&self.filling, |_| &self.full)[new % TEMPLATES];
        templates
            .iter()
            .map(|template| template.fill_in(new, oldest.unwrap_or(0)))
            .collect()
    }
}

impl EventMessageTemplate {
    /// `encoded` has the fields by their bytes, without the marker.
    fn new(message: UnsentMessage, encoded: &HashMap<Vec<u8>, OverwrittenField>) -> Self {
        let payload = &message.payload;
        let fields = (1..payload.len()).filter_map(|offset| {
            let length = match payload[offset - 1] {
                UINT32 => 4,
                UINT64 => 8,
                _ => return None,
            };
            Some((offset, *encoded.get(payload.get(offset..offset + length)?)?))
        });

        Self {
            fields: fields.collect(),
            message,
        }
    }

    fn fill_in(&self, new: usize, oldest: usize) -> UnsentMessage {
        let mut message = self.message.clone();
        for (offset, field) in &self.fields {
            let mut put =
                |bytes: &[u8]| message.payload[*offset..][..bytes.len()].copy_from_slice(bytes);
            match *field {
                OverwrittenField::StoredHash { block } => {
                    put(&block_hash(new, block).to_be_bytes())
                }
                OverwrittenField::RemovedHash { block } => {
                    put(&block_hash(oldest, block).to_be_bytes())
                }
                OverwrittenField::Token => put(&(WIDE_TOKEN_MIN + new as u32).to_be_bytes()),
            }
        }
        message
    }
}

fn templates_of_prompt(
    new: usize,
    oldest: Option<usize>,
    mix: MessageMix,
) -> Result<Vec<EventMessageTemplate>> {
    let mut encoded = HashMap::new();
    for (block, hash) in numbered_prompt(new).hashes().into_iter().enumerate() {
        encoded.insert(
            hash.to_be_bytes().to_vec(),
            OverwrittenField::StoredHash { block },
        );
    }
    let removed = oldest
        .into_iter()
        .flat_map(|oldest| numbered_prompt(oldest).hashes());
    for (block, hash) in removed.enumerate() {
        encoded.insert(
            hash.to_be_bytes().to_vec(),
            OverwrittenField::RemovedHash { block },
        );
    }
    for block in numbered_prompt(new).tokens().chunks(BLOCK_SIZE) {
        let token = block.iter().find(|token| **token >= WIDE_TOKEN_MIN);
        let token = token.context("a block has only small tokens")?;
        encoded.insert(token.to_be_bytes().to_vec(), OverwrittenField::Token);
    }

    let messages = messages_of_prompt(new, oldest, mix)?.into_iter();
    Ok(messages
        .map(|message| EventMessageTemplate::new(message, &encoded))
        .collect())
}

/// Looks random. Each step is reversible, so no two blocks have the same hash.
fn block_hash(prompt: usize, block: usize) -> u64 {
    let number = (prompt * PROMPT_BLOCKS + block + 1) as u64;
    (0..3).fold(number, |hash, _| {
        (hash ^ (hash >> 32)).wrapping_mul(0x9e37_79b9_7f4a_7c15)
    })
}
