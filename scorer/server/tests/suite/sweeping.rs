//! When a scorer has its store sweep an engine's entries.

use std::fmt::Debug;
use std::sync::{Arc, mpsc};
use std::time::Duration;

use common_engine::{CacheSize, EngineDescription, EngineKind};
use proto_api::v1::TrustReason;
use proto_model::{Change, Command, Incarnation, Medium};
use scorer_server::{Routes, index_listing, sweep_stale_entries};
use serde_json::json;
use tokio::time::sleep;
use tracing::field::Field;
use tracing::{Event, Metadata, Subscriber, span};

use crate::common::{World, publisher, space, stored, tokens};
use crate::engines::described::described;

const ENGINE: &str = "10.0.0.1:8000";

/// `may_write`: whether the scorer has a writer for its store.
async fn sweeping(size: CacheSize, may_write: bool) -> World {
    let world = World::new().await;
    let writers = Vec::from_iter(may_write.then(|| Arc::clone(&world.store) as _));
    let (routes, _) = Routes::new(&world.scorer, "default".to_owned(), writers);
    let sweeper = sweep_stale_entries(&world.scorer, routes);
    tokio::spawn(world.stop.clone().run_until_cancelled_owned(sweeper));

    let models = json!([{"id": "m"}]);
    let engines = described(ENGINE.parse().unwrap(), EngineKind::Vllm, None, &models);
    world
        .scorer
        .engines()
        .describe(&[Arc::new(EngineDescription {
            cache_size: size,
            ..EngineDescription::clone(&engines[0])
        })]);
    world
}

/// Stores a new prompt of so many blocks, and returns the reason for the engine's trust afterwards.
async fn store(world: &World, sequence: u64, blocks: u32) -> TrustReason {
    let space = space("m", None, 4);
    let change = stored(&space, &tokens(sequence as u32, 4 * blocks), Medium::Gpu);
    world
        .publish_at(&publisher(ENGINE, 0), &space, sequence, vec![change])
        .await;

    sleep(Duration::from_secs(2)).await;
    let (endpoints, _) = index_listing(world.scorer.engines()).unwrap();
    endpoints[0].trust_reason()
}

async fn lose_messages_before(world: &World, next: u64) {
    let gap = Command::Gap {
        publisher: publisher(ENGINE, 0),
        incarnation: Some(Incarnation(1)),
        next,
    };
    world.append(gap).await;
}

fn is_swept(world: &World, medium: Medium) -> bool {
    let content = world.scorer.scoring().replicas().first().content();
    let learning = content.directory().publishers().next().unwrap().learning;
    learning.unwrap().sweeping.contains(medium)
}

fn findings() -> Vec<String> {
    let all = common_server::finding::current().into_iter();
    all.map(|found| format!("{}: {}", found.subject, found.fix))
        .collect()
}

/// Evicts the last block of a stored prompt.
fn eviction(stored: Change) -> Change {
    let Change::Stored { blocks, medium, .. } = stored else {
        panic!("no store");
    };
    Change::Removed {
        medium,
        group: 0,
        hashes: vec![blocks.last().unwrap().hash],
    }
}

/// Sends each of the sweeper's log lines.
struct SweepLog(mpsc::SyncSender<String>);

impl Subscriber for SweepLog {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        metadata.target().ends_with("sweeping")
    }

    fn event(&self, event: &Event<'_>) {
        let mut fields = Vec::new();
        event.record(&mut |field: &Field, value: &dyn Debug| {
            fields.push(format!("{field}={value:?}"))
        });
        self.0.send(fields.join(" ")).unwrap();
    }

    fn new_span(&self, _: &span::Attributes<'_>) -> span::Id {
        span::Id::from_u64(1)
    }

    fn record(&self, _: &span::Id, _: &span::Record<'_>) {}
    fn record_follows_from(&self, _: &span::Id, _: &span::Id) {}
    fn enter(&self, _: &span::Id) {}
    fn exit(&self, _: &span::Id) {}
}

fn hundred_blocks() -> CacheSize {
    CacheSize {
        gpu_tokens: 400,
        ..CacheSize::default()
    }
}

