//! The sample of this cluster's keys that other clusters follow.
//!
//! A key stands for its whole prefix, so the deepest sampled key that a cluster has tells how much
//! of a prompt it holds. The sample is collected only while it is asked for, so a cluster without
//! peers pays nothing.
//!
//! The sample begins with the keys that each replica has, and then follows the replica's deltas.
//! Both run at once. That is safe, because a replica applies a delta before the sample sees it, and
//! the last delta about a block decides.

use std::collections::{BTreeSet, VecDeque};
use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use hashbrown::HashMap;
use hashbrown::hash_map::Entry;
use parking_lot::Mutex;
use proto_api::v1;
use proto_model::{BlockKey, Delta, Holder, KeySpace, MediumSet, Source};
use scorer_index::PrefixIndex;
use scorer_replica::{Content, DeltaObserver, Directory, Replica, Replicas};
use tokio::sync::Notify;
use tokio::task::spawn_blocking;
use tokio::time::timeout;

/// Operators filter log lines by this name.
const LOG_TARGET: &str = "scorer_server::key_sample";

/// One key in this many is sampled. All clusters must agree on it.
const SAMPLED_ONE_IN: u64 = 64;

/// The most keys of a sample: 16 MiB on the wire, for 268 million blocks.
pub(crate) const KEYS_MAX: usize = 1 << 22;
pub(crate) const SPACES_MAX: usize = 4096;

/// A reader that is further behind gets the whole sample.
const CHANGES_MAX: usize = 1 << 20;

/// The sample is dropped if nobody has asked for this long.
const IDLE_TTL: Duration = Duration::from_secs(10 * 60);

/// The name of a key in samples, if it is sampled. Among a million keys, one lookup in 4,000 finds
/// another key's name, which lengthens a match by one step.
pub(crate) fn sampled(key: BlockKey) -> Option<u32> {
    let is_sampled = key.0.is_multiple_of(SAMPLED_ONE_IN);
    is_sampled.then_some((key.0 >> 32) as u32)
}

#[derive(Debug)]
pub struct KeySampler {
    replicas: Replicas,
    sample: Arc<Mutex<Sample>>,
    asked: Notify,
}

/// The part of the sample that comes from one store.
#[derive(Debug, Clone)]
struct StoreSample {
    store: usize,
    sample: Arc<Mutex<Sample>>,
}

/// A store's number, and a holder in that store.
type StoreHolder = (usize, Holder);

#[derive(Debug)]
struct Sample {
    /// The sampled keys of each holder of events. Routes are left out: they also lead to peers,
    /// which would then find their own keys here.
    holders: HashMap<StoreHolder, HashMap<u32, MediumSet>>,
    /// The number of holders of each key.
    keys: HashMap<u32, u32>,
    spaces: BTreeSet<KeySpace>,
    /// The keys that came or went, up to `position`.
    changes: VecDeque<u32>,
    /// Starts at random, so that the positions of other samples are not among those of `changes`.
    position: u64,
    spaces_changed_at: u64,
    /// The stores whose earlier keys have all been copied.
    copied_stores: BTreeSet<usize>,
}

impl KeySampler {
    pub(crate) fn new(replicas: Replicas) -> Self {
        Self {
            replicas,
            sample: Arc::default(),
            asked: Notify::new(),
        }
    }

    /// What has changed after a position, or the whole sample.
    pub fn read(&self, after: u64) -> v1::KeySample {
        self.asked.notify_one();

        let sample = self.sample.lock();
        if sample.copied_stores.len() < self.replicas.iter().count() {
            // No changes, so that a reader of 0.2.0 keeps its copy too.
            return v1::KeySample {
                position: after,
                incomplete: true,
                ..v1::KeySample::default()
            };
        }
        sample.since(after)
    }

    /// Collects the sample whenever it is asked for. Never returns.
    pub async fn run(&self) {
        loop {
            self.asked.notified().await;
            tracing::info!(target: LOG_TARGET, "a peer cluster asks for block keys: collecting a sample");

            let replicas = self.replicas.iter().enumerate();
            let collect = join_all(replicas.map(|(store, replica)| self.collect(store, replica)));
            let while_asked = async {
                while timeout(IDLE_TTL, self.asked.notified()).await.is_ok() {
                    self.drop_unused_spaces();
                }
            };
            tokio::select! {
                _ = collect => {}
                () = while_asked => {}
            }

            for replica in self.replicas.iter() {
                replica.content().set_observer(None);
            }
            *self.sample.lock() = Sample::default();
        }
    }

    /// Samples a replica, and starts over after each snapshot. Never returns.
    async fn collect(&self, store: usize, replica: &Replica) {
        let part = StoreSample {
            store,
            sample: Arc::clone(&self.sample),
        };
        loop {
            let replaced = {
                let content = replica.content();
                part.start_over(&content);
                content.replaced()
            };
            replaced.run_until_cancelled(part.copy_keys(replica)).await;
            replaced.cancelled().await;
        }
    }

    /// No delta says that a key space has lost its last publisher. So the list is replaced by the
    /// spaces in use, or peers would believe in a model that has gone.
    fn drop_unused_spaces(&self) {
        let mut sample = self.sample.lock();
        let mut in_use = BTreeSet::new();
        for replica in self.replicas.iter() {
            in_use.extend(replica.content().directory().all_spaces().cloned());
        }
        sample.replace_spaces(&in_use);
    }
}

