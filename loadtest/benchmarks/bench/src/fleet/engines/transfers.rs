//! The engines' CPU tiers, and the network over which they fetch prefixes from each other.
//!
//! vLLM 0.32 handles the messages of its `p2p` tier between two steps. So a fetch also waits for the
//! steps of both engines, which take long while an engine computes a prompt.

use std::cell::RefCell;
use std::rc::Rc;

use super::cache::Cache;
use super::engine::Engine;
use super::models::EngineModel;
use crate::fleet::replay::setup::ReplaySetup;
use crate::fleet::traffic::trace::Trace;

/// From host memory to the GPU: PCIe 5 with 16 lanes.
const LOAD_BYTES_PER_SECOND: f64 = 50e9;

/// The way of one message between two engines.
const MESSAGE_SECONDS: f64 = 0.5e-3;

#[derive(Debug, Clone, Copy)]
pub(crate) struct TransferHardware {
    /// Of each engine's CPU tier.
    pub(crate) tier_tokens: usize,
    /// Of the KV cache.
    pub(crate) bytes_per_token: f64,
    /// Each engine sends one prefix at a time at this rate, and receives one. Infinite: neither
    /// transfers nor loads from the tier take any time.
    pub(crate) bits_per_second: f64,
    /// All CPU tiers are a single one.
    pub(crate) is_pooled: bool,
}

impl TransferHardware {
    /// A CPU tier at each engine, for Qwen3-32B, in a network of 100 Gbit/s.
    pub(crate) fn with_tiers(tier_tokens: usize) -> Self {
        Self {
            tier_tokens,
            bytes_per_token: EngineModel::Base.bytes_per_token(),
            bits_per_second: 100e9,
            is_pooled: false,
        }
    }

    pub(crate) fn is_free(&self) -> bool {
        self.bits_per_second.is_infinite()
    }

    pub(crate) fn tokens_per_second(&self) -> f64 {
        self.bits_per_second / 8.0 / self.bytes_per_token
    }

    pub(crate) fn tiers<'a>(&self, trace: &Trace, setup: &ReplaySetup) -> Vec<HostMemoryTier<'a>> {
        let tier = |tokens: usize| HostMemoryTier {
            blocks: Rc::new(RefCell::new(Cache::new(
                (tokens / trace.block_tokens as usize) as u32,
                trace.blocks,
            ))),
            load_seconds_per_token: match self.is_free() {
                true => 0.0,
                false => self.bytes_per_token / LOAD_BYTES_PER_SECOND,
            },
        };
        match self.is_pooled {
            true => vec![tier(self.tier_tokens * setup.engines); setup.engines],
            false => (0..setup.engines).map(|_| tier(self.tier_tokens)).collect(),
        }
    }
}

/// Copies of prompts in host memory. Clones share them.
#[derive(Clone)]
pub(crate) struct HostMemoryTier<'a> {
    blocks: Rc<RefCell<Cache<'a>>>,
    pub(crate) load_seconds_per_token: f64,
}

impl<'a> HostMemoryTier<'a> {
    pub(crate) fn find(&self, prompt: &[u32]) -> usize {
        self.blocks.borrow().find(prompt)
    }

    /// Also notes the use of the blocks that it has already.
    pub(crate) fn store(&self, prompt: &'a [u32]) {
        self.blocks.borrow_mut().store(prompt);
    }
}

#[derive(Debug, Clone, Copy)]
enum FetchStage {
    /// Until the current step of the source has ended.
    AwaitSource,
    AwaitFetcher,
    Transfer,
}

/// The source answers the lookup, the fetcher asks for the blocks, the source begins to send them, and
/// it reports the end.
const STAGES: [FetchStage; 5] = {
    use FetchStage::{AwaitFetcher, AwaitSource, Transfer};
    [
        AwaitSource,
        AwaitFetcher,
        AwaitSource,
        Transfer,
        AwaitSource,
    ]
};

struct PrefixFetch {
    request: usize,
    source: usize,
    fetcher: usize,
    stages: &'static [FetchStage],
    /// When the next stage begins.
    due: f64,
    /// The length of the prefix that the source has sent.
    blocks: usize,
}

/// The fetches that are under way.
#[derive(Default)]
pub(crate) struct Transfers {
    pub(crate) hardware: Option<TransferHardware>,
    fetches: Vec<PrefixFetch>,
    /// By engine: until when it sends, and until when it receives.
    links: Vec<[f64; 2]>,
    pub(crate) fetched_tokens: f64,
}

impl Transfers {
    pub(crate) fn new(hardware: TransferHardware, engines: usize) -> Self {
        Self {
            hardware: Some(hardware),
            links: vec![[0.0; 2]; engines],
            ..Self::default()
        }
    }

    pub(crate) fn begin(&mut self, now: f64, request: usize, source: usize, fetcher: usize) {
        let waits = self.hardware.is_some_and(|it| !it.is_free());
        self.fetches.push(PrefixFetch {
            request,
            source,
            fetcher,
            stages: if waits {
                &STAGES
            } else {
                &[FetchStage::Transfer]
            },
            due: now,
            blocks: 0,
        });
    }

    /// The requests that wait for their prefix at an engine.
    pub(crate) fn waiting_at(&self, engine: usize) -> u32 {
        self.fetches
            .iter()
            .filter(|it| it.fetcher == engine)
            .count() as u32
    }

    pub(crate) fn next_at(&self) -> f64 {
        let times = self.fetches.iter().map(|fetch| fetch.due);
        times.fold(f64::INFINITY, f64::min)
    }

    /// Begins the stages that are due, and submits the requests whose prefix has arrived. The engines
    /// must have run until `now`.
    pub(crate) fn advance<'a>(&mut self, now: f64, trace: &'a Trace, engines: &mut [Engine<'a>]) {
        let rate = self.hardware.map_or(0.0, |it| it.tokens_per_second());
        self.fetches.retain_mut(|fetch| {
            if fetch.due > now {
                return true;
            }
            let request = &trace.requests[fetch.request];
            let Some((stage, later)) = fetch.stages.split_first() else {
                if let Some(tier) = &engines[fetch.fetcher].tier {
                    tier.store(&request.blocks[..fetch.blocks]);
                }
                engines[fetch.fetcher].submit(now, fetch.request, request);
                return false;
            };
            let (source, fetcher) = (&engines[fetch.source], &engines[fetch.fetcher]);
            let end = match stage {
                FetchStage::AwaitSource => source.busy_until(),
                FetchStage::AwaitFetcher => fetcher.busy_until(),
                FetchStage::Transfer => {
                    fetch.blocks = source.tier_blocks(request);
                    let held = fetcher
                        .cached_blocks(request)
                        .max(fetcher.tier_blocks(request));
                    let blocks = fetch.blocks.saturating_sub(held) as u32;
                    let tokens = f64::from(blocks * trace.block_tokens);
                    self.fetched_tokens += tokens;
                    let links = &mut self.links;
                    let begin = now.max(links[fetch.source][0]).max(links[fetch.fetcher][1]);
                    let end = begin + tokens / rate;
                    (links[fetch.source][0], links[fetch.fetcher][1]) = (end, end);
                    end
                }
            };
            (fetch.stages, fetch.due) = (later, end.max(now) + MESSAGE_SECONDS);
            true
        });
    }
}
