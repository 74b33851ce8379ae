//! The oracle for cache misses: finds why a request's tokens were computed, from all its token ids and
//! every change of the engines' caches.

use std::collections::{HashMap, HashSet};
use std::hash::{BuildHasher as _, RandomState};
use std::time::Instant;

use serde_json::Value;
use simulator::engine::{CacheEvent, ChainedBlockHash, Extras, Hasher, VllmVersion};

use super::BLOCK_TOKENS;

pub(super) const CAUSES: [&str; 4] = ["new", "held_elsewhere", "evicted", "changed"];

/// Tokens, in the order of [`CAUSES`].
pub(super) type Causes = [usize; CAUSES.len()];

/// A token repeats earlier text if it is in a run of this many that an engine has had.
const RUN_TOKENS: usize = 24;

#[derive(Default)]
pub(super) struct GroundTruth {
    hasher: RandomState,
    caches: HashMap<String, Cache>,
    runs: HashSet<u64>,
}

/// When each block got a copy (1) or lost one (-1).
type Cache = HashMap<ChainedBlockHash, Vec<(Instant, i32)>>;

impl GroundTruth {
    pub(super) fn follow(&mut self, engine: &str, events: &[CacheEvent]) {
        let (cache, now) = (
            self.caches.entry(engine.to_owned()).or_default(),
            Instant::now(),
        );
        let mut note =
            |link: &ChainedBlockHash, copies| cache.entry(*link).or_default().push((now, copies));
        for event in events {
            match event {
                CacheEvent::Stored(run) => run.links.iter().for_each(|link| note(link, 1)),
                CacheEvent::Removed(link) => note(link, -1),
                _ => {}
            }
        }
    }

    /// `None` if the answer is no engine's.
    pub(super) fn causes(
        &mut self,
        answer: &Value,
        salt: Option<&str>,
        sent: Instant,
    ) -> Option<Causes> {
        let ids = |list: &Value| serde_json::from_value::<Vec<u32>>(list.clone()).ok();
        let mut tokens = ids(&answer["prompt_token_ids"])?;
        let prompt = tokens.len();
        tokens.extend(ids(&answer["choices"][0]["token_ids"])?);
        let cached = answer["usage"]["prompt_tokens_details"]["cached_tokens"].as_u64()? as usize;
        let engine = answer["system_fingerprint"].as_str()?;
        let hasher = Hasher::of(VllmVersion::V0_32);
        let extras = Extras {
            lora: None,
            salt: salt.map(str::to_owned),
        };
        let mut links = Vec::new();
        for block in tokens[..prompt - 1].as_chunks::<BLOCK_TOKENS>().0 {
            links.push(hasher.link(links.last(), block, &extras));
        }
        let (mut held, mut had) = (cached, cached);
        for (name, cache) in &self.caches {
            // `None` for a block that the engine had never had.
            let copies = |link: &ChainedBlockHash| {
                let before = cache.get(link)?.iter().filter(|(at, _)| *at < sent);
                before
                    .map(|(_, copies)| *copies)
                    .reduce(|sum, copies| sum + copies)
            };
            let copies: Vec<i32> = links.iter().map_while(copies).collect();
            had = had.max(copies.len() * BLOCK_TOKENS);
            let blocks = copies
                .iter()
                .take_while(|copies| **copies > 0 && name != engine);
            held = held.max(blocks.count() * BLOCK_TOKENS);
        }
        let runs = tokens
            .windows(RUN_TOKENS)
            .map(|run| self.hasher.hash_one((salt, run)));
        let runs: Vec<_> = runs.collect();
        let mut is_repeated = vec![false; tokens.len()];
        for (at, _) in runs
            .iter()
            .enumerate()
            .filter(|(_, run)| self.runs.contains(*run))
        {
            is_repeated[at..at + RUN_TOKENS].fill(true);
        }
        // Repeated text right after the prefix is the rest of a block that no engine had whole.
        let rest = is_repeated[had..prompt].iter().skip(BLOCK_TOKENS);
        let changed = rest.filter(|is| **is).count();
        self.runs.extend(runs);
        Some([prompt - had - changed, held - cached, had - held, changed])
    }
}
