//! A replica follows any store that keeps the seam, through every way in which
//! a watch can begin and end.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use crate::common::{World, publisher, reusable, space, stored, tokens};
use futures::stream::{self, StreamExt};
use indexer_store::{IndexWatch, WatchError, WatchItem, WatchStream};
use parking_lot::Mutex;
use proto_api::{Input, ReplicaState, ScoreQuery};
use proto_model::{BlockKey, Delta, Holder, Medium, Revision, Source};
use scorer_index::{IndexLimits, Scratch};
use scorer_server::{FollowSettings, ModelsSettings, Replica, ScorerSettings};
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

/// Plays one list of items per watch, then stays silent; notes where each began.
#[derive(Default)]
pub(crate) struct Script {
    plays: Mutex<VecDeque<Vec<Result<WatchItem, WatchError>>>>,
    pub(crate) began: Mutex<Vec<Option<Revision>>>,
    pub(crate) fingerprints: Mutex<Vec<Option<proto_model::Fingerprint>>>,
}

impl IndexWatch for Script {
    fn watch_from(&self, after: Option<indexer_store::Position>) -> WatchStream {
        self.fingerprints
            .lock()
            .push(after.and_then(|at| at.fingerprint));
        let after = after.map(|at| at.revision);
        self.began.lock().push(after);
        match self.plays.lock().pop_front() {
            Some(play) => stream::iter(play).boxed(),
            None => stream::pending().boxed(),
        }
    }
}

fn lost() -> Result<WatchItem, WatchError> {
    Err(WatchError::Unavailable {
        reason: "test".to_owned(),
    })
}

pub(crate) fn snapshot(revision: u64, keys: &[u64]) -> Vec<Result<WatchItem, WatchError>> {
    let publisher = publisher("a", 0);
    let began = Delta::HolderBegan {
        holder: Holder(1),
        publisher,
        source: Source::Confirmed,
    };
    vec![
        Ok(WatchItem::SnapshotBegin),
        Ok(WatchItem::Snapshot(vec![began, stores(keys)].into())),
        Ok(WatchItem::SnapshotEnd {
            revision: Revision(revision),
            at_ms: 0,
            fingerprint: None,
        }),
    ]
}

fn stores(keys: &[u64]) -> Delta {
    let keys = keys.iter().copied().map(BlockKey).collect();
    Delta::Stored {
        holder: Holder(1),
        medium: Medium::Gpu,
        keys,
    }
}

pub(crate) fn deltas(revision: u64, keys: &[u64]) -> Result<WatchItem, WatchError> {
    Ok(WatchItem::Deltas {
        revision: Revision(revision),
        applied_at_ms: 0,
        deltas: vec![stores(keys)].into(),
        fingerprint: None,
    })
}

/// Says what was so `seconds` ago.
pub(crate) fn late(revision: u64, seconds: u64) -> Result<WatchItem, WatchError> {
    let now = indexer_store::steady_ms();
    Ok(WatchItem::Heartbeat {
        revision: Revision(revision),
        at_ms: now - seconds * 1000,
        fingerprint: None,
    })
}

/// Bytes that were held up on the way are not fresh because they arrive.
#[tokio::test(start_paused = true)]
async fn replica_age_follows_the_newest_timestamped_item() {
    let after = async |last| {
        let mut items = snapshot(5, &[1]);
        items.extend([late(5, 1000), last]);
        play(vec![items], 6).await.0
    };

    assert!(after(late(6, 0)).await.age_ms() < 1_000_000);
    for last in [late(6, 1000), deltas(6, &[2])] {
        let stale = after(last).await;
        assert!(stale.age_ms() >= 1_000_000, "{}", stale.age_ms());
        assert_eq!(stale.state(), ReplicaState::Stale);
    }
}

#[tokio::test(start_paused = true)]
async fn replica_age_after_a_snapshot_is_the_snapshots_age() {
    let mut items = snapshot(5, &[1]);
    items[2] = Ok(WatchItem::SnapshotEnd {
        revision: Revision(5),
        at_ms: indexer_store::steady_ms() - 1_000_000,
        fingerprint: None,
    });

    let (replica, _) = play(vec![items], 5).await;

    assert!(replica.age_ms() >= 1_000_000, "{}", replica.age_ms());
}

pub(crate) fn held(replica: &Replica, keys: &[u64]) -> usize {
    let keys: Vec<_> = keys.iter().copied().map(BlockKey).collect();
    let mut scratch = Scratch::new();
    let content = replica.content();
    let matches = content.index().lookup(&keys, &mut scratch, None);
    matches
        .iter()
        .next()
        .map_or(0, |found| found.blocks as usize)
}

pub(crate) async fn play(
    plays: Vec<Vec<Result<WatchItem, WatchError>>>,
    until: u64,
) -> (Arc<Replica>, Arc<Script>) {
    let replica = Replica::new(IndexLimits::default(), FollowSettings::default());
    let script = Arc::new(Script {
        plays: Mutex::new(plays.into()),
        ..Script::default()
    });
    let watch = Arc::clone(&script);
    tokio::spawn(Arc::clone(&replica).follow(watch, CancellationToken::new()));
    replica.reached(Revision(until)).await;
    (replica, script)
}

