//! How much of a prompt other clusters hold, estimated from their samples of keys.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use arc_swap::ArcSwap;
use hashbrown::HashSet;
use parking_lot::RwLock;
use proto_api::v1;
use proto_model::KeySpace;

use crate::key_sample::{KEYS_MAX, SPACES_MAX, sampled};
use crate::scoring::keys::{KeyPlan, KeySource, plans};
use crate::scoring::{Row, Target, Warnings};
use crate::tokenize::Prepared;

/// A sample that has not been confirmed for this long is not used.
const SAMPLE_TTL: Duration = Duration::from_secs(60);

/// The most key spaces in which a prompt is hashed for peers.
const PLANS_MAX: usize = 4;

/// The samples of all peers.
#[derive(Debug, Default)]
pub struct PeerSamples(ArcSwap<Vec<Arc<PeerSample>>>);

/// This scorer's copy of a peer's sample.
#[derive(Debug)]
pub struct PeerSample {
    pub name: String,
    url: String,
    copy: RwLock<SampleCopy>,
}

#[derive(Debug, Default)]
struct SampleCopy {
    keys: HashSet<u32>,
    /// By base model.
    spaces: BTreeMap<String, Vec<Arc<KeySpace>>>,
    read_at: Option<Instant>,
}

/// A prompt's keys under one plan, as far as they can be in a sample.
struct SampledPrompt {
    /// The names of the sampled keys, each with its block's index.
    keys: Vec<(u32, u32)>,
    /// The number of all blocks.
    blocks: u32,
}

/// What a sample tells about the length of a peer's match, in blocks.
struct MatchBounds {
    /// Up to the last of the leading sampled keys that the peer holds.
    least: u32,
    /// Up to the first sampled key that the peer lacks; `None` if it lacks none.
    most: Option<u32>,
}

impl PeerSample {
    /// Takes a whole sample, or the changes since the last one.
    pub fn apply(&self, sample: &v1::KeySample) {
        let stored = sample.stored.iter().copied();
        // A whole sample is large, so its set is built before queries are locked out.
        let whole: Option<HashSet<_>> = sample
            .whole
            .then(|| stored.clone().take(KEYS_MAX).collect());

        let mut copy = self.copy.write();
        if let Some(whole) = whole {
            copy.keys = whole;
        } else {
            for key in &sample.removed {
                copy.keys.remove(key);
            }
            let capacity = KEYS_MAX - copy.keys.len();
            copy.keys.extend(stored.take(capacity));
        }

        if sample.whole || !sample.spaces.is_empty() {
            copy.spaces.clear();
            for space in sample.key_spaces().take(SPACES_MAX) {
                let of_model = copy.spaces.entry(space.model.clone()).or_default();
                of_model.push(Arc::new(space));
            }
        }
        copy.read_at = Some(Instant::now());
    }

    /// The number of keys, and how long ago they were confirmed; `None` before the first sample.
    pub fn size_and_age(&self) -> Option<(usize, Duration)> {
        let copy = self.copy.read();
        Some((copy.keys.len(), copy.read_at?.elapsed()))
    }

    fn bounds(&self, prompt: &SampledPrompt) -> MatchBounds {
        let copy = self.copy.read();
        let is_fresh = copy
            .read_at
            .is_some_and(|read_at| read_at.elapsed() < SAMPLE_TTL);
        if !is_fresh || copy.keys.is_empty() {
            return MatchBounds {
                least: 0,
                most: Some(0),
            };
        }

        let leading = prompt
            .keys
            .iter()
            .take_while(|(key, _)| copy.keys.contains(key));
        let (held, lacking) = prompt.keys.split_at(leading.count());
        MatchBounds {
            least: held.last().map_or(0, |(_, index)| index + 1),
            most: lacking.first().map(|(_, index)| *index),
        }
    }

