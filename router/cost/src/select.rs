//! Ranks the candidates by cost and gives the reason for the first choice.

mod ranking;
mod saturation;
mod wait_limit;

use std::time::Duration;

use pool_load::{Policy, share};

use self::ranking::{RankedCandidate, Ranking};
pub use self::wait_limit::WaitLimit;
use crate::candidate::Candidate;
use crate::cost::{Cost, RequestCostModel, mean, peer};
use crate::jitter::Jitter;
use crate::request::SelectionRequest;

/// How many candidates' costs a selection reports.
const COSTS_REPORTED: usize = 8;

/// How widely several pickers spread their requests, as a multiple of the cost that load causes.
const SPREAD: f64 = 2.0;

/// Caps that cost. Pickers send little between two samples, so larger differences are real.
const LOAD_SECONDS_MAX: f64 = 0.4;

/// How widely requests are spread because updates are under way, as a multiple of the time for a
/// usual prompt.
const UNHEARD_SPREAD: f64 = 2.0;

/// Where a request should go.
#[derive(Debug, Clone, PartialEq)]
pub struct Selection {
    /// Positions in the candidates, best first, at most [`SelectionRequest::choices`].
    pub ranked: Vec<usize>,
    /// Why the first is the first.
    pub reason: SelectionReason,
    /// What the request costs at the best candidates, by their positions: at the choice, the
    /// next best one, and some more. Where the choice is a spill, the last one is `from`.
    pub costs: Vec<(usize, Cost)>,
    /// How saturated the pool is, 0 to 1; at 1 every endpoint whose load is
    /// known is beyond a limit.
    pub saturation: f64,
    /// Only peers are within the [`WaitLimit`].
    pub is_late_here: bool,
}

/// Why an endpoint comes first.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SelectionReason {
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

/// Why no endpoint was selected.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum SelectionError {
    #[error("no endpoint is ready: wait until the pool has one")]
    NoCandidates,
    /// The request may be shed, and every endpoint is saturated.
    #[error(
        "every endpoint is saturated: try again later, or give the request a priority of 0 or more"
    )]
    Saturated,
    /// No endpoint is within the request's [`WaitLimit`].
    #[error("the predicted wait is {wait:.1?}")]
    Late { wait: Duration },
}

/// Ranks the candidates for one request.
///
/// Takes O(n log n) time and O(n) memory for n candidates. Any input is safe: NaN counts as 0.
pub fn select(
    policy: &Policy,
    request: &SelectionRequest,
    candidates: &[Candidate],
) -> Result<Selection, SelectionError> {
    select_within(policy, request, candidates, None)
}

/// As [`select()`], but the first choice must be within a `limit`.
pub fn select_within(
    policy: &Policy,
    request: &SelectionRequest,
    candidates: &[Candidate],
    limit: Option<&WaitLimit<'_>>,
) -> Result<Selection, SelectionError> {
    if candidates.is_empty() {
        return Err(SelectionError::NoCandidates);
    }

    let policy = policy.in_range();
    let saturation = saturation::of_pool(&policy, candidates);
    if request.priority < 0 && saturation >= 1.0 {
        return Err(SelectionError::Saturated);
    }

    let model = RequestCostModel::new(&policy, request, candidates);
    let mut costs = model.costs();

    // The preference adds to a peer's wait, and the limit is about true times.
    let limited = limit.map(|limit| (limit, costs.clone()));
    peer::prefer_local(&policy, &model, &mut costs);

    let jitter = Jitter::new(request.seed);
    let mut ranked = cheapest(&model, &costs, request.choices.max(COSTS_REPORTED), &jitter);
    let mut first = draw_first(&model, share(request.others), &costs, ranked[0], &jitter);
    let mut is_late_here = false;
    if let Some((limit, true_costs)) = limited {
        first = limit.choose(&model, &true_costs, first)?;
        is_late_here = limit.excludes_all_local(&model, &true_costs);
    }
    move_to_front(&mut ranked, first);

    let reason = reason(&model, first);
    let mut reported = reported_costs(&ranked, reason, &costs);
    model.add_recomputation(&mut reported);
    ranked.truncate(request.choices.max(1));
    Ok(Selection {
        ranked,
        reason,
        costs: reported,
        saturation,
        is_late_here,
    })
}

