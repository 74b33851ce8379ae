//! What was acknowledged is there again, and the history goes on.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use futures::StreamExt;
use indexer_store::{
    AppendError, IndexWatch, IndexWriter, OpenError, StateSettings, WatchItem, read_directory,
};

use crate::disk::support::*;

#[tokio::test]
async fn reopened_store_keeps_content_and_revision() {
    let directory = tempfile::tempdir().expect("a directory");
    let store = open(directory.path()).expect("opens");
    for sequence in 0..30 {
        store
            .append(&batch(sequence as u32 % 3, sequence / 3))
            .await
            .expect("appended");
    }
    let (before, revision) = (content(&store).await, store.revision());
    store.close().await;
    let error = store.append(&batch(0, 10)).await.expect_err("closed");
    assert!(matches!(error, AppendError::Closed { .. }) && !error.retryable());

    let store = open(directory.path()).expect("opens");
    assert_eq!(store.revision(), revision);
    assert_eq!(content(&store).await, before);
    let next = store.append(&batch(0, 10)).await.expect("appended");
    assert!(next.revision > revision);
    assert_eq!(next.outcomes[0].applied, 1);
}

/// A reader that was up to date needs no snapshot after the restart.
#[tokio::test]
async fn watch_at_latest_revision_resumes_after_restart() {
    let directory = tempfile::tempdir().expect("a directory");
    let store = open(directory.path()).expect("opens");
    let revision = store.append(&batch(0, 0)).await.expect("appended").revision;
    store.close().await;
    let store = open(directory.path()).expect("opens");
    let mut watch = store.watch(Some(revision));
    let first = watch.next().await.expect("an item").expect("no error");
    assert!(matches!(first, WatchItem::Heartbeat { revision: at, .. } if at == revision));
}

#[tokio::test]
async fn long_journals_become_snapshots() {
    let directory = tempfile::tempdir().expect("a directory");
    let store = open_with(directory.path(), 2_000).expect("opens");

    for sequence in 0..300 {
        store.append(&batch(0, sequence)).await.expect("appended");
    }
    let (before, revision) = (content(&store).await, store.revision());
    store.close().await;

    assert!(store.stats().compactions > 2);
    assert_eq!(
        all(directory.path(), "snapshot-").len(),
        1,
        "older ones are removed"
    );

    let store = open_with(directory.path(), 2_000).expect("opens");
    assert_eq!(
        (store.revision(), content(&store).await),
        (revision, before)
    );
}

#[tokio::test]
async fn a_journal_may_grow_to_the_size_of_its_snapshot() {
    let directory = tempfile::tempdir().expect("a directory");
    let size_of = |prefix| {
        let path = only(directory.path(), prefix);
        fs::metadata(path).expect("a file").len()
    };

    // Each snapshot makes the next journal longer, although the setting allows only one byte.
    let store = open_with(directory.path(), 1).expect("opens");
    let mut sequence = 0;
    while sequence < 200 || store.stats().compactions == 0 {
        store.append(&batch(0, sequence)).await.expect("appended");
        sequence += 1;
    }
    store.close().await;
    assert!(store.stats().compactions < 20, "{:?}", store.stats());

    // A reopened store finds the size in its directory.
    let mut compactions = 0;
    while compactions == 0 {
        let snapshot_bytes = size_of("snapshot-");
        let journal_bytes = size_of("journal-");
        let store = open_with(directory.path(), 1).expect("opens");
        for _ in 0..5 {
            store.append(&batch(0, sequence)).await.expect("appended");
            sequence += 1;
        }
        store.close().await;

        compactions = store.stats().compactions;
        if compactions == 0 {
            assert!(size_of("journal-") < snapshot_bytes);
        } else {
            assert!(journal_bytes + 1_000 > snapshot_bytes);
        }
    }
}

/// A crash may come after a snapshot is durable and before what it replaces is
/// removed.
#[tokio::test]
async fn leftover_compacted_journal_is_not_replayed() {
    let directory = tempfile::tempdir().expect("a directory");
    let store = open(directory.path()).expect("opens");
    for sequence in 0..5 {
        store.append(&batch(0, sequence)).await.expect("appended");
    }
    store.close().await;
    let older = tempfile::tempdir().expect("a directory");
    copy(directory.path(), older.path());

    let store = open_with(directory.path(), 1).expect("opens");
    store.append(&batch(0, 5)).await.expect("appended");
    let (before, revision) = (content(&store).await, store.revision());
    store.close().await;
    assert_eq!(store.stats().compactions, 1);

    copy(older.path(), directory.path());
    assert_eq!(all(directory.path(), "journal-").len(), 2);

    let store = open(directory.path()).expect("opens");
    assert_eq!(
        (store.revision(), content(&store).await),
        (revision, before)
    );
}