#[tokio::test(start_paused = true)]
async fn watch_resumes_from_the_last_revision() {
    let mut first = snapshot(5, &[1]);
    first.extend([deltas(6, &[2]), lost()]);
    let (replica, script) = play(vec![first, vec![deltas(7, &[3])]], 7).await;
    assert_eq!(*script.began.lock(), [None, Some(Revision(6))]);
    assert_eq!(held(&replica, &[1, 2, 3]), 3);
    assert_eq!((replica.resets(), replica.reconnects()), (1, 1));
}

#[tokio::test(start_paused = true)]
async fn replica_skips_revisions_already_applied() {
    let mut first = snapshot(5, &[1]);
    first.extend([deltas(5, &[2]), deltas(4, &[2]), deltas(6, &[3])]);
    let (replica, _) = play(vec![first], 6).await;
    assert_eq!(held(&replica, &[1]), 1);
    assert_eq!(held(&replica, &[2]), 0);
    assert_eq!(held(&replica, &[3]), 1);
}

#[tokio::test(start_paused = true)]
async fn partial_snapshot_leaves_the_replica_unchanged() {
    let mut torn = snapshot(9, &[7]);
    torn.truncate(2);
    torn.push(lost());
    let (replica, script) = play(vec![snapshot(5, &[1]), torn, snapshot(6, &[1, 2])], 6).await;
    assert_eq!(*script.began.lock(), [None, Some(Revision(5)), None]);
    assert_eq!(held(&replica, &[1, 2]), 2);
    assert_eq!(held(&replica, &[7]), 0);
}

#[tokio::test(start_paused = true)]
async fn replica_refuses_a_single_older_snapshot() {
    let (replica, _) = play(
        vec![snapshot(5, &[1]), snapshot(3, &[9]), snapshot(6, &[1, 2])],
        6,
    )
    .await;
    assert_eq!(held(&replica, &[1, 2]), 2);
    assert_eq!(replica.resets(), 2, "the older snapshot was refused");
    assert_eq!(replica.content().revision(), Revision(6));
}

/// One stale snapshot may come from a node that lags. Several in a row show that the store went back.
#[tokio::test(start_paused = true)]
async fn store_rollback_is_reported_after_repeated_stale_snapshots_until_the_store_catches_up() {
    let refusals = 5;
    let mut plays = vec![snapshot(5, &[1])];
    plays[0].push(lost());
    plays.extend((0..refusals).map(|_| snapshot(3, &[9])));
    plays.push(snapshot(6, &[1, 2]));
    let replica = Replica::new(IndexLimits::default(), FollowSettings::default());
    let script = Arc::new(Script {
        plays: Mutex::new(plays.into()),
        ..Script::default()
    });
    tokio::spawn(Arc::clone(&replica).follow(script, CancellationToken::new()));

    let mut seen = Vec::new();
    while replica.content().revision() < Revision(6) {
        if seen.last() != Some(&(replica.refusals(), replica.store_went_back())) {
            seen.push((replica.refusals(), replica.store_went_back()));
        }
        if replica.refusals() > 0 && !replica.store_went_back() {
            assert_ne!(
                replica.state(),
                ReplicaState::Live,
                "a stale snapshot does not make the replica live"
            );
        }
        tokio::time::sleep(std::time::Duration::from_millis(10)).await;
    }

    assert!(seen.contains(&(refusals, true)), "{seen:?}");
    assert!(seen.contains(&(refusals - 1, false)), "{seen:?}");
    assert!(!replica.store_went_back(), "the store has caught up");
    assert_eq!(held(&replica, &[1, 2]), 2);
}

/// A node cut off from the others may go on to say that it lives.
#[tokio::test(start_paused = true)]
async fn replica_turns_stale_and_reconnects_when_its_store_is_behind() {
    let replica = Replica::new(IndexLimits::default(), FollowSettings::default());
    let behind = Arc::new(Behind::default());
    let watch = Arc::clone(&behind);

    tokio::spawn(Arc::clone(&replica).follow(watch, CancellationToken::new()));
    replica.reached(Revision(6)).await;

    assert_eq!(behind.watches.load(Ordering::Relaxed), 3);
    assert!(
        behind.stale.load(Ordering::Relaxed),
        "it called itself stale"
    );
}

/// The first watch stands at 5, the second at 4 for ever, the third goes on.
#[derive(Default)]
struct Behind {
    watches: std::sync::atomic::AtomicUsize,
    stale: Arc<AtomicBool>,
}

impl IndexWatch for Behind {
    fn watch_from(&self, _: Option<indexer_store::Position>) -> WatchStream {
        match self.watches.fetch_add(1, Ordering::Relaxed) {
            0 => stream::iter(snapshot(5, &[1]))
                .chain(stream::iter([lost()]))
                .boxed(),
            1 => {
                let stale = Arc::clone(&self.stale);
                stream::unfold(0, move |beats| {
                    let stale = Arc::clone(&stale);
                    async move {
                        tokio::time::sleep(std::time::Duration::from_secs(1)).await;
                        stale.store(beats >= 14, Ordering::Relaxed);
                        let beat = WatchItem::Heartbeat {
                            revision: Revision(4),
                            at_ms: 0,
                            fingerprint: None,
                        };
                        Some((Ok(beat), beats + 1))
                    }
                })
                .boxed()
            }
            _ => stream::iter([deltas(6, &[2])])
                .chain(stream::pending())
                .boxed(),
        }
    }
}

