//! A start may be interrupted anywhere, and what cannot be read is not absent.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;

use indexer_store::{EmbeddedSettings, EmbeddedStore, IndexWriter, OpenError, read_directory};

use crate::disk::support::*;

const COPY: &str = "snapshot-copy.tmp";

/// The backup of a store with one publisher.
async fn backup() -> Vec<u8> {
    let store = EmbeddedStore::in_memory(EmbeddedSettings::default());
    store.append(&batch(1, 0)).await.expect("appended");

    let parts: Result<Vec<_>, _> = store.backup().bytes().collect();
    parts.expect("encoded").concat()
}

fn directory_with(name: &str, content: &[u8]) -> tempfile::TempDir {
    let directory = tempfile::tempdir().expect("a directory");
    fs::write(directory.path().join(name), content).expect("written");
    directory
}

async fn publishers(directory: &Path) -> usize {
    let store = open(directory).expect("opens");
    let publishers = store.publishers().len();
    store.close().await;
    publishers
}

#[tokio::test]
async fn complete_copy_becomes_the_first_snapshot() {
    let directory = directory_with(COPY, &backup().await);

    assert_eq!(publishers(directory.path()).await, 1);
    assert_eq!(publishers(directory.path()).await, 1, "after a restart");
}

#[tokio::test]
async fn unfinished_download_is_no_backup_and_is_removed_only_under_our_own_name() {
    let backup = backup().await;
    for name in [COPY, ".tmpAb3xY9"] {
        for length in [0, 28, backup.len() - 1] {
            let directory = directory_with(name, &backup[..length]);

            let read = read_directory(directory.path(), &EmbeddedSettings::default().state);
            assert!(matches!(read, Ok(None)), "{length} bytes of {name}");
            assert_eq!(publishers(directory.path()).await, 0);
            assert_eq!(directory.path().join(name).exists(), name != COPY, "{name}");
        }
    }
}

#[tokio::test]
async fn copy_of_a_newer_format_is_removed() {
    let mut backup = backup().await;
    backup[8] = 200;
    let directory = directory_with(COPY, &backup);

    assert_eq!(publishers(directory.path()).await, 0);
    assert!(!directory.path().join(COPY).exists());
}

#[tokio::test]
async fn unfinished_first_journal_without_a_snapshot_is_removed() {
    let directory = directory_with("journal-00000000000000000007.kva", b"");

    assert_eq!(publishers(directory.path()).await, 0);
}

#[tokio::test]
async fn unreadable_backup_fails_the_start_and_is_restored_by_the_next() {
    let directory = tempfile::tempdir().expect("a directory");
    let path = directory.path().join("backup.kva");
    // Not even root can follow a link to itself.
    symlink(&path, &path).expect("linked");

    let error = open(directory.path()).expect_err("unreadable");
    assert!(
        matches!(&error, OpenError::Io { path: named, .. } if *named == path),
        "{error}"
    );

    fs::remove_file(&path).expect("removed");
    fs::write(&path, backup().await).expect("written");
    assert_eq!(publishers(directory.path()).await, 1);
}

#[tokio::test]
async fn restore_that_ended_before_its_journal_is_completed() {
    let directory = directory_with("backup.kva", &backup().await);
    assert_eq!(publishers(directory.path()).await, 1);
    fs::remove_file(only(directory.path(), "journal-")).expect("removed");
    fs::write(directory.path().join("LOCK"), "").expect("written");

    assert_eq!(publishers(directory.path()).await, 1);
}
