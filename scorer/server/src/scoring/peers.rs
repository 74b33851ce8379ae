//! How much of a prompt other clusters hold, estimated from their samples of keys.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use proto_api::v1;
use proto_model::{BlockKey, KeySpace};

use super::answer::ScoredEndpoint;
use super::keys::{BlockKeyScheme, PromptKeySource, plans};
use crate::error::ScoreError;
use crate::models::PreparedPrompt;
use crate::peers::{CURRENT_AGE_MAX, MatchBounds, PeerSample, PeerSamples};
use crate::resolve::ResolvedModelNames;
use crate::view::Warnings;

/// The most ways in which a prompt is hashed for peers.
const PLANS_MAX: usize = 16;

pub(super) struct PeerLookup {
    peers: Arc<Vec<Arc<PeerSample>>>,
    /// In the order of `peers`.
    statuses: Vec<v1::PeerStanding>,
    /// For each peer, its key spaces that fit the query.
    spaces: Vec<Vec<Arc<KeySpace>>>,
    /// The ways in which peers may have keyed the prompt.
    plans: Vec<BlockKeyScheme>,
}

impl PeerLookup {
    /// Warns of the peers that the answer cannot speak for.
    pub(super) fn new(
        samples: &PeerSamples,
        target: &ResolvedModelNames,
        prepared: &PreparedPrompt,
        warnings: &mut Warnings,
    ) -> Self {
        let mut lookup = Self {
            peers: samples.all(),
            statuses: Vec::new(),
            spaces: Vec::new(),
            plans: Vec::new(),
        };
        if lookup.peers.is_empty() {
            return lookup;
        }

        // Another cluster may index the model under a name that is an alias here.
        let aliases = target
            .configured
            .iter()
            .filter(|model| model.name == target.queried)
            .flat_map(|model| &model.aliases);
        let names: Vec<_> = aliases
            .chain([&target.queried])
            .map(String::as_str)
            .collect();

        lookup.statuses = lookup
            .peers
            .iter()
            .map(|peer| peer.status(&names))
            .collect();
        warn_of_lost(&lookup.statuses, warnings);
        warn_of_incomplete(&lookup.statuses, warnings);

        if !prepared.bypasses_cache() {
            lookup.spaces = lookup
                .peers
                .iter()
                .map(|peer| peer.spaces(&names, |space| target.fits(space)))
                .collect();
            let spaces = lookup.spaces.iter().flatten().cloned().collect();
            lookup.plans = peer_plans(target, spaces, prepared, warnings);
        }
        lookup
    }

    /// Whether the prompt can be compared with the blocks of any peer.
    pub(super) fn can_match(&self) -> bool {
        !self.plans.is_empty()
    }

    pub(super) fn into_statuses(self) -> Vec<v1::PeerStanding> {
        self.statuses
    }

    /// Whether any peer has all the sampled keys of the part that has been tokenised.
    pub(super) fn may_hold_more(&self, source: &PromptKeySource<'_>) -> bool {
        self.plans.iter().any(|plan| {
            let prompt = prompt_keys(plan, source);
            let size = plan.space.block_size;
            self.with_block_size(size)
                .any(|(peer, _)| peer.bounds(&prompt, size).most.is_none())
        })
    }

    fn with_block_size(
        &self,
        size: u32,
    ) -> impl Iterator<Item = (&Arc<PeerSample>, &v1::PeerStanding)> {
        let peers = self.peers.iter().zip(&self.statuses).zip(&self.spaces);
        peers
            .filter(move |(_, spaces)| spaces.iter().any(|space| space.block_size == size))
            .map(|(peer, _)| peer)
    }

    /// A score for each peer with a match, best first. `own` are the scores of this cluster.
    pub(super) fn scores(
        &self,
        source: &PromptKeySource<'_>,
        own: &[ScoredEndpoint],
    ) -> Vec<v1::EndpointScore> {
        if self.plans.is_empty() {
            return Vec::new();
        }

        let own_tokens = own.iter().map(ScoredEndpoint::tokens_comparable_to_peers);
        let own_tokens = own_tokens.max().unwrap_or(0);
        let mut scored_endpoints = Vec::new();
        for plan in &self.plans {
            let prompt = prompt_keys(plan, source);
            for (peer, status) in self.with_block_size(plan.space.block_size) {
                let Some(mut scored) =
                    score_of(peer, &prompt, &plan.space, source.prepared, own_tokens)
                else {
                    continue;
                };
                if status.state() == v1::PeerState::Lost {
                    scored.unheard_ms = status.age_ms;
                }
                scored_endpoints.push(scored);
            }
        }

        // A peer that matches under several plans is listed with its longest match.
        scored_endpoints.sort_by_key(|scored| std::cmp::Reverse(scored.matched_tokens));
        if self.plans.len() > 1 {
            let mut listed = BTreeSet::new();
            scored_endpoints.retain(|scored| listed.insert(scored.cluster.clone()));
        }
        scored_endpoints
    }
}