impl StoreSample {
    /// Replaces the store's holders by those of `content`, as yet without keys, and subscribes to
    /// the deltas of `content`.
    fn start_over(&self, content: &Content) {
        self.sample.lock().forget(self.store);
        content.set_observer(Some(Box::new(self.clone())));
        self.sample
            .lock()
            .add_publishers(self.store, &content.directory());
    }

    /// Copies the sampled keys that the replica has. A large index takes seconds, so it is read
    /// shard by shard on a blocking thread.
    async fn copy_keys(&self, replica: &Replica) {
        for shard in 0..PrefixIndex::SHARDS {
            let part = self.clone();
            let content = replica.content();
            // The shard is lost only if the runtime shuts down.
            let _ = spawn_blocking(move || part.copy_shard(&content, shard)).await;
        }
        self.sample.lock().copied_stores.insert(self.store);
    }

    fn copy_shard(&self, content: &Content, shard: usize) {
        let index = content.index();
        let replaced = content.replaced();
        for key in index.keys_of_shard(shard, |key| sampled(key).is_some()) {
            // The holders are read under the lock, so that no later delta is overwritten.
            let mut sample = self.sample.lock();
            if replaced.is_cancelled() {
                return;
            }
            for (holder, media) in index.holders(key) {
                sample.change((self.store, holder), key, |_| media);
            }
        }
    }
}

impl DeltaObserver for StoreSample {
    fn applied(&self, deltas: &[Delta]) {
        self.sample.lock().apply(self.store, deltas);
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
            copied_stores: BTreeSet::new(),
        }
    }
}

impl Sample {
    fn since(&self, after: u64) -> v1::KeySample {
        let mut answer = v1::KeySample {
            position: self.position,
            ..Default::default()
        };

        // Among changes, an empty list of spaces would mean that they are as before.
        let has_lost_all_spaces = after < self.spaces_changed_at && self.spaces.is_empty();

        match self.position.checked_sub(after) {
            Some(behind) if behind <= self.changes.len() as u64 && !has_lost_all_spaces => {
                let latest = self.changes.iter().rev().take(behind as usize);
                for key in BTreeSet::from_iter(latest) {
                    if self.keys.contains_key(key) {
                        answer.stored.push(*key);
                    } else {
                        answer.removed.push(*key);
                    }
                }
            }
            _ => {
                answer.whole = true;
                answer.stored = self.keys.keys().copied().collect();
            }
        }

        if answer.whole || after < self.spaces_changed_at {
            answer.spaces = self.spaces.iter().map(Into::into).collect();
        }
        answer
    }

    fn add_publishers(&mut self, store: usize, directory: &Directory) {
        for holder in directory.publishers().filter_map(|known| known.holder) {
            self.holders.entry((store, holder)).or_default();
        }
        for space in directory.all_spaces() {
            self.announce(space);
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
                    for key in keys {
                        self.change((store, *holder), *key, |media| media.with(*medium));
                    }
                }
                Delta::Removed {
                    holder,
                    medium,
                    keys,
                } => {
                    for key in keys {
                        self.change((store, *holder), *key, |media| media.without(*medium));
                    }
                }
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

    /// Changes the media on which a holder has a block. Ignores keys that are not sampled, and
    /// holders that are not known.
    fn change(&mut self, holder: StoreHolder, key: BlockKey, to: impl Fn(MediumSet) -> MediumSet) {
        let Some(key) = sampled(key) else { return };
        let Some(held) = self.holders.get_mut(&holder) else {
            return;
        };

        let before = held.get(&key).copied();
        let media = to(before.unwrap_or_default());
        if media.is_empty() {
            if held.remove(&key).is_some() {
                self.release(key);
            }
        } else if before.is_some() {
            held.insert(key, media);
        } else if self.keys.len() < KEYS_MAX {
            held.insert(key, media);
            self.acquire(key);
        }
    }

    fn acquire(&mut self, key: u32) {
        let holders = self.keys.entry(key).or_default();
        *holders += 1;
        if *holders == 1 {
            self.note_change(key);
        }
    }

    fn release(&mut self, key: u32) {
        if let Entry::Occupied(mut holders) = self.keys.entry(key) {
            *holders.get_mut() -= 1;
            if *holders.get() == 0 {
                holders.remove();
                self.note_change(key);
            }
        }
    }

    fn end(&mut self, holder: StoreHolder) {
        for key in self.holders.remove(&holder).unwrap_or_default().into_keys() {
            self.release(key);
        }
    }

    fn forget(&mut self, store: usize) {
        self.copied_stores.remove(&store);

        let holders = self.holders.keys().filter(|(own, _)| *own == store);
        for holder in holders.copied().collect::<Vec<_>>() {
            self.end(holder);
        }
    }

    fn announce(&mut self, space: &KeySpace) {
        let is_wanted = !space.holds_markers() && self.spaces.len() < SPACES_MAX;
        if is_wanted && self.spaces.insert(space.clone()) {
            self.note_spaces_changed();
        }
    }

    fn replace_spaces(&mut self, in_use: &BTreeSet<Arc<KeySpace>>) {
        let in_use = in_use.iter().take(SPACES_MAX).map(AsRef::as_ref);
        if !self.spaces.iter().eq(in_use.clone()) {
            self.spaces = in_use.cloned().collect();
            self.note_spaces_changed();
        }
    }

    fn note_spaces_changed(&mut self) {
        // Any key will do to advance the position: readers only learn whether the sample has it.
        self.note_change(0);
        self.spaces_changed_at = self.position;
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
    fn key_sample_changes_reproduce_the_sampled_confirmed_keys() {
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
    fn key_sample_of_a_large_cluster_needs_under_200_kbit_per_second() {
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
