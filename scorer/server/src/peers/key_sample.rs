//! The sample of this cluster's keys that other clusters follow.
//!
//! A key stands for its whole prefix, so the deepest sampled key that a cluster has tells how much
//! of a prompt it holds.
//!
//! Collisions of keys make one estimate in 4,000 too long for each million keys in a sample. A
//! `Score` call in the estimated cluster corrects that.

use std::collections::{BTreeSet, VecDeque};
use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;

use hashbrown::HashMap;
use hashbrown::hash_map::Entry;
use proto_api::v1;
use proto_model::{BlockKey, Delta, Holder, KeySpace, Medium, MediumSet, Source};
use scorer_replica::PublisherDirectory;

use super::density::{KeyFilter, SampleDensity};

/// The most keys of a sample: 24 MiB on the wire, for 1.6 billion tokens at the full density.
pub(crate) const KEYS_MAX: usize = 6 << 20;
pub(super) const SPACES_MAX: usize = 4096;

/// A reader that is further behind gets the whole sample. At 700,000 events a second with blocks of 16,
/// these last 95 s, which is longer than a whole sample's transfer and the pause after it.
const CHANGES_MAX: usize = 1 << 22;

/// A store's number, and a holder in that store.
type StoreHolder = (usize, Holder);

#[derive(Debug)]
pub(super) struct LocalKeySample {
    density: SampleDensity,
    keys_max: usize,
    /// A key was left out because of `keys_max`.
    has_overflowed: bool,
    /// The holders of events. Routes are left out: they also lead to peers, which would then find
    /// their own keys here.
    holders: HashMap<StoreHolder, HolderKeys>,
    listed: PublishedSampleKeys,
    spaces: BTreeSet<KeySpace>,
    spaces_changed_at: u64,
    /// For each store, whether its earlier keys have all been copied.
    is_copied: Vec<bool>,
    engines: v1::PeerEngines,
}

#[derive(Debug, Default)]
struct HolderKeys {
    media: HashMap<u32, MediumSet>,
    /// Passes all keys in `media`. `None` before the first store.
    filter: Option<KeyFilter>,
    is_unheard: bool,
}

/// The keys of the heard holders, which is what readers get.
#[derive(Debug)]
struct PublishedSampleKeys {
    /// The number of holders of each key.
    holders: HashMap<u32, u32>,
    /// The keys that came or went, up to `position`.
    changes: VecDeque<u32>,
    /// Starts at random, so that the positions of other samples are not among those of `changes`.
    position: u64,
}

impl LocalKeySample {
    pub(super) fn new(density: SampleDensity, keys_max: usize, stores: usize) -> Self {
        let position = (RandomState::new().hash_one(0) >> 2) | (1 << 61);
        Self {
            density,
            keys_max,
            has_overflowed: false,
            holders: HashMap::new(),
            listed: PublishedSampleKeys {
                holders: HashMap::new(),
                changes: VecDeque::new(),
                position,
            },
            spaces: BTreeSet::new(),
            spaces_changed_at: position,
            is_copied: vec![false; stores],
            engines: v1::PeerEngines::default(),
        }
    }

    pub(super) fn reset(&mut self, density: SampleDensity) {
        *self = Self::new(density, self.keys_max, self.is_copied.len());
    }

    pub(super) fn density(&self) -> SampleDensity {
        self.density
    }

    pub(super) fn is_complete(&self) -> bool {
        let awaits_thinning = self.is_too_large() && self.density.thinner().is_some();
        !self.is_copied.contains(&false) && !awaits_thinning
    }

    fn is_too_large(&self) -> bool {
        self.has_overflowed || self.listed.holders.len() > self.keys_max
    }

    /// The density at which the sample should be collected again, if any.
    pub(super) fn better_density(&self) -> Option<SampleDensity> {
        if self.is_too_large() {
            return self.density.thinner();
        }

        // Twice the keys must leave room to spare, also once all engines are heard again.
        let unheard = self.holders.values().filter(|held| held.is_unheard);
        let unlisted: usize = unheard.map(|held| held.media.len()).sum();
        let is_small = self.listed.holders.len() + unlisted < self.keys_max / 3;
        self.density
            .denser()
            .filter(|_| is_small && self.is_complete())
    }