fn warn_of_lost(statuses: &[v1::PeerStanding], warnings: &mut Warnings) {
    let lost: Vec<_> = statuses
        .iter()
        .filter(|peer| peer.state() == v1::PeerState::Lost)
        .map(|peer| peer.cluster.as_str())
        .collect();
    if !lost.is_empty() {
        warnings.push(format!(
            "lost peers, whose matches are old or missing: {}; see kvatlas doctor",
            lost.join(", ")
        ));
    }
}

fn warn_of_incomplete(statuses: &[v1::PeerStanding], warnings: &mut Warnings) {
    let incomplete: Vec<_> = statuses
        .iter()
        .filter(|peer| peer.state() != v1::PeerState::Lost)
        .filter_map(|peer| Some(format!("{} ({})", peer.cluster, caveat_of(peer)?)))
        .collect();
    if !incomplete.is_empty() {
        warnings.push(format!(
            "peers whose matches may be missing: {}; see kvatlas doctor",
            incomplete.join(", ")
        ));
    }
}

fn caveat_of(peer: &v1::PeerStanding) -> Option<String> {
    let age = Duration::from_millis(peer.age_ms);
    if age > CURRENT_AGE_MAX {
        return Some(format!("its sample is {} s old", age.as_secs()));
    }
    peer.engines?.caveat()
}

/// Plans each block size alone, so that a peer whose blocks do not fit the query hides no other peer.
fn peer_plans(
    target: &ResolvedModelNames,
    spaces: BTreeSet<Arc<KeySpace>>,
    prepared: &PreparedPrompt,
    warnings: &mut Warnings,
) -> Vec<BlockKeyScheme> {
    let mut by_size: BTreeMap<u32, Vec<_>> = BTreeMap::new();
    for space in spaces {
        by_size.entry(space.block_size).or_default().push(space);
    }

    let mut all = Vec::new();
    for (size, spaces) in by_size {
        let reason = match plans(target, &spaces, prepared) {
            Ok(more) if all.len() + more.len() <= PLANS_MAX => {
                all.extend(more);
                continue;
            }
            Ok(_) => format!("a prompt is hashed in at most {PLANS_MAX} ways"),
            Err(ScoreError::UnknownBlockSize { given, .. }) => {
                format!("the keys are of {given} tokens")
            }
            Err(error) => error.to_string(),
        };
        warnings.push(format!(
            "the peers' blocks of {size} tokens are left out: {reason}"
        ));
    }
    all
}

/// The peer's estimated match; `None` without one. `own_tokens` is this cluster's longest match.
fn score_of(
    peer: &PeerSample,
    prompt: &[BlockKey],
    space: &KeySpace,
    prepared: &PreparedPrompt,
    own_tokens: u32,
) -> Option<v1::EndpointScore> {
    let block_size = space.block_size;
    let prompt_blocks = prompt.len() as u32;
    let tokens = |blocks: u32| blocks.saturating_mul(block_size);

    // The match ends somewhere between the bounds. But without a key that this cluster lacks, a
    // guess would send requests away for a prefix that all clusters hold.
    let MatchBounds { least, most } = peer.bounds(prompt, block_size);
    let matched_blocks = if tokens(least.saturating_sub(1)) > own_tokens {
        least.midpoint(most.unwrap_or(prompt_blocks))
    } else {
        least
    };
    if matched_blocks == 0 {
        return None;
    }

    let prompt_tokens = prepared
        .prompt_tokens()
        .unwrap_or_else(|| tokens(prompt_blocks));
    let reusable_blocks = prepared.reusable_tokens().unwrap_or(u32::MAX) / block_size;
    let reusable_tokens = tokens(matched_blocks.min(reusable_blocks));
    let scored = v1::EndpointScore {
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
    };
    Some(scored.weighted(f64::from(reusable_tokens)))
}

fn prompt_keys(plan: &BlockKeyScheme, source: &PromptKeySource<'_>) -> Vec<BlockKey> {
    let mut keys = Vec::new();
    source.fill(plan, &mut Warnings::default(), &mut keys);
    keys
}
