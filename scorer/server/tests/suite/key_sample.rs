//! The sample of keys for peers follows the replica, from the moment when it is first asked for.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::channel::mpsc::{Receiver, Sender, channel};
use indexer_store::{IndexWatch, Position, WatchError, WatchItem, WatchStream};
use parking_lot::Mutex;
use proto_api::v1::{KeySample, PeerEngines, SampleKeysRequest};
use proto_api::{FailureKind, ReplicaState};
use proto_model::{
    BlockKey, Cursor, Delta, Extras, Holder, Incarnation, IngestorId, KeySpace, Learning,
    LearningPhase, LeaseTerm, LeasedPublisher, Medium, MediumSet, PublisherStatus, Revision,
    Source, SpaceAnnounced, Timestamp, Trust,
};
use scorer_server::{
    KeySampler, ModelsSettings, Replica, ScorerSettings, SilentAndDepartedEngines,
};

use crate::common::{World, publisher, space};

/// The holder whose engine caches without sending events.
const SILENT: u32 = 99;

type Item = Result<WatchItem, WatchError>;

/// A store that can be watched only once.
struct OneWatch(Mutex<Option<Receiver<Item>>>);

impl IndexWatch for OneWatch {
    fn watch_from(&self, _: Option<Position>) -> WatchStream {
        self.0.lock().take().expect("a single watch").boxed()
    }
}

struct Cluster {
    world: World,
    sampler: Arc<KeySampler>,
    items: Sender<Item>,
    revision: u64,
}

impl Cluster {
    fn new() -> Self {
        Self::with(usize::MAX)
    }

    fn with(keys_max: usize) -> Self {
        let world = World::unfollowed(ModelsSettings::default(), ScorerSettings::default());
        let (items, receiver) = channel(16);
        let watch = Arc::new(OneWatch(Mutex::new(Some(receiver))));
        let scorer = Arc::clone(&world.scorer);
        let replica = Arc::clone(scorer.scoring().replicas().first());
        tokio::spawn(replica.follow(watch, world.stop.clone()));

        let replicas = scorer.scoring().replicas().clone();
        let sampler = Arc::new(KeySampler::new(replicas, keys_max));
        let running = Arc::clone(&sampler);
        let facts = || SilentAndDepartedEngines {
            silent: [Arc::new(publisher(&format!("10.0.0.{SILENT}"), 0))].into(),
            ..SilentAndDepartedEngines::default()
        };
        tokio::spawn(async move { running.run(facts).await });
        Self {
            world,
            sampler,
            items,
            revision: 0,
        }
    }

    fn replica(&self) -> &Replica {
        self.world.scorer.scoring().replicas().first()
    }

    async fn snapshot(&mut self, deltas: Vec<Delta>) {
        self.revision += 1;
        for item in [
            WatchItem::SnapshotBegin,
            WatchItem::Snapshot(deltas.into()),
            WatchItem::SnapshotEnd {
                revision: Revision(self.revision),
                at_ms: indexer_store::steady_ms(),
                fingerprint: None,
            },
        ] {
            self.items.try_send(Ok(item)).unwrap();
        }
        self.replica().reached(Revision(self.revision)).await;
    }

    async fn apply(&mut self, deltas: Vec<Delta>) {
        self.revision += 1;
        let item = WatchItem::Deltas {
            revision: Revision(self.revision),
            applied_at_ms: indexer_store::steady_ms(),
            deltas: deltas.into(),
            fingerprint: None,
        };
        self.items.try_send(Ok(item)).unwrap();
        self.replica().reached(Revision(self.revision)).await;
    }

