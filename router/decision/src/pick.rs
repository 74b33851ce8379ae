//! Collects scores and load of the eligible endpoints and calls the picker.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use router_discovery::PoolEndpoint;
use router_picker::{Ask, Candidate, Cost, PickError, Reason, share_of_others};

use crate::ask::ScoredPrompt;
use crate::in_flight::InFlightGuard;
use crate::model::hash_of;
use crate::sent_prompts::{hashes_of, rounded_up};
use crate::{Decider, Refused, RefusedKind};

/// Where a request goes, and why.
pub(crate) struct Choice<'a> {
    pub(crate) endpoint: &'a PoolEndpoint,
    /// One of [`PICK_REASONS`](crate::PICK_REASONS).
    pub(crate) reason: &'static str,
    /// The endpoint, then fallbacks, each with the tokens that it need not compute.
    pub(crate) predicted: Vec<(SocketAddr, u32)>,
    /// The endpoint, the next best one, and some more.
    pub(crate) considered: Vec<Considered>,
    pub(crate) eligible: usize,
    /// Tokens of the prompt that the endpoint does not hold.
    missing_tokens: u32,
    pub(crate) in_flight: InFlightGuard,
    /// Counts the request at its prefill endpoint, if it has one.
    pub(crate) prefill: Option<InFlightGuard>,
}

/// An endpoint that the request could have gone to.
pub(crate) struct Considered {
    pub(crate) address: SocketAddr,
    pub(crate) candidate: Candidate,
    pub(crate) cost: Cost,
}

impl Decider {
    /// Chooses, and counts the request as sent there.
    pub(crate) fn pick<'a>(
        &self,
        request_id: &str,
        priority: i32,
        scored: &ScoredPrompt,
        eligible: &[&'a Arc<PoolEndpoint>],
    ) -> Result<Choice<'a>, Refused> {
        let prompt = &scored.prefix_hashes;
        let mut records = self.in_flight.lock();
        let held = eligible.iter().map(|at| scored.prefix_at(at.address));
        let held: Vec<_> = held.collect();
        let most_held = held.iter().map(|(_, share)| *share).fold(0.0, f64::max);
        let candidates: Vec<_> = eligible
            .iter()
            .zip(held)
            .map(|(endpoint, held)| {
                let address = endpoint.address;
                let (load, sampled_at) = self.loads.sampled(&address).unzip();
                let is_indexed = || scored.is_indexed(address);
                let in_flight = records.in_flight(address, sampled_at);
                let mut sent_share = records.sent_share(address, prompt, is_indexed);
                let unannounced = (sent_share - held.1) * f64::from(scored.prompt_tokens);
                // The endpoint is still computing its copy of the prefix.
                if unannounced > 0.0 && unannounced <= in_flight.prefill_tokens as f64 {
                    sent_share = rounded_up(sent_share, most_held);
                }
                let (reusable_tokens, prefix) = scored.or_sent(held, sent_share);
                Candidate {
                    load,
                    in_flight,
                    reusable_tokens,
                    prefix,
                }
            })
            .collect();
        let decision = self.decisions.fetch_add(1, Ordering::Relaxed);
        let random_seed = || hash_of(&(request_id, decision.wrapping_add(1)));
        let seed = scored.seed.unwrap_or_else(random_seed);
        let ask = Ask {
            prompt_tokens: scored.prompt_tokens,
            priority,
            seed,
            choices: self.settings.choices,
            others: share_of_others(&candidates),
        };
        let pick = router_picker::pick(&self.settings.policy, &ask, &candidates);
        let pick = pick.map_err(|refusal| {
            let kind = match refusal {
                PickError::NoCandidates => RefusedKind::NoEndpoint,
                PickError::Saturated => RefusedKind::Saturated,
            };
            Refused::new(kind, refusal.to_string())
        })?;
        let first = pick.ranked[0];
        let reusable = candidates[first].reusable_tokens;
        let missing_tokens = scored.prompt_tokens.saturating_sub(reusable);
        let ranked = pick.ranked.iter().map(|at| eligible[*at].address);
        let considered = pick.costs.into_iter().map(|(at, cost)| Considered {
            address: eligible[at].address,
            candidate: candidates[at],
            cost,
        });
        Ok(Choice {
            endpoint: eligible[first],
            reason: match pick.reason {
                Reason::Prefix => "prefix",
                Reason::Load => "load",
                Reason::Spill { .. } => "spill",
                Reason::Only => "only",
            },
            predicted: ranked
                .map(|address| (address, scored.prefix_at(address).0))
                .collect(),
            considered: considered.collect(),
            eligible: eligible.len(),
            missing_tokens,
            in_flight: records.send(
                eligible[first].address,
                u64::from(missing_tokens),
                hashes_of(prompt),
            ),
            prefill: None,
        })
    }

    /// Picks a prefill endpoint if the chosen endpoint lacks much of the prompt.
    pub(crate) fn pick_prefill(
        &self,
        request_id: &str,
        scored: &ScoredPrompt,
        choice: &mut Choice<'_>,
        endpoints: &[&Arc<PoolEndpoint>],
    ) {
        let threshold = self.settings.prefill_threshold;
        if threshold == 0 || choice.missing_tokens < threshold {
            return;
        }
        let mut others = endpoints.to_vec();
        others.retain(|endpoint| endpoint.address != choice.endpoint.address);
        if let Ok(prefill) = self.pick(request_id, 0, scored, &others) {
            choice.in_flight.prefilled_elsewhere();
            choice.prefill = Some(prefill.in_flight);
            self.stats.prefills.inc();
        }
    }
}