/// A snapshot that was not finished counts for nothing.
#[tokio::test]
async fn an_unfinished_snapshot_is_thrown_away() {
    let directory = tempfile::tempdir().expect("a directory");
    let store = open(directory.path()).expect("opens");
    store.append(&batch(0, 0)).await.expect("appended");
    let before = content(&store).await;
    store.close().await;

    let unfinished = directory.path().join("snapshot-99999999999999999999.tmp");
    fs::write(&unfinished, b"half").expect("written");

    let store = open(directory.path()).expect("opens");
    assert_eq!(content(&store).await, before);
    assert!(!unfinished.exists());
}

#[tokio::test]
async fn two_stores_never_share_a_directory() {
    let directory = tempfile::tempdir().expect("a directory");
    let store = open(directory.path()).expect("opens");
    let error = open(directory.path()).expect_err("it is in use");
    assert!(matches!(error, OpenError::Locked { .. }), "{error}");
    store.close().await;
    assert!(open(directory.path()).is_ok());
}

#[tokio::test]
async fn a_backup_of_any_name_is_read_and_restored() {
    let source = tempfile::tempdir().expect("a directory");
    let store = open(source.path()).expect("opens");
    store.append(&batch(0, 0)).await.expect("appended");
    let pieces: Result<Vec<Vec<u8>>, _> = store.backup().bytes().collect();
    let directory = tempfile::tempdir().expect("a directory");
    let file = directory.path().join("backup");
    fs::write(&file, pieces.expect("encoded").concat()).expect("written");
    assert!(matches!(open(&file), Err(OpenError::NotADirectory { .. })));
    for backup in [file.as_path(), directory.path()] {
        let read = read_directory(backup, &StateSettings::default()).expect("read");
        assert_eq!(read.expect("a backup").revision(), store.revision());
    }

    let node = tempfile::tempdir().expect("a directory");
    for folder in ["sled", "snapshots"] {
        fs::create_dir(node.path().join(folder)).expect("created");
    }
    fs::write(node.path().join("marker"), "").expect("written");
    let of_node = node.path().join("snapshots/1.kva");
    fs::copy(&file, &of_node).expect("copied");
    let of_store = source.path().join("snapshot-1.kva");
    fs::copy(&file, &of_store).expect("copied");
    for snapshot in [of_node, of_store] {
        let read = read_directory(&snapshot, &StateSettings::default());
        assert!(matches!(read, Err(OpenError::OwnSnapshot { .. })));
    }

    let archive = tempfile::tempdir().expect("a directory");
    fs::write(archive.path().join("snapshot-0.kva"), "older").expect("written");
    fs::copy(&file, archive.path().join("today.kva")).expect("copied");
    let newest = read_directory(archive.path(), &StateSettings::default()).expect("read");
    assert_eq!(newest.expect("a backup").revision(), store.revision());

    let from_archive = open(archive.path()).expect("the newest backup opens");
    from_archive.append(&batch(0, 0)).await.expect("appended");
    assert_eq!(content(&from_archive).await, content(&store).await);

    let restored = open(directory.path()).expect("opens");
    assert!(file.exists(), "the backup stays");
    // The newest message, as a replay brings it, confirms the publisher.
    restored.append(&batch(0, 0)).await.expect("appended");
    assert_eq!(content(&restored).await, content(&store).await);
}

#[tokio::test]
async fn the_directory_of_a_raft_node_is_refused() {
    let directory = tempfile::tempdir().expect("a directory");
    fs::write(directory.path().join("marker"), "KVARAFT\n").expect("written");
    fs::create_dir(directory.path().join("sled")).expect("made");
    let opened = open(directory.path());
    assert!(matches!(opened, Err(OpenError::RaftNode { .. })));
}

#[tokio::test]
async fn store_data_is_private_and_a_directory_with_other_files_stays_as_it_is() {
    let parent = tempfile::tempdir().expect("a directory");
    let directory = parent.path().join("data");
    let mode = |path: &Path| fs::metadata(path).expect("there").permissions().mode() & 0o777;
    let files = || {
        let entries = fs::read_dir(&directory).expect("listed");
        entries.map(|entry| entry.expect("listed").path())
    };
    let open_to_all_and_restart = async || {
        for path in files().chain([directory.clone()]) {
            fs::set_permissions(path, Permissions::from_mode(0o755)).expect("changed");
        }
        open(&directory).expect("opens").close().await;
    };

    let store = open(&directory).expect("opens");
    store.append(&batch(0, 0)).await.expect("appended");
    store.close().await;
    assert_eq!(mode(&directory), 0o700);
    assert!(files().all(|file| mode(&file) == 0o600));

    open_to_all_and_restart().await;
    assert_eq!(mode(&directory), 0o700);
    assert!(files().all(|file| matches!(mode(&file), 0o600 | 0o700)));

    let foreign = directory.join("notes.txt");
    fs::write(&foreign, "").expect("written");
    open_to_all_and_restart().await;
    assert_eq!((mode(&directory), mode(&foreign)), (0o755, 0o755));
}