    pub(super) fn since(&self, after: u64) -> v1::KeySample {
        let listed = &self.listed;
        let mut answer = v1::KeySample {
            position: listed.position,
            tokens_per_key: self.density.tokens_per_key,
            engines: Some(self.engines),
            ..Default::default()
        };

        // Among changes, an empty list of spaces would mean that they are as before.
        let has_lost_all_spaces = after < self.spaces_changed_at && self.spaces.is_empty();

        match listed.changed_since(after) {
            Some(changed) if !has_lost_all_spaces => {
                (answer.stored, answer.removed) = changed
                    .into_iter()
                    .partition(|key| listed.holders.contains_key(key));
            }
            _ => {
                answer.whole = true;
                answer.stored = listed.holders.keys().copied().take(self.keys_max).collect();
            }
        }

        if answer.whole || after < self.spaces_changed_at {
            answer.spaces = self.spaces.iter().map(Into::into).collect();
        }
        answer
    }

    /// Makes the sample incomplete, and returns the store's holders, which the caller must end.
    pub(super) fn begin_copy(&mut self, store: usize) -> Vec<StoreHolder> {
        self.is_copied[store] = false;

        let holders = self.holders.keys().filter(|(own, _)| *own == store);
        holders.copied().collect()
    }

    pub(super) fn end_copy(&mut self, store: usize) {
        self.is_copied[store] = true;
    }

    pub(super) fn add_publishers(&mut self, store: usize, directory: &PublisherDirectory) {
        for holder in directory.publishers().filter_map(|known| known.holder) {
            self.holders.entry((store, holder)).or_default();
        }
        for space in directory.all_spaces() {
            self.announce(space);
        }
    }

    pub(super) fn apply(
        &mut self,
        store: usize,
        deltas: &[Delta],
        block_size: impl Fn(Holder, Medium) -> u32,
    ) {
        for delta in deltas {
            match delta {
                Delta::HolderBegan {
                    holder,
                    source: Source::Confirmed,
                    ..
                } => _ = self.holders.entry((store, *holder)).or_default(),
                Delta::HolderEnded { holder } => self.end((store, *holder)),
                Delta::Stored {
                    holder,
                    medium,
                    keys,
                } => {
                    let block_size = block_size(*holder, *medium);
                    self.store((store, *holder), *medium, block_size, keys);
                }
                Delta::Removed {
                    holder,
                    medium,
                    keys,
                } => self.remove((store, *holder), *medium, keys),
                Delta::Space(announced) => self.announce(&announced.space),
                Delta::HolderBegan { .. }
                | Delta::Status(_)
                | Delta::PublisherRemoved { .. }
                | Delta::DrainBegan(_)
                | Delta::DrainEnded { .. }
                | Delta::LeaseRenewed { .. }
                | Delta::LeaseEnded { .. }
                | Delta::QuestionAsked(_)
                | Delta::QuestionClosed { .. }
                | Delta::Learning { .. }
                | Delta::SpaceEnded(_) => {}
            }
        }
    }

    /// Ignores keys that are not sampled, and holders that are not known.
    pub(super) fn store(
        &mut self,
        holder: StoreHolder,
        medium: Medium,
        block_size: u32,
        keys: &[BlockKey],
    ) {
        let Some(held) = self.holders.get_mut(&holder) else {
            return;
        };
        let filter = self.density.filter(block_size);
        held.filter = Some(held.filter.unwrap_or(filter).min(filter));

        for key in keys.iter().filter_map(|key| filter.sampled(*key)) {
            if let Some(media) = held.media.get_mut(&key) {
                *media = media.with(medium);
            } else if self.listed.holders.len() >= self.keys_max {
                self.has_overflowed = true;
            } else {
                held.media.insert(key, MediumSet::EMPTY.with(medium));
                if !held.is_unheard {
                    self.listed.acquire(key);
                }
            }
        }
    }

