//! This scorer's copies of the samples of keys that other clusters hold.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use arc_swap::ArcSwap;
use parking_lot::{RwLock, RwLockWriteGuard};
use proto_api::v1;
use proto_model::{BlockKey, KeySpace};
use tokio::time::Instant;

use super::density::SampleDensity;
use super::key_sample::{KEYS_MAX, SPACES_MAX};
use super::key_set::KeySet;

/// A sample that has not been confirmed for this long is not used.
const SAMPLE_TTL: Duration = Duration::from_secs(60);

/// A peer is lost when its sample is this much overdue. That outlasts a change to its next scorer, unless
/// the whole sample takes longer to arrive.
const OVERDUE_MAX: Duration = Duration::from_secs(10);

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Only a pause after large answers makes the sample of a peer that is not lost older than this.
pub(crate) const CURRENT_AGE_MAX: Duration = POLL_INTERVAL.saturating_add(OVERDUE_MAX);

/// Repeated large answers are followed by pauses, so that they take at most this much of the link.
const LINK_BYTES_PER_SECOND: f64 = 500e3;

/// A query waits for at most this many changes of keys.
const CHANGES_PER_LOCK: usize = 512;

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
    best_matches: AtomicU64,
}

#[derive(Debug, Default)]
struct SampleCopy {
    keys: KeySet,
    density: SampleDensity,
    engines: Option<v1::PeerEngines>,
    is_unheard: bool,
    /// By base model.
    spaces: BTreeMap<String, Vec<Arc<KeySpace>>>,
    /// The keys of `spaces` that each further name stands for.
    stored_names: BTreeMap<String, Vec<String>>,
    read_at: Option<Instant>,
    /// From `read_at` until the next read is due.
    pause: Duration,
    /// When the large answers so far would have arrived at [`LINK_BYTES_PER_SECOND`].
    link_free_at: Option<Instant>,
}

impl SampleCopy {
    /// One large answer, as after a start or a failover, delays none of the small ones after it.
    fn note_read(&mut self, sample: &v1::KeySample) {
        let now = Instant::now();
        self.read_at = Some(now);
        self.pause = POLL_INTERVAL;

        let bytes = (sample.stored.len() + sample.removed.len()) * size_of::<u32>();
        let transfer = Duration::from_secs_f64(bytes as f64 / LINK_BYTES_PER_SECOND);
        if sample.whole || transfer > OVERDUE_MAX {
            let free_at = self.link_free_at.unwrap_or(now).max(now);
            self.pause += free_at - now;
            self.link_free_at = Some(free_at + transfer);
        }
    }

    fn set_engines(&mut self, engines: Option<v1::PeerEngines>) {
        // Dead engines expire from the peer's index, which does not bring the peer back to life.
        let have_expired = self.is_unheard && engines.is_some_and(|engines| engines.total == 0);

        self.is_unheard = have_expired || engines.is_some_and(|engines| engines.are_all_unheard());
        self.engines = engines;
    }

    fn set_names(&mut self, models: &[v1::ModelNames]) {
        self.stored_names.clear();

        for names in models.iter().take(SPACES_MAX) {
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
    fn spaces_of<'a>(&'a self, names: &'a [&'a str]) -> impl Iterator<Item = &'a Arc<KeySpace>> {
        let stored = names.iter().flat_map(|name| self.stored_names_of(name));
        stored.filter_map(|name| self.spaces.get(name)).flatten()
    }
}

/// What a sample tells about the length of a peer's match, in blocks.
pub(crate) struct MatchBounds {
    /// Up to the last of the leading sampled keys that the peer holds.
    pub(crate) least: u32,
    /// Up to the first sampled key that the peer lacks; `None` if it lacks none.
    pub(crate) most: Option<u32>,
}

impl PeerSample {
    /// Takes a whole sample, or the changes since the last one. The largest takes about a second.
    pub fn apply(&self, sample: &v1::KeySample) {
        if sample.whole {
            self.replace_keys(sample);
        } else {
            self.change_keys(&sample.removed, KeySet::remove);
            self.change_keys(&sample.stored, |keys, key| {
                if keys.len() < KEYS_MAX {
                    keys.insert(key);
                }
            });
        }

        let mut copy = self.copy.write();
        if sample.whole || !sample.spaces.is_empty() {
            copy.spaces.clear();
            for space in sample.key_spaces().take(SPACES_MAX) {
                let of_model = copy.spaces.entry(space.model.clone()).or_default();
                of_model.push(Arc::new(space));
            }
        }
        copy.set_names(&sample.models);
        copy.set_engines(sample.engines);
        copy.note_read(sample);
    }

