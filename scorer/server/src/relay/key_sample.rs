//! The sample of this cluster's keys that other clusters follow.
//!
//! A key stands for its whole prefix, so the deepest sampled key that a cluster has tells how much
//! of a prompt it holds. The sample has a watch of its own on each store, and only while it is asked
//! for. A cluster without peers pays nothing.

use std::collections::{BTreeSet, VecDeque};
use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::future::join_all;
use hashbrown::HashMap;
use hashbrown::hash_map::Entry;
use indexer_store::{Backoff, IndexWatch, WatchItem};
use parking_lot::Mutex;
use proto_api::v1;
use proto_model::{BlockKey, Delta, Holder, KeySpace, MediumSet, Source};
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};

/// One key in this many is sampled. All clusters must agree on it.
const SAMPLED_ONE_IN: u64 = 64;

/// The most keys of a sample: 16 MiB on the wire, for 268 million blocks.
pub(crate) const KEYS_MAX: usize = 1 << 22;
pub(crate) const SPACES_MAX: usize = 4096;

/// A reader that is further behind gets the whole sample.
const CHANGES_MAX: usize = 1 << 20;

/// The sample is dropped if nobody has asked for this long.
const UNASKED_FOR: Duration = Duration::from_secs(10 * 60);

/// A store sends heartbeats, so a watch without any item for this long is replaced.
const SILENT_AFTER: Duration = Duration::from_secs(15);

/// The name of a key in samples, if it is sampled. Among a million keys, one lookup in 4,000 finds
/// another key's name, which lengthens a match by one step.
pub(crate) fn sampled(key: BlockKey) -> Option<u32> {
    let is_sampled = key.0.is_multiple_of(SAMPLED_ONE_IN);
    is_sampled.then_some((key.0 >> 32) as u32)
}

#[derive(Debug, Default)]
pub struct KeySampler {
    sample: Mutex<Sample>,
    asked: Notify,
}

#[derive(Debug)]
struct Sample {
    /// The sampled keys of each holder of events, by its store's number. Routes are left out: they
    /// also lead to peers, which would then find their own keys here.
    holders: HashMap<(usize, Holder), HashMap<u32, MediumSet>>,
    /// The number of holders of each key.
    keys: HashMap<u32, u32>,
    spaces: BTreeSet<KeySpace>,
    /// The keys that came or went, up to `position`.
    changes: VecDeque<u32>,
    /// Starts at random, so that the positions of other samples are not among those of `changes`.
    position: u64,
    spaces_changed_at: u64,
}

impl KeySampler {
    /// What has changed after a position, or the whole sample.
    pub fn read(&self, after: u64) -> v1::KeySample {
        self.asked.notify_one();
        self.sample.lock().since(after)
    }

    /// Collects the sample whenever it is asked for. Never returns.
    pub async fn run(&self, stores: &[Arc<dyn IndexWatch>]) {
        loop {
            self.asked.notified().await;
            tracing::info!("a peer asks for keys: collecting a sample");
            let stores = stores.iter().enumerate();
            let follow = join_all(stores.map(|(number, store)| self.follow(number, &**store)));
            let asked =
                async { while timeout(UNASKED_FOR, self.asked.notified()).await.is_ok() {} };
            tokio::select! {
                _ = follow => {}
                () = asked => *self.sample.lock() = Sample::default(),
            }
        }
    }

    async fn follow(&self, store: usize, watch: &dyn IndexWatch) {
        let (mut resume, mut failures) = (None, 0_u32);
        loop {
            let mut items = watch.watch_from(resume);
            let mut has_items = false;
            while let Ok(Some(Ok(item))) = timeout(SILENT_AFTER, items.next()).await {
                match &item {
                    WatchItem::SnapshotBegin => self.sample.lock().forget(store),
                    WatchItem::Snapshot(deltas) | WatchItem::Deltas { deltas, .. } => {
                        self.sample.lock().apply(store, deltas);
                    }
                    WatchItem::SnapshotEnd(..) | WatchItem::Heartbeat { .. } => {}
                }
                // A heartbeat within a snapshot is no place to resume at.
                if resume.is_some() || matches!(item, WatchItem::SnapshotEnd(..)) {
                    resume = item.position();
                }
                (has_items, failures) = (true, 0);
                tokio::task::yield_now().await;
            }
            failures = failures.saturating_add(1);
            // The store may be unable to continue this history.
            resume = resume.filter(|_| has_items);
            sleep(Backoff::default().delay(failures)).await;
        }
    }
}

impl Default for Sample {
    fn default() -> Self {
        let position = (RandomState::new().hash_one(0) >> 2) | (1 << 61);
        Self {
            holders: HashMap::new(),
            keys: HashMap::new(),
            spaces: BTreeSet::new(),
            changes: VecDeque::new(),
            position,
            spaces_changed_at: position,
        }
    }
}

impl Sample {
    fn since(&self, after: u64) -> v1::KeySample {
        let behind = self.position.checked_sub(after);
        let behind = behind.filter(|behind| *behind <= self.changes.len() as u64);
        let (stored, removed) = match behind {
            None => (self.keys.keys().copied().collect(), Vec::new()),
            Some(behind) => {
                let changed = self.changes.iter().rev().take(behind as usize);
                let mut changed: Vec<_> = changed.copied().collect();
                changed.sort_unstable();
                changed.dedup();
                changed.iter().partition(|key| self.keys.contains_key(*key))
            }
        };
        let has_spaces = behind.is_none() || after < self.spaces_changed_at;
        let spaces = self.spaces.iter().filter(|_| has_spaces);
        v1::KeySample {
            position: self.position,
            whole: behind.is_none(),
            stored,
            removed,
            spaces: spaces.map(Into::into).collect(),
        }
    }

