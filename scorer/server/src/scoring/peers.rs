//! How much of a prompt other clusters hold, estimated from their samples of keys.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use hashbrown::HashSet;
use parking_lot::RwLock;
use proto_api::v1;
use proto_model::KeySpace;

use super::keys::{KeyPlan, KeySource, plans};
use super::{Row, Target, Warnings};
use crate::relay::{KEYS_MAX, SPACES_MAX, sampled};
use crate::tokenize::Prepared;

/// A sample that has not been confirmed for this long is not used.
const USED_FOR: Duration = Duration::from_secs(60);

/// The most key spaces in which a prompt is hashed for peers.
const PLANS_MAX: usize = 4;

/// The samples of all peers.
#[derive(Debug, Default)]
pub struct PeerSamples(Vec<Arc<PeerSample>>);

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

impl PeerSample {
    pub fn apply(&self, sample: &v1::KeySample) {
        let stored = sample.stored.iter().copied();
        // A whole sample is large, and queries must not wait for it.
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
            let room = KEYS_MAX - copy.keys.len();
            copy.keys.extend(stored.take(room));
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

    /// The blocks up to the last of the leading sampled keys that the peer holds, and those before
    /// the first that it lacks. `marks` are the prompt's sampled keys with their positions.
    fn bounds(&self, marks: &[(u32, u32)]) -> (u32, Option<u32>) {
        let copy = self.copy.read();
        let is_used = copy.read_at.is_some_and(|at| at.elapsed() < USED_FOR);
        if !is_used || copy.keys.is_empty() {
            return (0, Some(0));
        }
        let held = marks.iter().take_while(|(key, _)| copy.keys.contains(key));
        let (held, lacking) = marks.split_at(held.count());
        let least = held.last().map_or(0, |(_, at)| at + 1);
        (least, lacking.first().map(|(_, at)| *at))
    }
}

impl PeerSamples {
    /// Empty samples for these names and URLs.
    pub fn new(peers: impl IntoIterator<Item = (String, String)>) -> Self {
        let sample = |(name, url)| {
            let copy = RwLock::default();
            Arc::new(PeerSample { name, url, copy })
        };
        Self(peers.into_iter().map(sample).collect())
    }

    pub fn iter(&self) -> impl Iterator<Item = &Arc<PeerSample>> {
        self.0.iter()
    }

    pub(super) fn are_empty(&self) -> bool {
        self.iter().all(|peer| peer.copy.read().keys.is_empty())
    }

    pub(super) fn know_model(&self, model: &str) -> bool {
        let mut peers = self.iter();
        peers.any(|peer| peer.copy.read().spaces.contains_key(model))
    }

    /// The ways in which peers may have keyed the prompt.
    pub(super) fn plans(&self, target: &Target<'_>, prepared: &Prepared) -> Vec<KeyPlan> {
        let mut spaces = BTreeSet::new();
        for peer in self.iter() {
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

    /// Whether a peer lacks none of the sampled keys of what has been tokenised.
    pub(super) fn may_hold_more(&self, plans: &[KeyPlan], source: &KeySource<'_>) -> bool {
        plans.iter().any(|plan| {
            let (marks, _) = marks(plan, source);
            self.iter().any(|peer| peer.bounds(&marks).1.is_none())
        })
    }

    /// A row for each peer with a match, best first. `own` are the rows of this cluster.
    pub(super) fn scores(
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
            let (marks, blocks) = marks(plan, source);
            let block_size = plan.space.block_size;
            let tokens = |blocks: u32| blocks.saturating_mul(block_size);
            let prompt_tokens = source.prepared.prompt_tokens();
            let prompt_tokens = prompt_tokens.unwrap_or_else(|| tokens(blocks));
            for peer in self.iter() {
                let (least, most) = peer.bounds(&marks);
                // The match ends somewhere between the two. But without a key that this cluster
                // lacks, a guess would send requests away for a prefix that all clusters hold.
                let matched_blocks = match tokens(least.saturating_sub(1)) > own_tokens {
                    true => least.midpoint(most.unwrap_or(blocks)),
                    false => least,
                };
                let reusable = source.prepared.reusable_tokens().unwrap_or(u32::MAX);
                let reusable_tokens = tokens(matched_blocks.min(reusable / block_size));
                rows.extend((matched_blocks > 0).then(|| v1::EndpointScore {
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
                    profile: v1::Profile::from(plan.space.profile).into(),
                    ..Default::default()
                }));
            }
        }
        rows.sort_by_key(|row| std::cmp::Reverse(row.matched_tokens));
        let mut listed = BTreeSet::new();
        rows.retain(|row| listed.insert(row.cluster.clone()));
        rows
    }
}

/// The prompt's sampled keys with their positions, and the number of all its blocks.
fn marks(plan: &KeyPlan, source: &KeySource<'_>) -> (Vec<(u32, u32)>, u32) {
    let mut keys = Vec::new();
    source.fill(plan, &mut Warnings::default(), &mut keys);
    let marks = keys.iter().zip(0..);
    let marks = marks.filter_map(|(key, at)| Some((sampled(*key)?, at)));
    (marks.collect(), keys.len() as u32)
}
