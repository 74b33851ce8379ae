//! Collects the sample of this cluster's keys, but only while it is asked for. So a cluster without
//! peers pays nothing.
//!
//! The sample begins with the keys that each replica has, and then follows the replica's deltas.
//! Both run at once. That is safe, because a replica applies a delta before the sample sees it, and
//! the last delta about a block decides.

use std::collections::{BTreeSet, HashSet};
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::future::join_all;
use parking_lot::Mutex;
use proto_api::v1;
use proto_model::{Delta, Extras, Holder, LearningPhase, Medium, Publisher};
use scorer_index::PrefixIndex;
use scorer_replica::{DeltaObserver, KnownPublisher, Replica, ReplicaContent, Replicas};
use tokio::sync::Notify;
use tokio::task::{spawn_blocking, yield_now};
use tokio::time::{Instant, sleep, timeout};

use super::density::SampleDensity;
use super::key_sample::LocalKeySample;

/// The sample is dropped if nobody has asked for this long.
const IDLE_TTL: Duration = Duration::from_secs(10 * 60);

const REVIEW_INTERVAL: Duration = Duration::from_secs(1);

/// What pools know of the engines, and the index does not.
#[derive(Debug, Default)]
pub struct SilentAndDepartedEngines {
    /// These cache without sending events, and count as unheard.
    pub silent: HashSet<Arc<Publisher>>,
    /// A rollout or a scale-in has removed these, so no match is missing if they are unheard.
    pub departed: HashSet<Arc<Publisher>>,
}

type ReadFacts = Arc<dyn Fn() -> SilentAndDepartedEngines + Send + Sync>;

#[derive(Debug)]
pub struct KeySampler {
    replicas: Replicas,
    sample: Arc<Mutex<LocalKeySample>>,
    asked: Notify,
}

/// The part of the sample that comes from one store, until its next snapshot.
#[derive(Debug, Clone)]
struct StoreSampleUpdater {
    store: usize,
    content: Weak<ReplicaContent>,
    sample: Arc<Mutex<LocalKeySample>>,
}

impl KeySampler {
    /// Beyond `keys_max`, the sample is thinned.
    pub fn new(replicas: Replicas, keys_max: usize) -> Self {
        let stores = replicas.iter().count();
        let sample = LocalKeySample::new(SampleDensity::default(), keys_max, stores);
        Self {
            replicas,
            sample: Arc::new(Mutex::new(sample)),
            asked: Notify::new(),
        }
    }

    /// What has changed after a position, or the whole sample.
    pub fn read(&self, after: u64) -> v1::KeySample {
        self.asked.notify_one();

        let sample = self.sample.lock();
        if !sample.is_complete() {
            return v1::KeySample {
                position: after,
                incomplete: true,
                ..v1::KeySample::default()
            };
        }
        sample.since(after)
    }

    /// Collects the sample whenever it is asked for. Never returns.
    pub async fn run(
        &self,
        read_facts: impl Fn() -> SilentAndDepartedEngines + Send + Sync + 'static,
    ) {
        let read_facts: ReadFacts = Arc::new(read_facts);

        loop {
            self.asked.notified().await;
            let density = self.sample.lock().density();
            tracing::info!(
                tokens_per_key = density.tokens_per_key,
                "a peer cluster asks for block keys: collecting a sample"
            );

            let replicas = self.replicas.iter().enumerate();
            let collect = join_all(
                replicas.map(|(store, replica)| self.collect(store, replica, &read_facts)),
            );
            let while_asked =
                async { while timeout(IDLE_TTL, self.asked.notified()).await.is_ok() {} };
            let next_density = tokio::select! {
                _ = collect => density,
                () = while_asked => density,
                better = self.review_until_density_changes(&read_facts) => better,
            };

            for replica in self.replicas.iter() {
                replica.content().set_observer(None);
            }
            self.sample.lock().reset(next_density);
        }
    }

    /// Samples a replica, and starts over after each snapshot. Never returns.
    async fn collect(&self, store: usize, replica: &Replica, read_facts: &ReadFacts) {
        loop {
            let content = replica.content();
            let replaced = content.replaced();
            let part = StoreSampleUpdater {
                store,
                content: Arc::downgrade(&content),
                sample: Arc::clone(&self.sample),
            };

            part.forget().await;
            content.set_observer(Some(Box::new(part.clone())));
            self.sample
                .lock()
                .add_publishers(store, &content.directory());
            drop(content);

            let copy = async {
                part.copy_keys().await;
                self.review(read_facts).await;
                self.sample.lock().end_copy(store);
            };
            replaced.run_until_cancelled(copy).await;
            replaced.cancelled().await;
        }
    }

    /// Keeps current what no delta tells: that a lease has lapsed, or that a key space has lost its last
    /// publisher.
    async fn review(&self, read_facts: &ReadFacts) {
        let replicas = self.replicas.clone();
        let sample = Arc::clone(&self.sample);
        let read_facts = Arc::clone(read_facts);
        run_blocking(move || {
            review_engines(&replicas, &sample, &read_facts());
            review_spaces(&replicas, &sample);
        })
        .await;
    }

    async fn review_until_density_changes(&self, read_facts: &ReadFacts) -> SampleDensity {
        loop {
            sleep(REVIEW_INTERVAL).await;
            self.review(read_facts).await;

            let better = self.sample.lock().better_density();
            if let Some(density) = better {
                return density;
            }
        }
    }
}