#[tokio::test(start_paused = true)]
async fn blocks_beyond_cache_capacity_lower_trust_and_name_the_setting() {
    let world = sweeping(hundred_blocks(), true).await;
    assert_eq!(store(&world, 0, 105).await, TrustReason::Unspecified);

    assert_eq!(store(&world, 1, 1).await, TrustReason::TooManyBlocks);
    assert!(
        findings()
            .iter()
            .any(|found| found.contains("reports_reuse"))
    );
}

#[tokio::test(start_paused = true)]
async fn finding_about_reused_blocks_ends_with_the_engines_incarnation() {
    // Findings belong to the process, and no other test has a cache of this size.
    let size = CacheSize {
        gpu_tokens: 4 * 101,
        ..CacheSize::default()
    };
    let is_reported = || {
        let mut all = common_server::finding::current().into_iter();
        all.any(|found| found.seen.contains("the 101 that fit"))
    };
    let world = sweeping(size, true).await;
    store(&world, 0, 106).await;
    store(&world, 1, 1).await;
    assert!(is_reported());

    // The sequence begins again.
    store(&world, 0, 1).await;

    assert!(!is_reported());
}

#[tokio::test(start_paused = true)]
async fn sweep_is_logged_once_with_its_reason() {
    let (sender, log) = mpsc::sync_channel(1024);
    let _logging = tracing::subscriber::set_default(SweepLog(sender));
    let world = sweeping(hundred_blocks(), true).await;
    store(&world, 0, 100).await;

    lose_messages_before(&world, 4).await;
    store(&world, 4, 20).await;
    store(&world, 5, 20).await;

    let lines = Vec::from_iter(log.try_iter());
    assert_eq!(lines.len(), 1, "{lines:?}");
    for part in [
        ENGINE,
        "listed=120 fits=100 reported_size=100 lost_messages=3",
    ] {
        assert!(lines[0].contains(part), "{lines:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn sweep_prefers_the_reported_block_count_over_token_capacity() {
    let size = CacheSize {
        gpu_blocks: 200,
        ..hundred_blocks()
    };
    let world = sweeping(size, true).await;
    assert_eq!(store(&world, 0, 200).await, TrustReason::Unspecified);
}

#[tokio::test(start_paused = true)]
async fn scorer_that_cannot_sweep_raises_a_finding() {
    let world = sweeping(hundred_blocks(), false).await;
    assert_eq!(store(&world, 0, 200).await, TrustReason::Unspecified);
    assert!(
        findings()
            .iter()
            .any(|found| found.starts_with("evicted blocks"))
    );
}

#[tokio::test(start_paused = true)]
async fn cache_of_unknown_size_is_swept_only_on_growth_after_event_loss() {
    let world = sweeping(CacheSize::default(), true).await;
    let space = space("m", None, 4);
    let first = stored(&space, &tokens(0, 4 * 101), Medium::Gpu);
    world
        .publish_at(&publisher(ENGINE, 0), &space, 0, vec![first.clone()])
        .await;
    world
        .publish_at(&publisher(ENGINE, 0), &space, 1, vec![eviction(first)])
        .await;
    assert_eq!(store(&world, 2, 100).await, TrustReason::Unspecified);

    lose_messages_before(&world, 4).await;
    assert_eq!(store(&world, 4, 10).await, TrustReason::LostEvents);
    assert!(!is_swept(&world, Medium::Gpu));
    assert_eq!(store(&world, 5, 1).await, TrustReason::LostEvents);
    assert!(is_swept(&world, Medium::Gpu));
}

#[tokio::test(start_paused = true)]
async fn cpu_tier_of_unknown_size_is_swept_at_its_first_eviction_after_event_loss() {
    let world = sweeping(CacheSize::default(), true).await;
    let space = space("m", None, 4);
    let offloaded = |number| stored(&space, &tokens(number, 400), Medium::Cpu);
    let publish = async |sequence, change| {
        world
            .publish_at(&publisher(ENGINE, 0), &space, sequence, vec![change])
            .await;
        sleep(Duration::from_secs(2)).await;
    };

    publish(0, offloaded(0)).await;
    lose_messages_before(&world, 9).await;
    publish(9, offloaded(1)).await;
    assert!(!is_swept(&world, Medium::Cpu));

    publish(10, eviction(offloaded(1))).await;
    assert!(is_swept(&world, Medium::Cpu));
}
