//! The limit, the format and the identity of a directory.

use std::fs;
use std::path::Path;

use common_server::metrics::Registry;
use indexer_store::{EmbeddedStore, IndexWriter, MemoryCapacity};
use proto_model::{HistoryId, Trust};

use crate::disk::golden::golden;
use crate::disk::support::*;

async fn append(store: &EmbeddedStore, number: u32, sequence: u64) -> Option<HistoryId> {
    let appended = store.append(&batch(number, sequence)).await;
    appended.expect("appended").history
}

/// The formats in the headers of the snapshots, then of the journals.
fn formats(directory: &Path) -> Vec<u8> {
    let files = [all(directory, "snapshot-"), all(directory, "journal-")].concat();
    let format = |path| fs::read(path).expect("read")[8];
    files.iter().map(format).collect()
}

#[tokio::test]
async fn a_raised_limit_applies_to_later_batches_only() {
    let directory = tempfile::tempdir().expect("a directory");
    let store = open_set(directory.path(), |state| state.limits.blocks = 3);
    for sequence in 0..6 {
        append(&store, 1, sequence).await;
    }

    let (before, history) = (content(&store).await, append(&store, 1, 0).await);
    assert_eq!(store.stats().state.blocks, 3);
    store.close().await;

    let store = open_set(directory.path(), |state| state.limits.blocks = 100);
    assert_eq!(content(&store).await, before);
    assert_eq!(append(&store, 2, 0).await, history);
    assert_eq!(store.stats().state.blocks, 4);
}

#[tokio::test]
async fn index_beyond_the_memory_gets_room_once_and_not_at_each_restart() {
    let directory = tempfile::tempdir().expect("a directory");
    let store = open_set(directory.path(), |_| {});
    for sequence in 0..8 {
        append(&store, 1, sequence).await;
    }
    store.close().await;

    for sequences in [8..16, 16..24] {
        let store = open_set(directory.path(), |state| {
            state.has_default_blocks = true;
            state.read_capacity = || Some(MemoryCapacity::of_embedded(1000));
        });
        for sequence in sequences {
            append(&store, 1, sequence).await;
        }

        assert_eq!(store.stats().state.blocks, 10);
        store.close().await;
    }
}

#[tokio::test]
async fn directory_of_an_older_format_switches_when_it_opens() {
    for format in 2..=5 {
        let directory = tempfile::tempdir().expect("a directory");
        copy(&golden(format), directory.path());

        let store = open(directory.path()).expect("opens");
        let outage = OutageRecoveryBatches::default();
        for batch in [drains(&[], &[9]), lease(9, 1, Some(1), &[]), outage.gap] {
            store.append(&batch).await.expect("appended");
        }
        let is_learning = |line: &String| line.starts_with("Learning");
        assert!(content(&store).await.iter().any(is_learning));
        store.close().await;

        assert_eq!(formats(directory.path()), [format as u8, format as u8, 6]);
    }
}

#[tokio::test]
async fn revalidation_survives_restart_and_is_counted() {
    let directory = tempfile::tempdir().expect("a directory");
    let outage = OutageRecoveryBatches::default();
    let store = open_with(directory.path(), 1).expect("opens");
    store.append(&outage.gap).await.expect("appended");
    store.close().await;

    let store = open(directory.path()).expect("opens again");
    for batch in outage.answers.iter().chain([&outage.turnover]) {
        store.append(batch).await.expect("appended");
    }

    let mut registry = Registry::default();
    store.register(&mut registry);
    let text = registry.encode().expect("encoded");
    let fsyncs = format!("fsync_seconds_count {}", outage.answers.len() + 1);
    for series in [
        fsyncs.as_str(),
        "answers_total 2",
        "blocks_linked_total 3",
        "blocks_swept_total 2",
        "rules_version 5",
    ] {
        assert!(
            text.contains(&format!("kvatlas_store_{series}\n")),
            "{text}"
        );
    }
}

/// The drains fill more than one piece of a reader's snapshot.
#[tokio::test]
async fn drains_outlive_a_restart_and_are_in_a_backup() {
    let [live, copy] = [(); 2].map(|()| tempfile::tempdir().expect("a directory"));
    let store = open(live.path()).expect("opens");
    append(&store, 1, 0).await;
    let ids: Vec<u64> = (0..600).collect();
    store.append(&drains(&[], &ids)).await.expect("appended");

    let backup = store.backup();
    let pieces = backup.bytes().map(|bytes| bytes.expect("encoded"));
    let bytes: Vec<u8> = pieces.flatten().collect();
    fs::write(copy.path().join(backup.file_name()), bytes).expect("written");
    store.close().await;

    for directory in [live, copy] {
        let lines = content(&open(directory.path()).expect("opens")).await;
        let count = |kind| lines.iter().filter(|line| line.starts_with(kind)).count();
        assert_eq!(count("DrainBegan"), 600);
        assert_eq!(count("Status"), 1);
    }
}

#[tokio::test]
async fn restored_backup_starts_new_history_with_suspect_publishers() {
    let [live, copy] = [(); 2].map(|()| tempfile::tempdir().expect("a directory"));
    let store = open(live.path()).expect("opens");
    append(&store, 1, 0).await;
    let (original, backup) = (append(&store, 2, 0).await, store.backup());
    let bytes: Vec<_> = backup.bytes().flat_map(|it| it.expect("encoded")).collect();
    fs::write(copy.path().join(backup.file_name()), bytes).expect("written");

    let restored = open(copy.path()).expect("opens");
    let history = append(&restored, 1, 1).await;
    assert!(history.is_some() && history != original);
    restored.close().await;

    let restored = open(copy.path()).expect("opens again");
    let trust = |number| restored.cursor(&publisher(number)).expect("known").trust;
    assert_eq!([trust(1), trust(2)], [Trust::Exact, Trust::Suspect]);
}
