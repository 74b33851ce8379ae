//! Turns a peer cluster into one routing candidate. Its cost is that of its average engine, plus the network
//! delay.

use std::time::Duration;

use pool_load::{InFlightLoad, Policy};

use crate::candidate::{Candidate, share_of_others};
use crate::cost::{Cost, RequestCostModel, mean};

/// The round trips until a peer's first token. Unused connections are soon closed, so a request may
/// need one each for TCP, TLS and itself, and two for TCP's slow start with a body of 50 KB. Longer
/// prompts need a few more, but also save far more.
const ROUND_TRIPS: u32 = 5;

/// What leaving the cluster costs beside the round trips: a second decision, and a load that is
/// older and only a mean. It keeps requests local where the difference is small.
const CROSSING: Duration = Duration::from_millis(50);

impl Candidate {
    /// Turns the candidate of a cluster of `ranks` into that of its mean rank. `load` must be the
    /// mean already. `own` are the candidates of this picker's cluster.
    pub fn spread_over(&mut self, ranks: u32, round_trip: Duration, own: &[Candidate]) {
        let sent = self.in_flight;
        let ranks = ranks.max(1);
        let each = |tokens: u64| tokens / u64::from(ranks);

        self.delay = ROUND_TRIPS * round_trip + CROSSING;
        self.in_flight = InFlightLoad {
            requests: sent.requests / ranks,
            context_tokens: each(sent.context_tokens),
            at_scrape: sent.at_scrape / ranks,
            since_scrape: sent.since_scrape / ranks,
            prefills: sent.prefills / ranks,
            prefill_context_tokens: each(sent.prefill_context_tokens),
            prefill_tokens: each(sent.prefill_tokens),
            prefill_work: each(sent.prefill_work),
            // The conversations of the peer's own clients are unknown, so its caches would seem empty.
            live_tokens: mean(own.iter().map(|engine| engine.in_flight.live_tokens)),
            // Times to the first token there include its queues and the way.
            speed: Default::default(),
            ..sent
        };
    }

    /// Whether the candidate is an engine of this picker's cluster.
    pub(crate) fn is_local(&self) -> bool {
        self.delay.is_zero()
    }
}

/// Lets a request leave only for an earlier first token, not for a smaller batch. A peer that is no
/// sooner than an unsaturated local engine costs at least what the cheapest of those costs, plus the
/// way.
pub(crate) fn prefer_local(policy: &Policy, model: &RequestCostModel<'_>, costs: &mut [Cost]) {
    let candidates = model.candidates;
    if candidates.iter().all(Candidate::is_local) {
        return;
    }
    let ttft = |index: usize, cost: &Cost| cost.wait + model.seconds(model.really_missing(index));

    let mut soonest = f64::INFINITY;
    let mut cheapest = f64::INFINITY;
    for (index, (candidate, cost)) in candidates.iter().zip(&*costs).enumerate() {
        if candidate.is_local()
            && candidate
                .load
                .is_none_or(|load| !policy.is_saturated(&load))
        {
            soonest = soonest.min(ttft(index, cost));
            cheapest = cheapest.min(cost.total());
        }
    }

    for (index, (candidate, cost)) in candidates.iter().zip(costs).enumerate() {
        if !candidate.is_local() && ttft(index, cost) >= soonest {
            cost.wait += (cheapest + candidate.delay.as_secs_f64() - cost.total()).max(0.0);
        }
    }
}

/// [`share_of_others`] in this cluster alone; `None` without peers. Nearly all requests of a peer
/// are others', which says nothing about the pickers here.
pub(crate) fn local_share_of_others(candidates: &[Candidate]) -> Option<f64> {
    if candidates.iter().all(Candidate::is_local) {
        return None;
    }

    let local = Vec::from_iter(candidates.iter().copied().filter(Candidate::is_local));
    Some(share_of_others(&local))
}

#[cfg(test)]
mod tests {
    use pool_load::Load;

    use super::*;
    use crate::{SelectionRequest, select};

    /// Whether a prompt of 4,000 tokens leaves an engine for a cluster that has been sent 50 such.
    fn leaves(waiting: u32, ranks: u32, prefix: f64) -> bool {
        let own = Candidate {
            load: Some(Load {
                waiting,
                ..Load::default()
            }),
            ..Candidate::default()
        };
        let mut far = Candidate {
            load: Some(Load::default()),
            in_flight: InFlightLoad {
                requests: 50,
                prefill_work: 50 * 4_000,
                ..InFlightLoad::default()
            },
            prefix,
            ..Candidate::default()
        };
        far.spread_over(ranks, Duration::from_millis(40), &[own]);
        let request = SelectionRequest {
            prompt_tokens: 4_000,
            priority: 0,
            seed: 1,
            choices: 1,
            others: 0.0,
        };
        select(&Policy::default(), &request, &[own, far])
            .unwrap()
            .ranked
            == [1]
    }

    #[test]
    fn peer_is_chosen_only_if_the_gain_exceeds_the_network_cost() {
        assert!(!leaves(0, 1_000, 0.0) && !leaves(0, 1_000, 0.5));
        assert!(leaves(0, 1_000, 0.9) && leaves(4, 1_000, 0.0));
        assert!(!leaves(4, 2, 0.5));
    }

    #[test]
    fn cached_prompt_goes_to_a_far_peer_only_if_that_pays_for_a_new_connection() {
        let idle = Candidate {
            load: Some(Load::default()),
            ..Candidate::default()
        };

        for (round_trip_ms, prompt_tokens, expected) in [
            (2, 2_000, true),
            (30, 4_000, true),
            (80, 2_000, false),
            (80, 8_000, true),
            (200, 4_000, false),
            (200, 9_000, false),
            (200, 30_000, true),
        ] {
            let mut peer = Candidate {
                prefix: 1.0,
                ..idle
            };
            peer.spread_over(1, Duration::from_millis(round_trip_ms), &[idle]);
            let request = SelectionRequest {
                prompt_tokens,
                priority: 0,
                seed: 1,
                choices: 1,
                others: 0.0,
            };

            let selection = select(&Policy::default(), &request, &[idle, peer]).unwrap();

            let leaves = selection.ranked == [1];
            assert_eq!(leaves, expected, "{prompt_tokens} at {round_trip_ms} ms");
        }
    }

    /// How many of 100 new prompts leave an engine for nine clusters that run a request each.
    fn crossings(waiting: u32, running: u32, kv_usage: f64) -> usize {
        let with = |waiting, running, kv_usage| Candidate {
            load: Some(Load {
                waiting,
                running,
                kv_usage,
                ..Load::default()
            }),
            ..Candidate::default()
        };
        let mut all = [with(0, 1, 0.0); 10];
        for peer in &mut all {
            peer.spread_over(1, Duration::from_millis(40), &[]);
        }
        all[0] = with(waiting, running, kv_usage);
        let crosses = |seed: &u64| {
            let request = SelectionRequest {
                prompt_tokens: 4_000,
                priority: 0,
                seed: *seed,
                choices: 1,
                others: share_of_others(&all),
            };
            select(&Policy::default(), &request, &all).unwrap().ranked != [0]
        };
        (0..100).filter(crosses).count()
    }

    #[test]
    fn new_prompts_stay_local_until_engines_queue_or_saturate() {
        assert_eq!([crossings(0, 0, 0.0), crossings(0, 30, 0.5)], [0, 0]);
        assert_eq!([crossings(3, 30, 0.5), crossings(0, 30, 0.82)], [100, 100]);
    }
}
