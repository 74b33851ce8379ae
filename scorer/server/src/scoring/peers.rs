//! How much of a prompt other clusters hold, estimated from their samples of keys.

use std::collections::BTreeSet;

use proto_api::v1;
use proto_model::KeySpace;

use super::answer::Row;
use super::keys::{KeyPlan, KeySource, plans};
use crate::key_sample::sampled;
use crate::peer_samples::{MatchBounds, PeerSample, PeerSamples, SampledPrompt};
use crate::resolve::Target;
use crate::tokenize::Prepared;
use crate::view::Warnings;

/// The most key spaces in which a prompt is hashed for peers.
const PLANS_MAX: usize = 4;

pub(super) struct PeerLookup<'a> {
    samples: &'a PeerSamples,
    /// The ways in which peers may have keyed the prompt.
    plans: Vec<KeyPlan>,
}

impl<'a> PeerLookup<'a> {
    pub(super) fn new(samples: &'a PeerSamples, target: &Target, prepared: &Prepared) -> Self {
        let spaces = samples.spaces(&target.model, |space| target.fits(space));
        let plans = if spaces.is_empty() || prepared.bypasses_cache() {
            Vec::new()
        } else {
            let spaces = Vec::from_iter(spaces.into_iter().take(PLANS_MAX));
            plans(target, &spaces, prepared).unwrap_or_default()
        };
        Self { samples, plans }
    }

    /// Whether any peer has all the sampled keys of the part that has been tokenised.
    pub(super) fn may_hold_more(&self, source: &KeySource<'_>) -> bool {
        self.plans.iter().any(|plan| {
            let prompt = sampled_prompt(plan, source);
            let peers = self.samples.all();
            peers.iter().any(|peer| peer.bounds(&prompt).most.is_none())
        })
    }

    /// A row for each peer with a match, best first. `own` are the rows of this cluster.
    pub(super) fn scores(&self, source: &KeySource<'_>, own: &[Row]) -> Vec<v1::EndpointScore> {
        if self.plans.is_empty() {
            return Vec::new();
        }

        let own_tokens = own.iter().map(Row::reusable_tokens).max().unwrap_or(0);
        let mut rows = Vec::new();
        for plan in &self.plans {
            let prompt = sampled_prompt(plan, source);
            for peer in self.samples.all().iter() {
                rows.extend(score_of(
                    peer,
                    &prompt,
                    &plan.space,
                    source.prepared,
                    own_tokens,
                ));
            }
        }

        // A peer that matches under several self.plans is listed with its longest match.
        rows.sort_by_key(|row| std::cmp::Reverse(row.matched_tokens));
        let mut listed = BTreeSet::new();
        rows.retain(|row| listed.insert(row.cluster.clone()));
        rows
    }
}

/// The peer's estimated match; `None` without one. `own_tokens` is this cluster's longest match.
fn score_of(
    peer: &PeerSample,
    prompt: &SampledPrompt,
    space: &KeySpace,
    prepared: &Prepared,
    own_tokens: u32,
) -> Option<v1::EndpointScore> {
    let block_size = space.block_size;
    let tokens = |blocks: u32| blocks.saturating_mul(block_size);

    // The match ends somewhere between the bounds. But without a key that this cluster lacks, a
    // guess would send requests away for a prefix that all clusters hold.
    let MatchBounds { least, most } = peer.bounds(prompt);
    let matched_blocks = if tokens(least.saturating_sub(1)) > own_tokens {
        least.midpoint(most.unwrap_or(prompt.blocks))
    } else {
        least
    };
    if matched_blocks == 0 {
        return None;
    }

    let prompt_tokens = prepared
        .prompt_tokens()
        .unwrap_or_else(|| tokens(prompt.blocks));
    let reusable_blocks = prepared.reusable_tokens().unwrap_or(u32::MAX) / block_size;
    let reusable_tokens = tokens(matched_blocks.min(reusable_blocks));
    Some(v1::EndpointScore {
        cluster: peer.name.clone(),
        address: peer.url.clone(),
        matched_blocks,
        matched_tokens: tokens(matched_blocks),
        reusable_tokens,
        by_medium: Some(v1::MediumTokens {
            gpu: reusable_tokens,
            ..Default::default()
        }),
        score: (f64::from(reusable_tokens) / f64::from(prompt_tokens.max(1))).min(1.0),
        trust: v1::Trust::Estimated.into(),
        block_size,
        profile: v1::Profile::from(space.profile).into(),
        ..Default::default()
    })
}

fn sampled_prompt(plan: &KeyPlan, source: &KeySource<'_>) -> SampledPrompt {
    let mut all = Vec::new();
    source.fill(plan, &mut Warnings::default(), &mut all);

    let keys = all
        .iter()
        .zip(0..)
        .filter_map(|(key, index)| Some((sampled(*key)?, index)));
    SampledPrompt {
        keys: keys.collect(),
        blocks: all.len() as u32,
    }
}