impl StoreSampleUpdater {
    /// Removes the store's holders. Readers and other stores wait for only one holder at a time.
    async fn forget(&self) {
        let holders = self.sample.lock().begin_copy(self.store);
        for holder in holders {
            self.sample.lock().end(holder);
            yield_now().await;
        }
    }

    /// Copies the sampled keys that the replica has. A large index takes seconds, so it is read
    /// shard by shard.
    async fn copy_keys(&self) {
        for shard in 0..PrefixIndex::SHARDS {
            let part = self.clone();
            run_blocking(move || part.copy_shard(shard)).await;
        }
    }

    fn copy_shard(&self, shard: usize) {
        let Some(content) = self.content.upgrade() else {
            return;
        };
        let index = content.index();
        let replaced = content.replaced();

        let largest = content
            .directory()
            .all_spaces()
            .map(|space| space.block_size)
            .max();
        let filter = self.sample.lock().density().filter(largest.unwrap_or(1));

        for key in index.keys_of_shard(shard, |key| filter.sampled(key).is_some()) {
            // The holders are read under the lock, so that no later delta is overwritten.
            let mut sample = self.sample.lock();
            if replaced.is_cancelled() {
                return;
            }
            for (holder, media) in index.holders(key) {
                for medium in Medium::ALL
                    .into_iter()
                    .filter(|medium| media.contains(*medium))
                {
                    let block_size = largest_block(&content, holder, medium);
                    sample.store((self.store, holder), medium, block_size, &[key]);
                }
            }
        }
    }
}

impl DeltaObserver for StoreSampleUpdater {
    fn applied(&self, deltas: &[Delta]) {
        if let Some(content) = self.content.upgrade() {
            let block_size = |holder, medium| largest_block(&content, holder, medium);
            self.sample.lock().apply(self.store, deltas, block_size);
        }
    }
}

async fn run_blocking(work: impl FnOnce() + Send + 'static) {
    // The work is lost only if the runtime shuts down.
    let _ = spawn_blocking(work).await;
}

/// A key does not tell its block size. The largest that is possible samples every key that readers look for.
fn largest_block(content: &ReplicaContent, holder: Holder, medium: Medium) -> u32 {
    let directory = content.directory();
    let Some((known, _)) = directory.holder(holder) else {
        return 1;
    };

    // A tier's chunks have no extra keys, and are never on the GPU.
    let spaces = known.spaces.iter();
    let on_gpu = spaces
        .clone()
        .filter(|space| medium == Medium::Gpu && space.extras != Extras::Hidden);
    on_gpu
        .map(|space| space.block_size)
        .max()
        .or_else(|| spaces.map(|space| space.block_size).max())
        .unwrap_or(1)
}

fn review_spaces(replicas: &Replicas, sample: &Mutex<LocalKeySample>) {
    let mut sample = sample.lock();
    let mut in_use = BTreeSet::new();
    for replica in replicas.iter() {
        in_use.extend(replica.content().directory().all_spaces().cloned());
    }
    sample.replace_spaces(&in_use);
}

/// Leaves the unheard engines out of the sample, and counts the engines.
fn review_engines(
    replicas: &Replicas,
    sample: &Mutex<LocalKeySample>,
    facts: &SilentAndDepartedEngines,
) {
    let mut counts = v1::PeerEngines::default();

    for (store, replica) in replicas.iter().enumerate() {
        let content = replica.content();
        for engine in EngineSamplingStatus::all_of(&content, facts) {
            let is_missed = !engine.is_heard && !engine.has_departed;
            counts.total += u32::from(engine.is_heard || is_missed);
            counts.unheard += u32::from(is_missed);
            counts.learning += u32::from(engine.is_heard && engine.is_learning(content.index()));
            sample
                .lock()
                .set_heard((store, engine.holder), engine.is_heard);
        }
    }
    sample.lock().set_engines(counts);
}

/// A copy from the directory, whose lock must not be held while the sample or the index is waited for.
struct EngineSamplingStatus {
    holder: Holder,
    is_heard: bool,
    has_departed: bool,
    phase: Option<LearningPhase>,
    has_waiting_blocks: bool,
    is_hybrid: bool,
}

impl EngineSamplingStatus {
    fn all_of(content: &ReplicaContent, facts: &SilentAndDepartedEngines) -> Vec<Self> {
        let directory = content.directory();
        let now = Instant::now();
        let review = |known: &KnownPublisher| {
            Some(Self {
                holder: known.holder?,
                is_heard: directory.unheard_for(known.slot, now).is_none()
                    && !facts.silent.contains(&known.name),
                has_departed: facts.departed.contains(&known.name),
                phase: known.learning.map(|learning| learning.phase),
                has_waiting_blocks: known
                    .status
                    .as_ref()
                    .is_some_and(|status| status.parked > 0),
                is_hybrid: known.layout(known.model()).is_some(),
            })
        };
        directory.publishers().filter_map(review).collect()
    }

    fn is_learning(&self, index: &PrefixIndex) -> bool {
        match self.phase {
            None | Some(LearningPhase::Done) => false,
            Some(LearningPhase::Checking { .. }) => true,
            // With a tier or a hybrid model this phase never ends, and nor would the peers' warnings.
            Some(LearningPhase::Linking) => {
                let [_gpu, tiers @ ..] = index.held_by(self.holder);
                let never_ends = self.is_hybrid || tiers.iter().any(|blocks| *blocks > 0);
                self.has_waiting_blocks || !never_ends
            }
        }
    }
}