/// The positions of the `count` cheapest candidates, best first. The jitter orders near-ties.
fn cheapest(
    model: &RequestCostModel<'_>,
    costs: &[Cost],
    count: usize,
    jitter: &Jitter,
) -> Vec<usize> {
    let near_tie = model.seconds(model.near_tie_tokens());

    let mut ranking = Ranking::new(count, costs.len());
    for (index, cost) in costs.iter().enumerate() {
        let drawn = jitter.of(index);
        ranking.offer(RankedCandidate {
            index,
            key: cost.total() + near_tie * drawn,
            drawn,
        });
    }
    ranking.finish().iter().map(|entry| entry.index).collect()
}

/// Draws the first choice among the endpoints that hold as much of the prompt as the cheapest, because
/// other pickers may be choosing the cheapest too. An endpoint's chance is proportional to how far its cost
/// is below a limit, which has two parts:
///
/// - Pickers outside the live view see the same loads until the next sample. The larger the share of these
///   `others` is, the more evenly requests are spread, so that a difference in load evens out in about the
///   time of one reply.
/// - Pickers in the live view are unheard only for milliseconds. See [`unheard_seconds`].
fn draw_first(
    model: &RequestCostModel<'_>,
    others: f64,
    costs: &[Cost],
    cheapest: usize,
    jitter: &Jitter,
) -> usize {
    // Chance must not send a request to a peer.
    let stays_local = model.candidates[cheapest].is_local();
    let others = if stays_local {
        peer::local_share_of_others(model.candidates).unwrap_or(others)
    } else {
        others
    };
    let unheard_seconds = unheard_seconds(model);
    if others == 0.0 && unheard_seconds == 0.0 {
        return cheapest;
    }

    let missing_max = model.missing(cheapest) + model.near_tie_tokens();
    let alike = (0..costs.len()).filter(|&index| {
        model.missing(index) <= missing_max && (!stays_local || model.candidates[index].is_local())
    });

    let idle_seconds = model.seconds(model.missing(cheapest));
    let load_seconds = mean(
        alike
            .clone()
            .map(|index| costs[index].total() - idle_seconds),
    );
    let others_seconds = SPREAD * others * load_seconds.clamp(0.0, LOAD_SECONDS_MAX);
    let limit = costs[cheapest].total() + others_seconds + unheard_seconds;

    // In an exponential race, each candidate wins with a probability proportional to its rate.
    let mut winner = cheapest;
    let mut earliest = f64::INFINITY;
    for index in alike {
        let rate = limit - costs[index].total();
        let drawn = jitter.of(index);

        // The time is at least drawn / rate, which spares most logarithms.
        if rate > 0.0 && drawn < earliest * rate {
            let time = -(1.0 - drawn).ln() / rate;
            if time < earliest {
                winner = index;
                earliest = time;
            }
        }
    }
    winner
}

/// How much more than the cheapest an endpoint may cost, if the cheapest may have just got another picker's
/// prompt. A wider limit takes in more endpoints and gives each a larger share, hence the square root.
fn unheard_seconds(model: &RequestCostModel<'_>) -> f64 {
    let candidates = model.candidates.iter();
    let unheard = share(
        candidates
            .map(|candidate| candidate.in_flight.unheard)
            .sum(),
    );
    if unheard == 0.0 {
        return 0.0;
    }
    UNHEARD_SPREAD * unheard.sqrt() * model.mean_prefill_seconds()
}

/// If `first` is not among the ranked candidates, the last of them drops out.
fn move_to_front(ranked: &mut [usize], first: usize) {
    let position = ranked.iter().position(|index| *index == first);
    let position = position.unwrap_or(ranked.len() - 1);

    ranked[..=position].rotate_right(1);
    ranked[0] = first;
}

fn reason(model: &RequestCostModel<'_>, first: usize) -> SelectionReason {
    if model.candidates.len() == 1 {
        return SelectionReason::Only;
    }

    let missing = model.missing(first);
    let mut longest_prefix = first;
    let mut least = missing;
    let mut most = missing;
    for index in 0..model.candidates.len() {
        let other = model.missing(index);
        if other < least {
            least = other;
            longest_prefix = index;
        }
        most = most.max(other);
    }

    if missing - least > model.near_tie_tokens() {
        SelectionReason::Spill {
            from: longest_prefix,
        }
    } else if most > missing {
        SelectionReason::Prefix
    } else {
        SelectionReason::Load
    }
}

/// See [`Selection::costs`].
fn reported_costs(ranked: &[usize], reason: SelectionReason, costs: &[Cost]) -> Vec<(usize, Cost)> {
    let mut reported: Vec<usize> = ranked.iter().take(COSTS_REPORTED).copied().collect();
    if let SelectionReason::Spill { from } = reason
        && !reported.contains(&from)
    {
        reported.push(from);
    }
    reported
        .into_iter()
        .map(|index| (index, costs[index]))
        .collect()
}
