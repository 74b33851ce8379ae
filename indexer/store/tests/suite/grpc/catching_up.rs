//! Readers that need more than the ring always keeps, and writers of large batches.

use std::time::Duration;

use futures::{FutureExt, StreamExt};
use indexer_store::{EmbeddedSettings, EmbeddedStore, IndexWatch, IndexWriter, WatchError};
use proto_model::Batch;

use super::batch::stored;
use super::reader::reader_of;

const RING_BYTES: usize = 16 << 10;

/// Blocks of one publisher, which fill one piece of a snapshot: twice the ring.
const BLOCKS: u64 = 4_000;

async fn filled(ring_time: Duration) -> EmbeddedStore {
    let mut settings = EmbeddedSettings::default();
    settings.state.ring_bytes = RING_BYTES;
    settings.state.ring_time = ring_time;
    let store = EmbeddedStore::in_memory(settings);
    for number in 1..=20 {
        let batch = stored(number, 0, BLOCKS);
        store.append(&batch).await.expect("taken");
    }
    store
}

#[tokio::test]
async fn a_reader_that_is_a_little_faster_than_the_changes_catches_up() {
    let store = filled(Duration::ZERO).await;
    let (mut reader, mut sequence) = (reader_of(&store), 0);
    let mut peak = 0;

    while reader.at != Some(store.revision()) {
        reader.step().await.expect("never cut off");
        // Nine changes for every ten items read.
        if reader.items % 10 != 0 {
            let change = stored(21, sequence, 1_000);
            store.append(&change).await.expect("taken");
            sequence += 1;
        }
        peak = peak.max(store.stats().ring_bytes);
    }

    assert_eq!(reader.snapshots, 1);
    assert!(peak > 4 * RING_BYTES as u64, "{peak} bytes were held");
    assert!(store.stats().ring_bytes <= RING_BYTES as u64);
}

#[tokio::test]
async fn hung_reader_pins_bounded_history_and_does_not_affect_later_readers() {
    let store = filled(Duration::ZERO).await;
    let mut hung = reader_of(&store);
    hung.step().await.expect("the snapshot begins");
    let first = store.revision();

    while store.stats().resumable <= first {
        store.append(&Batch::default()).await.expect("taken");
        assert!(store.stats().ring_bytes < 20 * BLOCKS * 33 + RING_BYTES as u64);
    }
    assert!(store.stats().ring_bytes <= RING_BYTES as u64, "it is freed");

    let mut later = reader_of(&store);
    later.step().await.expect("the snapshot begins");
    let change = stored(21, 0, BLOCKS);
    let last = store.append(&change).await.expect("taken").revision;

    let error = hung.step().await.expect_err("cut off");
    assert!(matches!(error, WatchError::Lagged { .. }), "{error}");
    assert_eq!(later.follow(&store, last).await, 0);
}

/// Appends changes of ten times the ring, which are a quarter of a snapshot.
async fn outrun_the_ring(store: &EmbeddedStore) {
    for sequence in 0..20 {
        let change = stored(21, sequence, 1_000);
        store.append(&change).await.expect("taken");
    }
}

#[tokio::test]
async fn history_is_retained_for_a_lagging_connected_reader() {
    let store = filled(Duration::ZERO).await;
    let before = store.revision();
    let mut items = store.watch(Some(before));
    items.next().await.expect("open").expect("a heartbeat");

    outrun_the_ring(&store).await;
    assert_eq!(store.stats().resumable, before);

    drop(items);
    assert!(store.stats().ring_bytes <= RING_BYTES as u64, "it is freed");
}

#[tokio::test(start_paused = true)]
async fn history_is_kept_for_its_retention_time_without_readers() {
    let store = filled(Duration::from_secs(40)).await;
    let before = store.revision();
    outrun_the_ring(&store).await;
    let stats_after = async |seconds| {
        tokio::time::advance(Duration::from_secs(seconds)).await;
        store.append(&Batch::default()).await.expect("taken");
        store.stats()
    };

    assert!(stats_after(39).await.resumable <= before);
    assert!(stats_after(2).await.ring_bytes <= RING_BYTES as u64);
}

#[tokio::test(start_paused = true)]
async fn history_is_trimmed_before_its_retention_time_if_a_snapshot_is_smaller() {
    let store = filled(Duration::from_secs(40)).await;
    let before = store.revision();

    for _ in 0..30_000 {
        store.append(&Batch::default()).await.expect("taken");
    }

    assert!(store.stats().resumable > before);
    assert!(store.stats().ring_bytes < 20 * BLOCKS * 17);
}

/// The only blocking thread is taken, so whatever is applied meanwhile is applied on the runtime's.
#[test]
fn a_large_batch_is_not_applied_on_a_thread_of_the_runtime() {
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    let runtime = runtime.max_blocking_threads(1).build().expect("a runtime");
    runtime.block_on(async {
        let store = EmbeddedStore::in_memory(EmbeddedSettings::default());
        let (free, taken) = tokio::sync::oneshot::channel::<()>();
        tokio::task::spawn_blocking(move || taken.blocking_recv());

        let (before, large, small) = (store.revision(), stored(1, 0, 50_000), stored(1, 1, 1));
        let (mut large, mut small) = (store.append(&large), store.append(&small));
        assert!((&mut large).now_or_never().is_none());
        assert!((&mut small).now_or_never().is_none(), "it waits its turn");
        assert_eq!(store.revision(), before);

        drop(free);
        large.await.expect("taken");
        assert_eq!(small.await.expect("taken").outcomes[0].applied, 1);
    });
}