    fn apply(&mut self, store: usize, deltas: &[Delta]) {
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
                    for key in keys.iter().copied().filter_map(sampled) {
                        self.change((store, *holder), key, |media| media.with(*medium));
                    }
                }
                Delta::Removed {
                    holder,
                    medium,
                    keys,
                } => {
                    for key in keys.iter().copied().filter_map(sampled) {
                        self.change((store, *holder), key, |media| media.without(*medium));
                    }
                }
                Delta::Space(announced) => self.announce(&announced.space),
                Delta::HolderBegan { .. } | Delta::Status(_) | Delta::PublisherRemoved { .. } => {}
            }
        }
    }

    fn change(&mut self, holder: (usize, Holder), key: u32, to: impl Fn(MediumSet) -> MediumSet) {
        let Some(held) = self.holders.get_mut(&holder) else {
            return;
        };
        let media = to(held.get(&key).copied().unwrap_or_default());
        if media.is_empty() {
            if held.remove(&key).is_some() {
                self.release(key);
            }
        } else if (self.keys.len() < KEYS_MAX || held.contains_key(&key))
            && held.insert(key, media).is_none()
        {
            let holders = self.keys.entry(key).or_default();
            *holders += 1;
            if *holders == 1 {
                self.note(key);
            }
        }
    }

    fn release(&mut self, key: u32) {
        if let Entry::Occupied(mut holders) = self.keys.entry(key) {
            *holders.get_mut() -= 1;
            if *holders.get() == 0 {
                holders.remove();
                self.note(key);
            }
        }
    }

    fn end(&mut self, holder: (usize, Holder)) {
        for key in self.holders.remove(&holder).unwrap_or_default().into_keys() {
            self.release(key);
        }
    }

    fn forget(&mut self, store: usize) {
        let holders = self.holders.keys().filter(|(of, _)| *of == store);
        for holder in holders.copied().collect::<Vec<_>>() {
            self.end(holder);
        }
    }

    fn announce(&mut self, space: &KeySpace) {
        let is_wanted = space.group().is_none() && self.spaces.len() < SPACES_MAX;
        if is_wanted && self.spaces.insert(space.clone()) {
            // Any key will do to advance the position: readers learn whether it is there.
            self.note(0);
            self.spaces_changed_at = self.position;
        }
    }

    fn note(&mut self, key: u32) {
        if self.changes.len() == CHANGES_MAX {
            self.changes.pop_front();
        }
        self.changes.push_back(key);
        self.position += 1;
    }
}

#[cfg(test)]
mod tests {
    use proto_model::{Medium, Publisher, Rank};
    use rand::rngs::SmallRng;
    use rand::{Rng, SeedableRng};

    use super::*;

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
    fn a_reader_of_changes_has_the_sampled_keys_of_engines() {
        let mut random = SmallRng::seed_from_u64(1);
        let mut sample = Sample::default();
        let (mut held, mut read, mut after) = (BTreeSet::new(), BTreeSet::new(), 0);
        // Holder 0 has routes. The others are the last three that began.
        sample.apply(0, &[began(Holder(0), Source::Speculative)]);
        for step in 0..4_000 {
            let newest = 3 + step / 100;
            if step % 100 == 0 {
                let (holder, oldest) = (Holder(newest), Holder(newest - 3));
                let ended = Delta::HolderEnded { holder: oldest };
                sample.apply(0, &[began(holder, Source::Confirmed)]);
                sample.apply(0, &Vec::from_iter((step > 0).then_some(ended)));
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
            sample.apply(0, &[delta]);
            held.remove(&member);
            held.extend((is_stored && holder.0 >= 3 && key.0 & 96 == 0).then_some(member));
            if step % 7 == 0 {
                let changes = sample.since(after);
                assert_eq!(changes.whole, step == 0);
                read.retain(|key| !changes.removed.contains(key));
                read.extend(changes.stored);
                after = changes.position;
                let expected = held.iter().map(|(_, _, key)| (key >> 32) as u32);
                assert_eq!(read, expected.collect(), "step {step}");
            }
        }
        assert!(!read.is_empty() && Sample::default().since(after).whole);
        sample.forget(0);
        assert!(sample.keys.is_empty());
    }

    /// 1,000 endpoints store and evict 175,000 blocks a second.
    #[test]
    fn a_second_of_a_large_cluster_takes_a_fifth_of_a_megabit() {
        let mut random = SmallRng::seed_from_u64(1);
        let mut keys = || Vec::from_iter((0..175_000).map(|_| BlockKey(random.random())));
        let (old, new, holder, medium) = (keys(), keys(), Holder(1), Medium::Gpu);
        let stored = |keys| Delta::Stored {
            holder,
            medium,
            keys,
        };
        let mut sample = Sample::default();
        sample.apply(0, &[began(holder, Source::Confirmed), stored(old.clone())]);
        let (after, keys) = (sample.position, old);
        let removed = Delta::Removed {
            holder,
            medium,
            keys,
        };
        sample.apply(0, &[removed, stored(new)]);
        let bits = 8 * sample.since(after).encoded().len();
        assert!((160_000..190_000).contains(&bits), "{bits}");
    }
}