    /// Asks for the whole sample until it is as expected.
    async fn sample_until(&self, is_expected: impl Fn(&KeySample) -> bool) {
        for _ in 0..1_000 {
            if is_expected(&self.sampler.read(0)) {
                return;
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        panic!("{:?}", self.sampler.read(0));
    }

    async fn expect_keys(&self, expected: impl Iterator<Item = u32>) {
        let expected = BTreeSet::from_iter(expected);
        self.sample_until(|sample| expected == sample.stored.iter().copied().collect())
            .await;
    }
}

#[tokio::test]
async fn key_sample_is_unavailable_without_a_live_store() {
    let starting = World::unfollowed(ModelsSettings::default(), ScorerSettings::default());
    assert!(starting.scorer.sample_keys(Default::default()).is_err());

    let world = World::new().await;
    assert!(world.scorer.sample_keys(Default::default()).is_ok());

    world.store.close().await;
    while world.scorer.scoring().replicas().first().state() != ReplicaState::Stale {
        tokio::task::yield_now().await;
    }
    let refusal = world.scorer.sample_keys(Default::default()).unwrap_err();
    assert_eq!(refusal.kind, FailureKind::Unavailable);
}

fn began(holder: u32, source: Source) -> Delta {
    Delta::HolderBegan {
        holder: Holder(holder),
        publisher: publisher(&format!("10.0.0.{holder}"), 0),
        source,
    }
}

fn announced(holder: u32, model: &str) -> Delta {
    Delta::Space(SpaceAnnounced {
        publisher: publisher(&format!("10.0.0.{holder}"), 0),
        space: space(model, None, 16),
    })
}

/// For each name, a sampled key with that name, and a key that is not sampled.
fn keys(names: impl Iterator<Item = u32>) -> Vec<BlockKey> {
    let sampled = names.map(|name| u64::from(name) << 32);
    sampled.flat_map(|key| [key, !key]).map(BlockKey).collect()
}

fn stored(holder: u32, medium: Medium, names: impl Iterator<Item = u32>) -> Delta {
    Delta::Stored {
        holder: Holder(holder),
        medium,
        keys: keys(names),
    }
}

fn removed(holder: u32, medium: Medium, names: impl Iterator<Item = u32>) -> Delta {
    Delta::Removed {
        holder: Holder(holder),
        medium,
        keys: keys(names),
    }
}

#[tokio::test(start_paused = true)]
async fn key_sample_follows_existing_keys_changes_and_new_snapshots() {
    let mut cluster = Cluster::new();
    let first = vec![
        began(1, Source::Confirmed),
        announced(1, "m"),
        stored(1, Medium::Gpu, 1..2_000),
        stored(1, Medium::Cpu, 1..100),
        began(2, Source::Speculative),
        stored(2, Medium::Gpu, 5_000..5_100),
    ];
    cluster.snapshot(first).await;
    cluster.expect_keys(1..2_000).await;
    assert_eq!(cluster.sampler.read(0).spaces.len(), 1);

    let changes = vec![
        removed(1, Medium::Gpu, 1..1_000),
        began(3, Source::Confirmed),
        stored(3, Medium::Gpu, 1_500..2_500),
    ];
    cluster.apply(changes).await;
    cluster.expect_keys((1..100).chain(1_000..2_500)).await;
    let ended = Delta::HolderEnded { holder: Holder(1) };
    cluster.apply(vec![ended]).await;
    cluster.expect_keys(1_500..2_500).await;

    let second = vec![began(3, Source::Confirmed), stored(3, Medium::Gpu, 7..9)];
    cluster.snapshot(second).await;
    cluster.apply(vec![stored(3, Medium::Gpu, 9..11)]).await;
    cluster.expect_keys(7..11).await;
}

#[tokio::test(start_paused = true)]
async fn key_sample_keeps_changes_made_during_its_initial_copy() {
    let mut cluster = Cluster::new();
    let first = vec![
        began(1, Source::Confirmed),
        stored(1, Medium::Gpu, 1..4_001),
    ];
    cluster.snapshot(first).await;

    cluster.sampler.read(0);
    for start in (1..4_001).step_by(20) {
        let evicted = removed(1, Medium::Gpu, start..start + 10);
        let computed = stored(1, Medium::Gpu, start + 4_000..start + 4_020);
        cluster.apply(vec![evicted, computed]).await;
    }
    let kept = (1..4_001).filter(|name| (name - 1) % 20 >= 10);
    cluster.expect_keys(kept.chain(4_001..8_001)).await;
}

#[tokio::test(start_paused = true)]
async fn idle_key_sample_is_dropped_and_rebuilt_on_demand() {
    let mut cluster = Cluster::new();
    let first = vec![began(1, Source::Confirmed), stored(1, Medium::Gpu, 1..9)];
    cluster.snapshot(first).await;
    cluster.expect_keys(1..9).await;

    for _ in 0..70 {
        tokio::time::sleep(Duration::from_secs(10)).await;
        cluster.apply(vec![stored(1, Medium::Gpu, 9..11)]).await;
    }
    assert!(cluster.sampler.read(0).stored.is_empty());
    cluster.expect_keys(1..11).await;
}

#[tokio::test(start_paused = true)]
async fn full_key_sample_replaces_the_key_spaces_of_removed_models() {
    let mut cluster = Cluster::new();
    let many = (0..4_096).map(|model| announced(1, &model.to_string()));
    cluster.snapshot(many.collect()).await;
    cluster
        .sample_until(|sample| sample.spaces.len() == 4_096)
        .await;

    let gone = Delta::PublisherRemoved {
        publisher: publisher("10.0.0.1", 0),
    };
    cluster.apply(vec![gone, announced(2, "new")]).await;
    cluster
        .sample_until(|sample| sample.key_spaces().eq([space("new", None, 16)]))
        .await;
}

#[tokio::test(start_paused = true)]
async fn key_sample_is_incomplete_until_it_has_all_keys_and_drops_a_model_that_has_gone() {
    let mut cluster = Cluster::new();
    let first = vec![
        began(1, Source::Confirmed),
        announced(1, "old"),
        announced(2, "new"),
        stored(1, Medium::Gpu, 1..501),
    ];
    cluster.snapshot(first).await;

    cluster
        .sample_until(|sample| {
            assert!(sample.incomplete || sample.stored.len() == 500);
            !sample.incomplete
        })
        .await;

    let gone = Delta::PublisherRemoved {
        publisher: publisher("10.0.0.1", 0),
    };
    cluster.apply(vec![gone]).await;
    cluster
        .sample_until(|sample| sample.key_spaces().eq([space("new", None, 16)]))
        .await;
}

#[tokio::test]
async fn incomplete_key_sample_changes_nothing_at_its_reader() {
    let world = World::new().await;

    let request = SampleKeysRequest {
        after: 7,
        dense: true,
    };
    let sample = world.scorer.sample_keys(request).unwrap();

    assert!(sample.incomplete);
    assert!(!sample.whole);
    assert_eq!(sample.position, 7);
}

#[tokio::test(start_paused = true)]
async fn key_sample_tells_a_reader_that_the_last_model_has_gone() {
    let mut cluster = Cluster::new();
    cluster.snapshot(vec![announced(1, "m")]).await;
    cluster
        .sample_until(|sample| sample.spaces.len() == 1)
        .await;
    let position = cluster.sampler.read(0).position;

    let gone = Delta::PublisherRemoved {
        publisher: publisher("10.0.0.1", 0),
    };
    cluster.apply(vec![gone]).await;
    cluster
        .sample_until(|sample| sample.spaces.is_empty())
        .await;

    assert!(cluster.sampler.read(position).whole);
}

#[tokio::test(start_paused = true)]
async fn key_sample_leaves_a_silent_engine_out_from_its_first_answer() {
    let mut cluster = Cluster::new();
    let first = vec![
        began(SILENT, Source::Confirmed),
        stored(SILENT, Medium::Gpu, 1..9),
    ];
    cluster.snapshot(first).await;

    cluster.sample_until(|sample| !sample.incomplete).await;

    let sample = cluster.sampler.read(0);
    assert!(sample.stored.is_empty());
    assert!(sample.engines.unwrap().are_all_unheard());
}

/// Keys that are as divisible as their names.
fn counted_keys(names: impl Iterator<Item = u32>) -> Vec<BlockKey> {
    names
        .map(|name| BlockKey((u64::from(name) << 32) | u64::from(name)))
        .collect()
}

fn stored_counted(holder: u32, medium: Medium, names: impl Iterator<Item = u32>) -> Delta {
    Delta::Stored {
        holder: Holder(holder),
        medium,
        keys: counted_keys(names),
    }
}

fn removed_counted(holder: u32, medium: Medium, names: impl Iterator<Item = u32>) -> Delta {
    Delta::Removed {
        holder: Holder(holder),
        medium,
        keys: counted_keys(names),
    }
}

#[tokio::test(start_paused = true)]
async fn dense_sample_follows_the_block_size_of_each_engine_and_tier() {
    let with_blocks = |holder: u32, block_size, extras| {
        Delta::Space(SpaceAnnounced {
            publisher: publisher(&format!("10.0.0.{holder}"), 0),
            space: KeySpace {
                extras,
                ..space("m", None, block_size)
            },
        })
    };
    let deltas = vec![
        began(1, Source::Confirmed),
        announced(1, "m"),
        with_blocks(1, 256, Extras::Hidden),
        stored_counted(1, Medium::Cpu, 1..4),
        stored_counted(1, Medium::Gpu, 16..48),
        // This engine had blocks of 16 before a restart.
        announced(2, "m"),
        began(2, Source::Confirmed),
        with_blocks(2, 64, Extras::Published),
        stored_counted(2, Medium::Gpu, 100..108),
    ];

    for (copied, followed) in [(deltas.clone(), Vec::new()), (Vec::new(), deltas)] {
        let mut cluster = Cluster::new();
        cluster.snapshot(copied).await;
        cluster.sample_until(|sample| !sample.incomplete).await;
        cluster.apply(followed).await;
        cluster
            .expect_keys([1, 2, 3, 16, 32, 100, 104].into_iter())
            .await;

        cluster
            .apply(vec![removed_counted(1, Medium::Cpu, 1..4)])
            .await;
        cluster.expect_keys([16, 32, 100, 104].into_iter()).await;
    }
}

#[tokio::test(start_paused = true)]
async fn dense_sample_is_thinned_by_halves_beyond_its_limit_until_it_fits_again() {
    let mut cluster = Cluster::with(30);
    let first = vec![
        began(1, Source::Confirmed),
        announced(1, "m"),
        stored_counted(1, Medium::Gpu, 64..128),
    ];
    cluster.snapshot(first).await;
    cluster.expect_keys((64..128).step_by(16)).await;
    let position = cluster.sampler.read(0).position;

    cluster
        .apply(vec![stored_counted(1, Medium::Gpu, 128..1_600)])
        .await;
    assert!(cluster.sampler.read(position).incomplete);
    cluster.expect_keys((64..1_600).step_by(64)).await;
    let thinned = cluster.sampler.read(position);
    assert!(thinned.whole);
    assert_eq!(thinned.tokens_per_key, 1_024);

    cluster
        .apply(vec![removed_counted(1, Medium::Gpu, 128..1_600)])
        .await;
    cluster.expect_keys((64..128).step_by(16)).await;
    assert_eq!(cluster.sampler.read(0).tokens_per_key, 256);
}

fn status(holder: u32, parked: u64) -> Delta {
    Delta::Status(PublisherStatus {
        publisher: publisher(&format!("10.0.0.{holder}"), 0),
        model: "m".to_owned(),
        cursor: Cursor {
            incarnation: Incarnation(1),
            next: 1,
            timestamp: Timestamp(1),
            trust: Trust::Partial,
        },
        parked,
        lost: 0,
        markers: [0; 4],
        has_split_groups: false,
    })
}

/// Each engine has an ingestor of its own.
fn heard(holder: u32, second: u64) -> Delta {
    let now = Timestamp(second * 1_000_000);
    let leased = LeasedPublisher {
        publisher: publisher(&format!("10.0.0.{holder}"), 0),
        unheard_since: None,
    };
    Delta::LeaseRenewed {
        term: LeaseTerm {
            ingestor: IngestorId(holder.into()),
            number: second,
            version: 1,
            renewed_at: now,
            heard_at: now,
            is_leaving: false,
        },
        publishers: Some([leased].into()),
    }
}

#[tokio::test(start_paused = true)]
async fn key_sample_leaves_an_engine_out_while_its_lease_has_lapsed() {
    let mut cluster = Cluster::new();
    cluster.snapshot(Vec::new()).await;
    for (holder, names) in [(1, 1..6), (2, 4..9)] {
        let engine = vec![
            began(holder, Source::Confirmed),
            stored(holder, Medium::Gpu, names),
            status(holder, 0),
            heard(holder, 1),
        ];
        cluster.apply(engine).await;
    }
    cluster.expect_keys(1..9).await;

    for second in 2..15 {
        tokio::time::sleep(Duration::from_secs(1)).await;
        cluster.apply(vec![heard(1, second)]).await;
    }
    cluster.expect_keys(1..6).await;
    let expected = PeerEngines {
        total: 2,
        unheard: 1,
        learning: 0,
    };
    assert_eq!(cluster.sampler.read(0).engines, Some(expected));

    cluster
        .apply(vec![removed(2, Medium::Gpu, 8..9), heard(2, 15)])
        .await;
    cluster.expect_keys(1..8).await;
}

#[tokio::test(start_paused = true)]
async fn key_sample_counts_a_linking_engine_with_a_tier_only_while_blocks_wait() {
    for (phase, medium, parked, expected) in [
        (LearningPhase::Checking { percent: 0 }, Medium::Cpu, 0, 1),
        (LearningPhase::Linking, Medium::Gpu, 0, 1),
        (LearningPhase::Linking, Medium::Cpu, 5, 1),
        (LearningPhase::Linking, Medium::Cpu, 0, 0),
        (LearningPhase::Done, Medium::Gpu, 0, 0),
    ] {
        let learning = Delta::Learning {
            publisher: publisher("10.0.0.1", 0),
            learning: Some(Learning {
                phase,
                has_proven_hashes: true,
                sweeping: MediumSet::EMPTY,
            }),
        };
        let mut cluster = Cluster::new();
        let first = vec![
            began(1, Source::Confirmed),
            stored(1, medium, 1..3),
            status(1, parked),
            learning,
        ];

        cluster.snapshot(first).await;
        cluster.expect_keys(1..3).await;

        let engines = cluster.sampler.read(0).engines.unwrap();
        assert_eq!(engines.learning, expected, "{phase:?} {medium:?} {parked}");
    }
}
