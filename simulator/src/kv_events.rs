//! KV-event messages, byte for byte as two versions of vLLM send them. Names and order of the
//! fields are vLLM's.

use anyhow::Result;
use serde::Serialize;

use crate::engine::{CacheEvent, ChainedBlockHash, Medium, StoredBlockRun, VllmVersion};

/// vLLM 0.10 sends arrays.
#[derive(Serialize)]
#[serde(tag = "type")]
enum ArrayEvent<'a> {
    BlockStored {
        block_hashes: Vec<u64>,
        parent_block_hash: Option<u64>,
        token_ids: &'a [u32],
        block_size: usize,
        lora_id: Option<u32>,
    },
    BlockRemoved {
        block_hashes: [u64; 1],
    },
    AllBlocksCleared,
}

/// vLLM 0.24 and later send maps.
#[derive(Serialize)]
#[serde(tag = "type")]
enum MapEvent<'a> {
    BlockStored {
        block_hashes: Vec<u64>,
        parent_block_hash: Option<u64>,
        token_ids: &'a [u32],
        block_size: usize,
        lora_id: Option<u32>,
        medium: &'static str,
        lora_name: Option<&'a str>,
        extra_keys: Vec<Option<Vec<&'a str>>>,
        group_idx: u32,
        kv_cache_spec_kind: &'static str,
    },
    /// A copy outside of the GPU has no tokens, no parent and no size.
    #[serde(rename = "BlockStored")]
    BlockOffloaded {
        block_hashes: [u64; 1],
        parent_block_hash: (),
        token_ids: &'a [u32],
        block_size: usize,
        lora_id: (),
        medium: &'static str,
        lora_name: (),
        group_idx: u32,
    },
    BlockRemoved {
        block_hashes: Vec<u64>,
        medium: &'static str,
        group_idx: u32,
    },
    AllBlocksCleared,
}

/// The MessagePack payload of one message. `timestamp` is in seconds since the Unix epoch.
pub fn event_batch(
    generation: VllmVersion,
    timestamp: f64,
    rank: usize,
    block_size: usize,
    events: &[CacheEvent],
) -> Result<Vec<u8>> {
    let events = events.iter();
    Ok(match generation {
        VllmVersion::V0_10 => {
            let events: Vec<_> = events
                .filter_map(|event| array(event, block_size))
                .collect();
            rmp_serde::to_vec(&(timestamp, events, rank))?
        }
        VllmVersion::V0_32 => {
            let events: Vec<_> = events.flat_map(|event| maps(event, block_size)).collect();
            rmp_serde::to_vec_named(&(timestamp, events, rank))?
        }
    })
}

fn array(event: &CacheEvent, block_size: usize) -> Option<ArrayEvent<'_>> {
    Some(match event {
        CacheEvent::Stored(stored) => ArrayEvent::BlockStored {
            block_hashes: stored
                .links
                .iter()
                .map(ChainedBlockHash::published)
                .collect(),
            parent_block_hash: stored.parent.as_ref().map(ChainedBlockHash::published),
            token_ids: &stored.tokens,
            block_size,
            lora_id: stored.extras.lora.as_ref().map(|lora| lora.id),
        },
        CacheEvent::Removed(link) => ArrayEvent::BlockRemoved {
            block_hashes: [link.published()],
        },
        CacheEvent::Cleared => ArrayEvent::AllBlocksCleared,
        CacheEvent::Offloaded(..) | CacheEvent::RemovedFromCpu(_) => return None,
    })
}

fn maps(event: &CacheEvent, block_size: usize) -> Vec<MapEvent<'_>> {
    vec![match event {
        CacheEvent::Stored(stored) => MapEvent::BlockStored {
            block_hashes: stored
                .links
                .iter()
                .map(ChainedBlockHash::published)
                .collect(),
            parent_block_hash: stored.parent.as_ref().map(ChainedBlockHash::published),
            token_ids: &stored.tokens,
            block_size,
            lora_id: stored.extras.lora.as_ref().map(|lora| lora.id),
            medium: "GPU",
            lora_name: stored.extras.lora.as_ref().map(|lora| lora.name.as_str()),
            extra_keys: extra_keys(stored),
            group_idx: 0,
            kv_cache_spec_kind: "full_attention",
        },
        CacheEvent::Removed(link) => MapEvent::BlockRemoved {
            block_hashes: vec![link.published()],
            medium: "GPU",
            group_idx: 0,
        },
        CacheEvent::Cleared => MapEvent::AllBlocksCleared,
        CacheEvent::Offloaded(medium, links) => {
            return links.iter().map(|link| offloaded(*medium, link)).collect();
        }
        CacheEvent::RemovedFromCpu(links) => MapEvent::BlockRemoved {
            block_hashes: links.iter().map(ChainedBlockHash::published).collect(),
            medium: "CPU",
            group_idx: 0,
        },
    }]
}

fn offloaded(medium: Medium, link: &ChainedBlockHash) -> MapEvent<'static> {
    MapEvent::BlockOffloaded {
        block_hashes: [link.published()],
        parent_block_hash: (),
        token_ids: &[],
        block_size: 0,
        lora_id: (),
        medium: match medium {
            Medium::Cpu => "CPU",
            Medium::Storage => "STORAGE",
        },
        lora_name: (),
        group_idx: 0,
    }
}

/// For each block the adapter's name, then on a prompt's first block the salt.
fn extra_keys(stored: &StoredBlockRun) -> Vec<Option<Vec<&str>>> {
    let lora = stored.extras.lora.as_ref().map(|lora| lora.name.as_str());
    let keys = |block: usize| {
        let is_first = block == 0 && stored.parent.is_none();
        let salt = stored.extras.salt.as_deref().filter(|_| is_first);
        let keys: Vec<&str> = lora.into_iter().chain(salt).collect();
        (!keys.is_empty()).then_some(keys)
    };
    (0..stored.links.len()).map(keys).collect()
}