    fn remove(&mut self, holder: StoreHolder, medium: Medium, keys: &[BlockKey]) {
        let Some(held) = self.holders.get_mut(&holder) else {
            return;
        };
        let Some(filter) = held.filter else { return };

        for key in keys.iter().filter_map(|key| filter.sampled(*key)) {
            let Some(media) = held.media.get_mut(&key) else {
                continue;
            };
            *media = media.without(medium);
            if media.is_empty() {
                held.media.remove(&key);
                if !held.is_unheard {
                    self.listed.release(key);
                }
            }
        }
    }

    /// An unheard holder's keys are kept up to date, but readers do not get them.
    pub(super) fn set_heard(&mut self, holder: StoreHolder, is_heard: bool) {
        let Some(held) = self.holders.get_mut(&holder) else {
            return;
        };
        let was_heard = !std::mem::replace(&mut held.is_unheard, !is_heard);
        if was_heard == is_heard {
            return;
        }

        for key in held.media.keys() {
            if is_heard {
                self.listed.acquire(*key);
            } else {
                self.listed.release(*key);
            }
        }
    }

    pub(super) fn end(&mut self, holder: StoreHolder) {
        self.set_heard(holder, false);
        self.holders.remove(&holder);
    }

    pub(super) fn set_engines(&mut self, engines: v1::PeerEngines) {
        self.engines = engines;
    }

    fn announce(&mut self, space: &KeySpace) {
        let is_wanted = !space.holds_markers() && self.spaces.len() < SPACES_MAX;
        if is_wanted && self.spaces.insert(space.clone()) {
            self.note_spaces_changed();
        }
    }

    pub(super) fn replace_spaces(&mut self, in_use: &BTreeSet<Arc<KeySpace>>) {
        let in_use = in_use.iter().take(SPACES_MAX).map(AsRef::as_ref);
        if !self.spaces.iter().eq(in_use.clone()) {
            self.spaces = in_use.cloned().collect();
            self.note_spaces_changed();
        }
    }

    fn note_spaces_changed(&mut self) {
        // Any key will do to advance the position: readers only learn whether the sample has it.
        self.listed.note_change(0);
        self.spaces_changed_at = self.listed.position;
    }
}

impl PublishedSampleKeys {
    /// Sorted. `None` if the changes after that position are not known.
    fn changed_since(&self, after: u64) -> Option<Vec<u32>> {
        let behind = usize::try_from(self.position.checked_sub(after)?).ok()?;
        let first = self.changes.len().checked_sub(behind)?;

        let mut changed: Vec<_> = self.changes.range(first..).copied().collect();
        changed.sort_unstable();
        changed.dedup();
        Some(changed)
    }

    fn acquire(&mut self, key: u32) {
        let holders = self.holders.entry(key).or_default();
        *holders += 1;
        if *holders == 1 {
            self.note_change(key);
        }
    }

    fn release(&mut self, key: u32) {
        if let Entry::Occupied(mut holders) = self.holders.entry(key) {
            *holders.get_mut() -= 1;
            if *holders.get() == 0 {
                holders.remove();
                self.note_change(key);
            }
        }
    }

    fn note_change(&mut self, key: u32) {
        if self.changes.len() == CHANGES_MAX {
            self.changes.pop_front();
        }
        self.changes.push_back(key);
        self.position += 1;
    }
}

#[cfg(test)]
mod tests {
    use proto_model::{Publisher, Rank};
    use rand::rngs::SmallRng;
    use rand::{RngExt, SeedableRng};

    use super::*;

    fn empty(density: SampleDensity) -> LocalKeySample {
        LocalKeySample::new(density, KEYS_MAX, 1)
    }

    /// All blocks have 16 tokens.
    fn apply(sample: &mut LocalKeySample, deltas: &[Delta]) {
        sample.apply(0, deltas, |_, _| 16);
    }

    fn began(holder: Holder, source: Source) -> Delta {
        Delta::HolderBegan {
            holder,
            publisher: Publisher {
                endpoint: "a/10.0.0.1:80".parse().unwrap(),
                rank: Rank(0),
            },
            source,
        }
    }

