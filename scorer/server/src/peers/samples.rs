//! This scorer's copies of the samples of keys that other clusters hold.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use hashbrown::HashSet;
use parking_lot::RwLock;
use proto_api::v1;
use proto_model::KeySpace;
use tokio::time::Instant;

use super::key_sample::{KEYS_MAX, SPACES_MAX};

/// A sample that has not been confirmed for this long is not used.
const SAMPLE_TTL: Duration = Duration::from_secs(60);

/// A peer is lost when its sample is this much overdue. That outlasts a change to its next scorer.
const OVERDUE_MAX: Duration = Duration::from_secs(10);

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// A whole sample is followed by a pause, so that whole samples take at most this much of the link.
const WHOLE_BYTES_PER_SECOND: f64 = 500e3;

/// The samples of all peers.
#[derive(Debug, Default)]
pub struct PeerSamples(ArcSwap<Vec<Arc<PeerSample>>>);

/// This scorer's copy of a peer's sample.
#[derive(Debug)]
pub struct PeerSample {
    pub name: String,
    pub(crate) url: String,
    listed_at: Instant,
    copy: RwLock<SampleCopy>,
}

#[derive(Debug, Default)]
struct SampleCopy {
    keys: HashSet<u32>,
    /// By base model.
    spaces: BTreeMap<String, Vec<Arc<KeySpace>>>,
    /// The keys of `spaces` that each further name stands for.
    stored_names: BTreeMap<String, Vec<String>>,
    /// The keys of `spaces` whose names the peer tells.
    named_models: HashSet<String>,
    read_at: Option<Instant>,
    /// From `read_at` until the next read is due.
    pause: Duration,
}

/// The model of a query, as peers are searched for it.
#[derive(Default)]
pub(crate) struct WantedModel<'a> {
    /// The queried name, and its aliases.
    pub(crate) names: Vec<&'a str>,
    /// The stored name here. It counts at peers that do not tell its names, such as those of 0.2.0.
    pub(crate) stored_here: Option<&'a str>,
}

impl SampleCopy {
    fn set_names(&mut self, models: &[v1::ModelNames]) {
        self.stored_names.clear();
        self.named_models.clear();

        for names in models.iter().take(SPACES_MAX) {
            self.named_models.insert(names.model.clone());
            for other in &names.other_names {
                let stored = self.stored_names.entry(other.clone()).or_default();
                stored.push(names.model.clone());
            }
        }
    }

    /// The keys of `spaces` that a name may stand for.
    fn stored_names_of<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a str> {
        let others = self.stored_names.get(name).into_iter().flatten();
        others.map(String::as_str).chain([name])
    }

    /// A space may come twice.
    fn spaces_of<'a>(
        &'a self,
        wanted: &'a WantedModel<'a>,
    ) -> impl Iterator<Item = &'a Arc<KeySpace>> {
        let guessed = wanted
            .stored_here
            .filter(|stored| !self.named_models.contains(*stored));

        let stored = wanted
            .names
            .iter()
            .flat_map(|name| self.stored_names_of(name))
            .chain(guessed);
        stored.filter_map(|name| self.spaces.get(name)).flatten()
    }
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

/// How long a reader waits after this answer.
pub(crate) fn pause_after(sample: &v1::KeySample) -> Duration {
    let whole_bytes = if sample.whole {
        size_of_val(&sample.stored[..])
    } else {
        0
    };
    POLL_INTERVAL + Duration::from_secs_f64(whole_bytes as f64 / WHOLE_BYTES_PER_SECOND)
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
        copy.set_names(&sample.models);
        copy.read_at = Some(Instant::now());
        copy.pause = pause_after(sample);
    }

    /// The number of keys, and how long ago they were confirmed; `None` before the first sample.
    pub fn size_and_age(&self) -> Option<(usize, Duration)> {
        let copy = self.copy.read();
        Some((copy.keys.len(), copy.read_at?.elapsed()))
    }

    /// When the peer is lost, unless a sample arrives before.
    pub(crate) fn lost_at(&self) -> Instant {
        let copy = self.copy.read();
        copy.read_at.unwrap_or(self.listed_at) + copy.pause + OVERDUE_MAX
    }

    pub(crate) fn is_lost(&self) -> bool {
        Instant::now() >= self.lost_at()
    }

    pub(crate) fn standing(&self, names: &WantedModel<'_>) -> v1::PeerStanding {
        let is_lost = self.is_lost();
        let copy = self.copy.read();
        let state = match copy.read_at {
            _ if is_lost => v1::PeerState::Lost,
            Some(_) => v1::PeerState::Live,
            None => v1::PeerState::Starting,
        };

        v1::PeerStanding {
            cluster: self.name.clone(),
            state: state.into(),
            age_ms: copy.read_at.unwrap_or(self.listed_at).elapsed().as_millis() as u64,
            has_model: copy.spaces_of(names).next().is_some(),
        }
    }

    fn stats(&self) -> v1::PeerStats {
        let standing = self.standing(&WantedModel::default());
        let copy = self.copy.read();
        v1::PeerStats {
            cluster: standing.cluster,
            state: standing.state,
            age_ms: standing.age_ms,
            url: self.url.clone(),
            keys: copy.keys.len() as u64,
            models: copy.spaces.keys().cloned().collect(),
        }
    }

    pub(crate) fn spaces(
        &self,
        names: &WantedModel<'_>,
        fits: impl Fn(&KeySpace) -> bool,
    ) -> Vec<Arc<KeySpace>> {
        self.copy
            .read()
            .spaces_of(names)
            .filter(|space| fits(space))
            .cloned()
            .collect()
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
                Arc::new(PeerSample {
                    name,
                    url,
                    listed_at: Instant::now(),
                    copy: RwLock::default(),
                })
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
        let wanted = WantedModel {
            names: vec![model],
            stored_here: None,
        };
        let peers = self.0.load();
        peers.iter().any(|peer| peer.standing(&wanted).has_model)
    }

    /// Whether both names reach the same blocks at any peer.
    pub(crate) fn are_one_model(&self, one: &str, other: &str) -> bool {
        self.0.load().iter().any(|peer| {
            let copy = peer.copy.read();
            let is_of_other = |stored: &str| copy.stored_names_of(other).any(|name| name == stored);
            copy.stored_names_of(one).any(is_of_other)
        })
    }

    pub(crate) fn stats(&self) -> Vec<v1::PeerStats> {
        self.0.load().iter().map(|peer| peer.stats()).collect()
    }
}
