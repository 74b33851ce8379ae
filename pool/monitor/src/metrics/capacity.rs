//! An engine's capacity for tokens and adapters, from the labels of vLLM's metrics.

use std::collections::BTreeMap;

use pool_load::{AdapterId, Adapters};

use super::RANKS_MAX;
use super::adapter_series::mean_of_servers;
use super::series::{labels, number};

#[derive(Debug, Default)]
pub(crate) struct Capacity {
    /// `kv_cache_size_tokens`, which is of one rank, and right for hybrid models too.
    rank_tokens: Option<f64>,
    /// `num_gpu_blocks`, which Python's front end sums over all ranks.
    pub(crate) blocks: f64,
    pub(crate) block_size: f64,
    pub(crate) lacks_prefix_cache: bool,
    /// The tokens of each rank's CPU tier.
    tiers: BTreeMap<u32, u32>,
    pub(crate) adapters: Adapters,
}

impl Capacity {
    /// Reads a series, or returns false if its metric does not matter. `rest` has its labels and value.
    pub(crate) fn add(&mut self, name: &[u8], rest: &[u8]) -> bool {
        match name {
            b"cache_config_info" => self.add_cache(rest),
            b"kv_offload_config_info" => self.add_tier(rest),
            b"lora_requests_info" => self.add_adapters(rest),
            b"page_size" => self.add_page_size(rest),
            _ => return false,
        }
        true
    }

    /// The KV cache of all `ranks` together; 0 if it is unknown.
    pub(crate) fn kv_tokens(&self, ranks: f64) -> f64 {
        let all = self.rank_tokens.map(|tokens| tokens * ranks);
        all.unwrap_or(self.blocks * self.block_size)
    }

    /// The CPU tiers of all ranks together; 0 if they are unknown.
    pub(crate) fn tier_tokens(&self) -> u32 {
        self.tiers.values().copied().fold(0, u32::saturating_add)
    }

    pub(crate) fn tier_tokens_of(&self, rank: u32) -> u32 {
        self.tiers.get(&rank).copied().unwrap_or(0)
    }

    /// Each tier of each rank has a series. Only that of the CPU tier has a number in this label.
    fn add_tier(&mut self, rest: &[u8]) {
        let mut rank = 0;
        let mut tokens = None;
        labels(rest, |name, value| match name {
            b"engine" => rank = number(value).unwrap_or(0),
            b"cpu_kv_cache_size_tokens" => tokens = number::<f64>(value),
            _ => {}
        });

        if let Some(tokens) = tokens
            && self.tiers.len() < RANKS_MAX
        {
            self.tiers.insert(rank, tokens as u32);
        }
    }

    /// SGLang's block size.
    fn add_page_size(&mut self, rest: &[u8]) {
        self.block_size = labels(rest, |_, _| ()).and_then(number).unwrap_or(0.0);
    }

    fn add_cache(&mut self, rest: &[u8]) {
        labels(rest, |name, value| match name {
            b"kv_cache_size_tokens" => self.rank_tokens = number(value),
            b"num_gpu_blocks" => self.blocks = number(value).unwrap_or(0.0),
            b"enable_prefix_caching" => self.lacks_prefix_cache = value == b"False",
            b"block_size" => self.block_size = number(value).unwrap_or(0.0),
            _ => {}
        });
    }

    /// Every set of adapters that ever ran stays a series, and its value is the time when it last did.
    fn add_adapters(&mut self, rest: &[u8]) {
        let mut slots = None;
        let mut running = Vec::new();
        let value = labels(rest, |name, value| match name {
            b"max_lora" => slots = number(value),
            b"running_lora_adapters" => {
                let names = value.split(|byte| *byte == b',').map(<[u8]>::trim_ascii);
                running.extend(names.filter(|name| !name.is_empty()).map(AdapterId::of));
            }
            _ => {}
        });

        if let Some(slots) = slots
            && let Some(time) = value.and_then(number::<f64>)
            && time.is_finite()
        {
            self.adapters
                .note(slots, running.into_iter(), mean_of_servers(time));
        }
    }
}
