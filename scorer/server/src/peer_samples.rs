//! This scorer's copies of the samples of keys that other clusters hold.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use arc_swap::ArcSwap;
use hashbrown::HashSet;
use parking_lot::RwLock;
use proto_api::v1;
use proto_model::KeySpace;

use crate::key_sample::{KEYS_MAX, SPACES_MAX};

/// A sample that has not been confirmed for this long is not used.
const SAMPLE_TTL: Duration = Duration::from_secs(60);

/// The samples of all peers.
#[derive(Debug, Default)]
pub struct PeerSamples(ArcSwap<Vec<Arc<PeerSample>>>);

/// This scorer's copy of a peer's sample.
#[derive(Debug)]
pub struct PeerSample {
    pub name: String,
    pub(crate) url: String,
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
pub(crate) struct SampledPrompt {
    /// The names of the sampled keys, each with its block's index.
    pub(crate) keys: Vec<(u32, u32)>,
    /// The number of all blocks.
    pub(crate) blocks: u32,
}

/// What a sample tells about the length of a peer's match, in blocks.
pub(crate) struct MatchBounds {
    /// Up to the last of the leading sampled keys that the peer holds.
    pub(crate) least: u32,
    /// Up to the first sampled key that the peer lacks; `None` if it lacks none.
    pub(crate) most: Option<u32>,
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

    pub(crate) fn bounds(&self, prompt: &SampledPrompt) -> MatchBounds {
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

    /// The wanted key spaces of a base model, each once.
    pub(crate) fn spaces(
        &self,
        model: &str,
        is_wanted: impl Fn(&KeySpace) -> bool,
    ) -> BTreeSet<Arc<KeySpace>> {
        let mut spaces = BTreeSet::new();
        for peer in self.0.load().iter() {
            let copy = peer.copy.read();
            let of_model = copy.spaces.get(model).into_iter().flatten();
            spaces.extend(of_model.filter(|space| is_wanted(space)).cloned());
        }
        spaces
    }
}