#[tokio::test(start_paused = true)]
async fn replica_reconnects_to_a_silent_store() {
    let replica = Replica::new(IndexLimits::default(), FollowSettings::default());
    let silent: Vec<_> = snapshot(5, &[1]);
    let script = Arc::new(Silent {
        first: Mutex::new(Some(silent)),
        again: AtomicBool::default(),
    });
    let watch = Arc::clone(&script);

    tokio::spawn(Arc::clone(&replica).follow(watch, CancellationToken::new()));
    replica.reached(Revision(6)).await;

    assert!(script.again.load(Ordering::Relaxed));
}

/// Gives a snapshot and falls silent without ending; the second watch goes on.
struct Silent {
    first: Mutex<Option<Vec<Result<WatchItem, WatchError>>>>,
    again: AtomicBool,
}

impl IndexWatch for Silent {
    fn watch_from(&self, _: Option<indexer_store::Position>) -> WatchStream {
        match self.first.lock().take() {
            Some(items) => stream::iter(items).chain(stream::pending()).boxed(),
            None => {
                self.again.store(true, Ordering::Relaxed);
                stream::iter([deltas(6, &[2])])
                    .chain(stream::pending())
                    .boxed()
            }
        }
    }
}

#[tokio::test]
async fn replica_turns_stale_but_keeps_scoring_after_store_shutdown() {
    let (world, space) = (World::new().await, space("m", None, 4));
    let prompt = tokens(1, 9);
    world
        .publish(
            &publisher("a", 0),
            &space,
            vec![stored(&space, &prompt, Medium::Gpu)],
        )
        .await;
    let replica = Arc::clone(world.scorer.scoring().replicas().first());

    world.store.close().await;
    while replica.state() != ReplicaState::Stale {
        tokio::task::yield_now().await;
    }

    let answer = world.score_tokens("m", prompt).await;
    assert_eq!(reusable(&answer), [("a#0".into(), 8)]);
    assert_eq!(answer.state(), ReplicaState::Stale);
}

/// I4 under fire: while snapshots replace the content and changes arrive, no
/// answer lacks what the revision that it reports must contain.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn scores_during_snapshot_swaps_are_as_fresh_as_their_revision() {
    let world = Arc::new(World::unfollowed(
        ModelsSettings::default(),
        ScorerSettings::default(),
    ));
    let replica = Arc::clone(world.scorer.scoring().replicas().first());
    let cuts = Arc::new(Notify::new());
    let watch = Cut {
        world: Arc::clone(&world),
        cuts: Arc::clone(&cuts),
    };
    tokio::spawn(Arc::clone(&replica).follow(Arc::new(watch), world.stop.clone()));
    replica.reached(Revision(0)).await;

    let (a, space, prompt) = (publisher("a", 0), space("m", None, 1), tokens(1, 400));
    // Revision `base + n` holds n blocks of the prompt, or more.
    let base = world.store.revision().0;
    let done = Arc::new(AtomicBool::default());
    let reader = tokio::spawn(read(
        Arc::clone(&world),
        prompt.clone(),
        base,
        Arc::clone(&done),
    ));
    for length in 1..=prompt.len() {
        let changes = vec![stored(&space, &prompt[..length], Medium::Gpu)];
        world.publish(&a, &space, changes).await;
        if length % 50 == 0 {
            cuts.notify_one();
        }
    }
    done.store(true, Ordering::Relaxed);
    assert!(reader.await.expect("no answer was too old") > 0);
    assert!(replica.resets() > 5, "{} snapshots", replica.resets());
}

async fn read(world: Arc<World>, prompt: Vec<u32>, base: u64, done: Arc<AtomicBool>) -> u64 {
    let mut answers = 0;
    while !done.load(Ordering::Relaxed) {
        let query = ScoreQuery::new("m", Input::Tokens(prompt.clone()));
        if let Ok(answer) = world.score(query).await {
            let matched = answer
                .endpoints
                .first()
                .map_or(0, |e| u64::from(e.matched_blocks));
            let due = answer.revision.saturating_sub(base);
            assert!(matched >= due, "{matched} blocks at revision base + {due}");
            answers += 1;
        }
        tokio::task::yield_now().await;
    }
    answers
}

/// The world's store; every cut ends the watch, and every watch begins with a
/// snapshot.
struct Cut {
    world: Arc<World>,
    cuts: Arc<Notify>,
}

impl IndexWatch for Cut {
    fn watch_from(&self, _: Option<indexer_store::Position>) -> WatchStream {
        let cuts = Arc::clone(&self.cuts);
        let cut = Box::pin(async move { cuts.notified().await });
        self.world
            .store
            .watch(None)
            .take_until(cut)
            .chain(stream::iter([lost()]))
            .boxed()
    }
}
