//! Data-parallel ranks. Each is a candidate of its own, and an engine without ranks has one.
//!
//! Naming a rank switches the engine's own balancing off, so it is named only where the picker knows
//! more than the engine.

use std::sync::Arc;
use std::time::Instant;

use router_cost::{Candidate, Load, Policy};
use router_monitor::{Engine, EngineId};
use smallvec::{SmallVec, smallvec};

use crate::prefix::scored::ScoredPrompt;

/// Ranks whose prefixes differ by less than this share of the prompt count as equal.
const PREFIX_GAIN_MIN: f64 = 1.0 / 16.0;

/// Where a request is computed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct Slot {
    pub(crate) engine: EngineId,
    /// `None`: the engine as a whole.
    pub(crate) rank: Option<u32>,
}

impl Slot {
    pub(crate) fn whole(engine: EngineId) -> Self {
        Self { engine, rank: None }
    }
}

/// A candidate, before its prefix is known.
pub(crate) struct Target<'a> {
    pub(crate) engine: &'a Arc<Engine>,
    pub(crate) slot: Slot,
    /// The value of the header that names the rank.
    pub(crate) number: Option<u32>,
    pub(crate) load: Option<(Load, Instant)>,
}

/// The ranks that an engine has now: by its metrics, or by its events where metrics name none.
pub(crate) fn targets<'a>(
    engine: &'a Arc<Engine>,
    scored: &ScoredPrompt,
) -> SmallVec<[Target<'a>; 1]> {
    let sample = engine.load();
    let target = |rank, number, load: Option<Load>| Target {
        engine,
        slot: Slot {
            engine: engine.id,
            rank,
        },
        number,
        load: load.zip(sample.as_ref().map(|sample| sample.sampled_at)),
    };
    let whole = sample.as_ref().map(|sample| sample.load);
    let ranks: SmallVec<[_; 8]> = match sample.as_ref().filter(|it| !it.ranks.is_empty()) {
        Some(sample) => sample
            .ranks
            .iter()
            .map(|(at, load)| (*at, Some(*load)))
            .collect(),
        None => {
            let ranks = scored.holdings.ranks(engine.id);
            let share = whole.map(|load| Load {
                waiting: load.waiting.div_ceil(ranks.len().max(1) as u32),
                running: load.running.div_ceil(ranks.len().max(1) as u32),
                kv_tokens: load.kv_tokens / ranks.len().max(1) as u32,
                ..load
            });
            ranks.into_iter().map(|rank| (rank, share)).collect()
        }
    };
    let each = |(rank, load): &(u32, Option<Load>)| {
        let number = engine.rank_number(*rank, ranks[0].0)?;
        Some(target(Some(*rank), Some(number), *load))
    };
    let named = (ranks.len() > 1).then(|| ranks.iter().map(each).collect::<Option<_>>());
    named
        .flatten()
        .unwrap_or_else(|| smallvec![target(None, None, whole)])
}

/// Whether the picker's choice among the `ranks` of one engine beats the engine's own. `is_indexed`:
/// the engine's events will tell where it has put the prompt.
pub(crate) fn beats_engine(ranks: &[Candidate], is_indexed: bool, limits: &Policy) -> bool {
    let prefixes = || ranks.iter().map(|rank| rank.prefix);
    let gain = prefixes().fold(0.0, f64::max) - prefixes().fold(1.0, f64::min);
    let is_full = |load: Load| limits.is_saturated(&load);
    let full = ranks.iter().filter(|rank| rank.load.is_some_and(is_full));
    // Some engines take their ranks in turn, however full they are.
    let some_are_full = (1..ranks.len()).contains(&full.count());
    gain >= PREFIX_GAIN_MIN || some_are_full || !is_indexed
}