    /// Queries wait neither while the new set is built, nor while the old one is freed.
    fn replace_keys(&self, sample: &v1::KeySample) {
        let mut keys: KeySet = sample.stored.iter().copied().take(KEYS_MAX).collect();

        let mut copy = self.copy.write();
        std::mem::swap(&mut copy.keys, &mut keys);
        copy.density = SampleDensity {
            tokens_per_key: sample.tokens_per_key,
        };
    }

    fn change_keys(&self, keys: &[u32], change: impl Fn(&mut KeySet, u32)) {
        for chunk in keys.chunks(CHANGES_PER_LOCK) {
            let mut copy = self.copy.write();
            for key in chunk {
                change(&mut copy.keys, *key);
            }
            RwLockWriteGuard::unlock_fair(copy);
        }
    }

    /// How long the reader waits after the last sample.
    pub(super) fn pause(&self) -> Duration {
        self.copy.read().pause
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

    pub(super) fn is_unheard(&self) -> bool {
        self.copy.read().is_unheard
    }

    pub(crate) fn status(&self, names: &[&str]) -> v1::PeerStanding {
        let is_lost = self.is_lost();
        let copy = self.copy.read();
        let state = match copy.read_at {
            _ if is_lost => v1::PeerState::Lost,
            _ if copy.is_unheard => v1::PeerState::Unheard,
            Some(_) => v1::PeerState::Live,
            None => v1::PeerState::Starting,
        };

        v1::PeerStanding {
            cluster: self.name.clone(),
            state: state.into(),
            age_ms: copy.read_at.unwrap_or(self.listed_at).elapsed().as_millis() as u64,
            has_model: copy.spaces_of(names).next().is_some(),
            engines: copy.engines,
        }
    }

    pub(crate) fn stats(&self) -> v1::PeerStats {
        let status = self.status(&[]);
        let copy = self.copy.read();
        v1::PeerStats {
            cluster: status.cluster,
            state: status.state,
            age_ms: status.age_ms,
            url: self.url.clone(),
            keys: copy.keys.len() as u64,
            models: copy.spaces.keys().cloned().collect(),
            tokens_per_key: copy.density.tokens_per_key,
            engines: copy.engines,
            best_matches: self.best_matches.load(Ordering::Relaxed),
        }
    }

    pub(crate) fn spaces(
        &self,
        names: &[&str],
        fits: impl Fn(&KeySpace) -> bool,
    ) -> Vec<Arc<KeySpace>> {
        self.copy
            .read()
            .spaces_of(names)
            .filter(|space| fits(space))
            .cloned()
            .collect()
    }

    pub(crate) fn bounds(&self, prompt: &[BlockKey], block_size: u32) -> MatchBounds {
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

        let filter = copy.density.filter(block_size);
        let mut least = 0;
        for (key, index) in prompt.iter().zip(0..) {
            let Some(name) = filter.sampled(*key) else {
                continue;
            };
            if !copy.keys.contains(name) {
                return MatchBounds {
                    least,
                    most: Some(index),
                };
            }
            least = index + 1;
        }
        MatchBounds { least, most: None }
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
                    best_matches: AtomicU64::new(0),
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
        let peers = self.0.load();
        peers.iter().any(|peer| peer.status(&[model]).has_model)
    }

    /// Whether both names reach the same blocks at any peer.
    pub(crate) fn are_one_model(&self, one: &str, other: &str) -> bool {
        self.0.load().iter().any(|peer| {
            let copy = peer.copy.read();
            let is_of_other = |stored: &str| copy.stored_names_of(other).any(|name| name == stored);
            copy.stored_names_of(one).any(is_of_other)
        })
    }

    /// Counts an answer for the peer whose match is longer than `own_tokens` and than any other
    /// peer's. `scored_endpoints` are the answer's, best first.
    pub(crate) fn count_best_match(&self, scored_endpoints: &[v1::EndpointScore], own_tokens: u32) {
        let Some(best) = scored_endpoints.first() else {
            return;
        };
        let second_tokens = scored_endpoints
            .get(1)
            .map_or(0, |scored| scored.reusable_tokens);
        if best.reusable_tokens <= own_tokens.max(second_tokens) {
            return;
        }

        let peers = self.0.load();
        if let Some(peer) = peers.iter().find(|peer| peer.name == best.cluster) {
            peer.best_matches.fetch_add(1, Ordering::Relaxed);
        }
    }

    pub(crate) fn stats(&self) -> Vec<v1::PeerStats> {
        self.0.load().iter().map(|peer| peer.stats()).collect()
    }
}