    #[test]
    fn key_sample_changes_reproduce_the_sampled_confirmed_keys_of_heard_engines() {
        let mut random = SmallRng::seed_from_u64(1);
        // One block in 64 is sampled.
        let density = SampleDensity {
            tokens_per_key: 1_024,
        };
        let mut sample = empty(density);
        let (mut held, mut read, mut after) = (BTreeSet::new(), BTreeSet::new(), 0);
        let mut unheard = BTreeSet::new();
        // Holder 0 has routes. The others are the last three that began.
        apply(&mut sample, &[began(Holder(0), Source::Speculative)]);

        for step in 0..4_000 {
            let newest = 3 + step / 100;
            if step % 100 == 0 {
                let (holder, oldest) = (Holder(newest), Holder(newest - 3));
                let ended = Delta::HolderEnded { holder: oldest };
                apply(&mut sample, &[began(holder, Source::Confirmed)]);
                apply(&mut sample, &Vec::from_iter((step > 0).then_some(ended)));
                held.retain(|(holder, _, _)| *holder != oldest);
            }

            let holder = Holder([0, newest, newest - 1][random.random_range(0..3)]);
            let medium = [Medium::Gpu, Medium::Cpu][random.random_range(0..2)];
            let key = BlockKey(
                (random.random_range(0..20_u64) << 32) | (random.random_range(0..3_u64) << 5),
            );
            // Two sampled keys with one name are rare, and may be confused.
            let keys = Vec::from_iter((key.0 & 64 == 0).then_some(key));
            let (is_stored, member) = (random.random::<bool>(), (holder, medium, key.0));
            let delta = match is_stored {
                true => Delta::Stored {
                    holder,
                    medium,
                    keys,
                },
                false => Delta::Removed {
                    holder,
                    medium,
                    keys,
                },
            };

            apply(&mut sample, &[delta]);
            held.remove(&member);
            held.extend((is_stored && holder.0 >= 3 && key.0 & 96 == 0).then_some(member));

            if step % 11 == 0 {
                let is_heard = random.random();
                sample.set_heard((0, holder), is_heard);
                unheard.remove(&holder);
                unheard.extend((!is_heard).then_some(holder));
            }

            if step % 7 == 0 {
                let changes = sample.since(after);
                assert_eq!(changes.whole, step == 0);
                read.retain(|key| !changes.removed.contains(key));
                read.extend(changes.stored);
                after = changes.position;
                let heard = held
                    .iter()
                    .filter(|(holder, _, _)| !unheard.contains(holder));
                let expected = heard.map(|(_, _, key)| (key >> 32) as u32);
                assert_eq!(read, expected.collect(), "step {step}");
            }
        }

        assert!(!read.is_empty() && empty(density).since(after).whole);
        for holder in sample.begin_copy(0) {
            sample.end(holder);
        }
        assert!(sample.listed.holders.is_empty());
    }

    #[test]
    fn sample_of_the_reference_cluster_needs_under_1500_kbit_per_second() {
        let bits = bits_of_turnover(350_000);
        assert!((1_300_000..1_500_000).contains(&bits), "{bits}");
    }

    /// The size of the changes after so many blocks were stored, and as many evicted.
    fn bits_of_turnover(blocks: usize) -> usize {
        let mut random = SmallRng::seed_from_u64(1);
        let mut keys = || Vec::from_iter((0..blocks).map(|_| BlockKey(random.random())));
        let (old, new, holder, medium) = (keys(), keys(), Holder(1), Medium::Gpu);
        let stored = |keys| Delta::Stored {
            holder,
            medium,
            keys,
        };

        let mut sample = empty(SampleDensity::default());
        apply(
            &mut sample,
            &[began(holder, Source::Confirmed), stored(old.clone())],
        );

        let (after, keys) = (sample.listed.position, old);
        let removed = Delta::Removed {
            holder,
            medium,
            keys,
        };
        apply(&mut sample, &[removed, stored(new)]);

        8 * sample.since(after).encoded().len()
    }
}