    /// The peer's estimated match; `None` without one. `own_tokens` is this cluster's longest match.
    fn score(
        &self,
        prompt: &SampledPrompt,
        space: &KeySpace,
        prepared: &Prepared,
        own_tokens: u32,
    ) -> Option<v1::EndpointScore> {
        let block_size = space.block_size;
        let tokens = |blocks: u32| blocks.saturating_mul(block_size);

        // The match ends somewhere between the bounds. But without a key that this cluster lacks, a
        // guess would send requests away for a prefix that all clusters hold.
        let MatchBounds { least, most } = self.bounds(prompt);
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
            cluster: self.name.clone(),
            address: self.url.clone(),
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
}

impl PeerSamples {
    /// Replaces the peers by those with these names and URLs. A peer that stays keeps its sample.
    pub fn set(&self, peers: impl IntoIterator<Item = (String, String)>) {
        let before = self.all();
        let sample = |(name, url): (String, String)| {
            let kept = before
                .iter()
                .find(|peer| peer.name == name && peer.url == url);
            kept.cloned().unwrap_or_else(|| {
                let copy = RwLock::default();
                Arc::new(PeerSample { name, url, copy })
            })
        };
        self.0
            .store(Arc::new(peers.into_iter().map(sample).collect()));
    }

    pub fn all(&self) -> Arc<Vec<Arc<PeerSample>>> {
        self.0.load_full()
    }

    pub(crate) fn are_empty(&self) -> bool {
        let peers = self.0.load();
        peers.iter().all(|peer| peer.copy.read().keys.is_empty())
    }

    pub(crate) fn know_model(&self, model: &str) -> bool {
        let peers = self.0.load();
        peers
            .iter()
            .any(|peer| peer.copy.read().spaces.contains_key(model))
    }

    /// The ways in which peers may have keyed the prompt.
    pub(crate) fn plans(&self, target: &Target, prepared: &Prepared) -> Vec<KeyPlan> {
        let mut spaces = BTreeSet::new();
        for peer in self.0.load().iter() {
            let copy = peer.copy.read();
            let of_model = copy.spaces.get(&target.model).into_iter().flatten();
            spaces.extend(of_model.filter(|space| target.fits(space)).cloned());
        }
        if spaces.is_empty() || prepared.bypasses_cache() {
            return Vec::new();
        }

        let spaces = Vec::from_iter(spaces.into_iter().take(PLANS_MAX));
        plans(target, &spaces, prepared).unwrap_or_default()
    }

    /// Whether any peer has all the sampled keys of the part that has been tokenised.
    pub(crate) fn may_hold_more(&self, plans: &[KeyPlan], source: &KeySource<'_>) -> bool {
        plans.iter().any(|plan| {
            let prompt = SampledPrompt::of(plan, source);
            let peers = self.0.load();
            peers.iter().any(|peer| peer.bounds(&prompt).most.is_none())
        })
    }

    /// A row for each peer with a match, best first. `own` are the rows of this cluster.
    pub(crate) fn scores(
        &self,
        plans: &[KeyPlan],
        source: &KeySource<'_>,
        own: &[Row],
    ) -> Vec<v1::EndpointScore> {
        if plans.is_empty() {
            return Vec::new();
        }

        let own_tokens = own.iter().map(Row::reusable_tokens).max().unwrap_or(0);
        let mut rows = Vec::new();
        for plan in plans {
            let prompt = SampledPrompt::of(plan, source);
            for peer in self.0.load().iter() {
                rows.extend(peer.score(&prompt, &plan.space, source.prepared, own_tokens));
            }
        }

        // A peer that matches under several plans is listed with its longest match.
        rows.sort_by_key(|row| std::cmp::Reverse(row.matched_tokens));
        let mut listed = BTreeSet::new();
        rows.retain(|row| listed.insert(row.cluster.clone()));
        rows
    }
}

impl SampledPrompt {
    fn of(plan: &KeyPlan, source: &KeySource<'_>) -> Self {
        let mut all = Vec::new();
        source.fill(plan, &mut Warnings::default(), &mut all);

        let keys = all
            .iter()
            .zip(0..)
            .filter_map(|(key, index)| Some((sampled(*key)?, index)));
        Self {
            keys: keys.collect(),
            blocks: all.len() as u32,
        }
    }
}
