//! Ranks the candidates by cost and gives the reason for the first choice.

pub(crate) mod ranking;
mod saturation;

use crate::candidate::{Ask, Candidate, share};
use crate::cost::peer::{keep_near, share_of_others_near};
use crate::cost::{Cost, CostModel, mean};
use crate::policy::Policy;
use crate::select::ranking::{Jitter, RankedCandidate, Ranking};

/// How many candidates' costs a pick reports.
const COSTS_REPORTED: usize = 8;

/// How widely several pickers spread their requests, as a multiple of the cost that load causes.
const SPREAD: f64 = 2.0;

/// Caps that cost. Pickers send little between two samples, so larger differences are real.
const LOAD_SECONDS_MAX: f64 = 0.4;

/// Where a request should go.
#[derive(Debug, Clone, PartialEq)]
pub struct Pick {
    /// Positions in the candidates, best first, at most [`Ask::choices`].
    pub ranked: Vec<usize>,
    /// Why the first is the first.
    pub reason: Reason,
    /// What the request costs at the best candidates, by their positions: at the choice, the
    /// next best one, and some more. Where the choice is a spill, the last one is `from`.
    pub costs: Vec<(usize, Cost)>,
    /// How saturated the pool is, 0 to 1; at 1 every endpoint whose load is
    /// known is beyond a limit.
    pub saturation: f64,
}

/// Why an endpoint comes first.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Reason {
    /// The endpoint holds more of the prompt than some other candidate, and none holds more.
    Prefix,
    /// All candidates hold the same share of the prompt.
    Load,
    /// The candidate at `from` has more of the prompt, but its load costs more than
    /// that saves.
    Spill {
        /// Position in the candidates.
        from: usize,
    },
    /// There is only one candidate.
    Only,
}

/// Why nothing was picked.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum PickError {
    /// There was nothing to pick from.
    #[error("no endpoint is ready: wait until the pool has one")]
    NoCandidates,
    /// The request may be shed, and every endpoint is saturated.
    #[error(
        "every endpoint is saturated: try again later, or give the request a priority of 0 or more"
    )]
    Saturated,
}

/// Ranks the candidates for one request.
///
/// Takes O(n log n) time and O(n) memory for n candidates. Any input is safe: NaN counts as 0.
pub fn pick(policy: &Policy, ask: &Ask, candidates: &[Candidate]) -> Result<Pick, PickError> {
    if candidates.is_empty() {
        return Err(PickError::NoCandidates);
    }
    let policy = policy.in_range();
    let saturation = saturation::of_pool(&policy, candidates);
    if ask.priority < 0 && saturation >= 1.0 {
        return Err(PickError::Saturated);
    }
    let model = CostModel::new(&policy, ask, candidates);
    let mut costs = model.costs();
    keep_near(&policy, &model, &mut costs);
    let mut ranked = rank(&model, ask, &costs);
    let reason = reason(&model, ranked[0], candidates.len());
    let mut explained: Vec<usize> = ranked.iter().take(COSTS_REPORTED).copied().collect();
    if let Reason::Spill { from } = reason
        && !explained.contains(&from)
    {
        explained.push(from);
    }
    ranked.truncate(ask.choices.max(1));
    let explained = explained.into_iter();
    Ok(Pick {
        ranked,
        reason,
        costs: explained.map(|at| (at, costs[at])).collect(),
        saturation,
    })
}

/// The best candidates, enough for both the choices and the reported costs.
fn rank(model: &CostModel<'_>, ask: &Ask, costs: &[Cost]) -> Vec<usize> {
    let near_tie = model.seconds(model.near_tie_tokens());
    let jitter = Jitter::new(ask.seed);
    let mut ranking = Ranking::new(ask.choices.max(COSTS_REPORTED), costs.len());
    for (index, cost) in costs.iter().enumerate() {
        let drawn = jitter.of(index);
        ranking.offer(RankedCandidate {
            index,
            key: cost.total() + near_tie * drawn,
            drawn,
        });
    }
    let ranked = ranking.finish();
    let mut ranked: Vec<usize> = ranked.iter().map(|entry| entry.index).collect();
    let first = draw(model, share(ask.others), costs, ranked[0], &jitter);
    let before = ranked.iter().position(|at| *at == first);
    let before = before.unwrap_or(ranked.len() - 1);
    ranked[..=before].rotate_right(1);
    ranked[0] = first;
    ranked
}

/// Draws the first choice. Until the next load sample, all pickers see the same endpoint as the
/// cheapest. Requests are therefore spread over the endpoints that hold as much of the prompt, more
/// widely the larger the share of `others`. An endpoint's chance is proportional to how far its
/// cost is below a limit. A difference in load then evens out in about the time of one reply, not
/// within the next few requests.
fn draw(
    model: &CostModel<'_>,
    others: f64,
    costs: &[Cost],
    cheapest: usize,
    jitter: &Jitter,
) -> usize {
    // Chance must not send a request to another cluster.
    let stays = model.candidates[cheapest].is_near();
    let near = share_of_others_near(model.candidates).filter(|_| stays);
    let others = near.unwrap_or(others);
    if others == 0.0 {
        return cheapest;
    }
    let lacking = model.missing(cheapest) + model.near_tie_tokens();
    let is_drawn = |at: &usize| !stays || model.candidates[*at].is_near();
    let alike = || (0..costs.len()).filter(|at| model.missing(*at) <= lacking && is_drawn(at));
    let unloaded = model.seconds(model.missing(cheapest));
    let load = mean(alike().map(|at| costs[at].total() - unloaded));
    let load = load.clamp(0.0, LOAD_SECONDS_MAX);
    let limit = costs[cheapest].total() + SPREAD * others * load;
    // An exponential race: each candidate wins with a probability proportional to its rate.
    let (mut first, mut earliest) = (cheapest, f64::INFINITY);
    for at in alike() {
        let (rate, drawn) = (limit - costs[at].total(), jitter.of(at));
        // The time is at least drawn / rate, which spares most logarithms.
        if rate > 0.0 && drawn < earliest * rate {
            let time = -(1.0 - drawn).ln() / rate;
            if time < earliest {
                (first, earliest) = (at, time);
            }
        }
    }
    first
}

fn reason(model: &CostModel<'_>, first: usize, candidates: usize) -> Reason {
    if candidates == 1 {
        return Reason::Only;
    }
    let missing = model.missing(first);
    let (mut least, mut holder, mut most) = (missing, first, missing);
    for index in 0..candidates {
        let other = model.missing(index);
        if other < least {
            (least, holder) = (other, index);
        }
        most = most.max(other);
    }
    if missing - least > model.near_tie_tokens() {
        Reason::Spill { from: holder }
    } else if most > missing {
        Reason::Prefix
    } else {
        Reason::Load
    }
}
