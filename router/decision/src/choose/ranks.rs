//! Data-parallel ranks. Each is a candidate of its own, and an engine without ranks is one candidate.
//!
//! Naming a rank switches the engine's own balancing off, so it is named only where the picker knows
//! more than the engine. Older engines ignore the name on some routes. Their ranks are candidates all the
//! same, so that a conversation stays with the engine, but the engine chooses among them.
//!
//! Every rank of a multi-node engine gets requests, even if its metrics or events are missing. A
//! rank whose load is unknown counts as being as busy as the others.

use std::ops::Range;
use std::sync::Arc;

use common_engine::RankHeaderApiGroup;
use common_openai::ApiPath;
use pool_load::{Load, Policy};
use pool_monitor::{Engine, EngineMetricsSample};
use router_cost::Candidate;
use smallvec::SmallVec;
use tokio::time::Instant;

use crate::memory::Placement;
use crate::prefix::Holdings;

/// Ranks whose prefixes differ by less than this share of the prompt count as equal.
const PREFIX_GAIN_MIN: f64 = 1.0 / 16.0;

#[derive(Debug, Clone, Copy)]
pub(crate) struct Rank {
    /// As the engine's events and metrics name it.
    pub(crate) id: u32,
    /// As a request's header names it.
    pub(crate) number: u32,
}

/// The engine or rank behind a candidate.
pub(super) struct EngineOrRank<'a> {
    pub(super) engine: &'a Arc<Engine>,
    /// `None`: the engine as a whole.
    pub(super) rank: Option<Rank>,
    /// The engine would ignore the name of `rank` on the request's route.
    pub(super) ignores_rank: bool,
    /// With the time of its sample.
    pub(super) load: Option<(Load, Instant)>,
}

impl EngineOrRank<'_> {
    pub(super) fn placement(&self) -> Placement {
        Placement {
            engine: self.engine.candidate_id(),
            rank: self.rank.map(|rank| rank.id),
        }
    }

    /// Where the picker remembers the prompts that it has sent to this target.
    pub(super) fn remembered_at(&self) -> Placement {
        if self.ignores_rank {
            Placement::whole(self.engine.candidate_id())
        } else {
            self.placement()
        }
    }
}

pub(super) fn route_of(path: ApiPath) -> RankHeaderApiGroup {
    match path {
        ApiPath::Responses => RankHeaderApiGroup::Responses,
        _ => RankHeaderApiGroup::Other,
    }
}

/// One target for each rank of the engine, or one for all of it if its ranks cannot be named.
pub(super) fn targets<'a>(
    engine: &'a Arc<Engine>,
    holdings: &Holdings,
    route: RankHeaderApiGroup,
) -> SmallVec<EngineOrRank<'a>, 1> {
    let sample = engine.load();
    let sample = sample.as_deref();
    let target = |rank, load: Option<Load>| EngineOrRank {
        engine,
        rank,
        ignores_rank: false,
        load: load.zip(sample.map(|sample| sample.sampled_at)),
    };
    let whole = || SmallVec::from([target(None, sample.map(|sample| sample.load))]);

    let ranks = loads_by_rank(engine, sample, holdings);
    let [(lowest, _), _, ..] = ranks[..] else {
        return whole();
    };

    let ignores_rank = !engine.obeys_rank_on(route);
    let mut targets = SmallVec::new();
    for (id, load) in ranks {
        let Some(number) = engine.rank_number(id, lowest) else {
            return whole();
        };
        targets.push(EngineOrRank {
            ignores_rank,
            ..target(Some(Rank { id, number }), load)
        });
    }
    targets
}

/// The ranks that an engine has now. Where its sample has none, those that it names share its load
/// evenly, or else those of an outdated sample, or else those of its events.
fn loads_by_rank(
    engine: &Engine,
    sample: Option<&EngineMetricsSample>,
    holdings: &Holdings,
) -> SmallVec<(u32, Option<Load>), 8> {
    if let Some(sample) = sample
        && !sample.ranks.is_empty()
    {
        return sample
            .ranks
            .iter()
            .map(|(id, load)| (*id, Some(*load)))
            .collect();
    }

    let ranks = match engine.reported_ranks() {
        Some(reported) if !reported.is_empty() => reported.collect(),
        _ => match engine.last_load() {
            Some(outdated) if !outdated.ranks.is_empty() => outdated.rank_numbers().collect(),
            _ => holdings.ranks(engine.id),
        },
    };
    let share = sample.map(|sample| sample.load.per_rank(ranks.len() as u32));
    ranks.into_iter().map(|id| (id, share)).collect()
}

/// The positions of all ranks of the engine at `position`. They are neighbours.
pub(super) fn of_same_engine(targets: &[EngineOrRank<'_>], position: usize) -> Range<usize> {
    let engine = targets[position].engine.id;
    let is_same = |other: &&EngineOrRank<'_>| other.engine.id == engine;

    let before = targets[..position].iter().rev().take_while(is_same).count();
    let from_here = targets[position..].iter().take_while(is_same).count();
    position - before..position + from_here
}

/// Whether the picker's choice among the `ranks` of one engine beats the engine's own.
/// `events_tell_rank` says that the next turn will find the prompt wherever the engine puts it.
pub(super) fn beats_engine(
    ranks: &[Candidate],
    prompt_tokens: u32,
    events_tell_rank: bool,
    limits: &Policy,
) -> bool {
    let spread = |share: &dyn Fn(&Candidate) -> f64| {
        let shares = || ranks.iter().map(share);
        shares().fold(0.0, f64::max) - shares().fold(1.0, f64::min)
    };
    let attention_only_share =
        |rank: &Candidate| f64::from(rank.attention_only_tokens) / f64::from(prompt_tokens.max(1));
    let prefix_gain = spread(&|rank| rank.prefix).max(spread(&attention_only_share));

    // Some engines take their ranks in turn, however full they are.
    let is_saturated = |rank: &&Candidate| rank.load.is_some_and(|load| limits.is_saturated(&load));
    let saturated = ranks.iter().filter(is_saturated).count();
    let only_some_are_saturated = 0 < saturated && saturated < ranks.len();

    prefix_gain >= PREFIX_GAIN_MIN || only_some_are_saturated || !events_tell_rank
}
