//! Directories of every format that was ever written can still be read.
//!
//! A format that changes gets a new number and a new directory beside the old
//! one, which stays.

use std::fs;
use std::path::{Path, PathBuf};

use indexer_store::{HistorySettings, IndexWriter, read_directory};
use proto_model::Batch;

use crate::support::*;

pub(crate) fn golden(format: u32) -> PathBuf {
    let root = concat!(env!("CARGO_MANIFEST_DIR"), "/../../testdata/store");
    Path::new(root).join(format!("format-{format}"))
}

#[tokio::test]
async fn format_1_is_read() {
    is_read(1).await;
}

#[tokio::test]
async fn format_2_with_routes_is_read() {
    is_read(2).await;
}

#[tokio::test]
async fn format_3_with_a_configuration_is_read() {
    is_read(3).await;
}

/// The hash is stored and compared between releases, so the same log must always give the same one.
#[test]
fn the_journal_of_format_3_gives_the_hash_that_it_gave() {
    let read = read_directory(&golden(3), &HistorySettings::default()).expect("read");
    let fingerprint = read.expect("a store").position().fingerprint;
    let expected = fs::read_to_string(golden(3).join("fingerprint.txt")).expect("read");
    assert_eq!(
        fingerprint.expect("configured").to_string(),
        expected.trim()
    );
}

async fn is_read(format: u32) {
    let directory = tempfile::tempdir().expect("a directory");
    copy(&golden(format), directory.path());
    let expected = fs::read_to_string(golden(format).join("content.txt")).expect("read");
    let store = open(directory.path()).expect("opens");
    // A field that those versions did not have yet.
    let content = content(&store).await.into_iter();
    let plain = |line: &str| line.replace(", markers: [0, 0, 0, 0]", "");
    let content = content.map(|line| plain(&line));
    assert!(content.eq(expected.lines().map(plain)), "format {format}");
    let files = |prefix| all(&golden(format), prefix).len();
    assert_eq!((files("snapshot-"), files("journal-")), (1, 1));
}

/// A file keeps its format: nothing is added to an older one that its readers
/// would not know.
#[tokio::test]
async fn routes_are_not_added_to_a_journal_of_format_1() {
    let directory = tempfile::tempdir().expect("a directory");
    copy(&golden(1), directory.path());
    let old = only(directory.path(), "journal-");
    let before = fs::read(&old).expect("read");
    let store = open(directory.path()).expect("opens");
    let commands = routes(1);
    store.append(&Batch { commands }).await.expect("appended");
    let expected = content(&store).await;
    store.close().await;
    drop(store);
    assert_eq!(fs::read(&old).expect("read"), before);
    assert_eq!(all(directory.path(), "journal-").len(), 2);
    for _ in 0..2 {
        let store = open(directory.path()).expect("opens again");
        assert_eq!(content(&store).await, expected);
        store.close().await;
    }
}

/// Writes the golden directory of the current format; run by hand, once.
#[tokio::test]
#[ignore = "writes testdata; for a new format only"]
async fn write_format_3() {
    let directory = tempfile::tempdir().expect("a directory");
    let store = open_with(directory.path(), 900).expect("opens");
    for sequence in 0..12 {
        let mut batch = batch(sequence as u32 % 2, sequence / 2);
        batch.commands.extend(routes(sequence));
        store.append(&batch).await.expect("appended");
    }
    store.close().await;
    drop(store);
    // The journal gets another limit, and messages after it.
    let store = open_set(directory.path(), |history| history.limits.blocks = 5000);
    for number in 0..2 {
        store.append(&batch(number, 6)).await.expect("appended");
    }
    let lines = content(&store).await;
    store.close().await;
    copy(directory.path(), &golden(3));
    fs::remove_file(golden(3).join("LOCK")).expect("removed");
    fs::write(golden(3).join("content.txt"), lines.join("\n") + "\n").expect("written");
    let read = read_directory(&golden(3), &HistorySettings::default()).expect("read");
    let fingerprint = read.expect("a store").position().fingerprint;
    let text = format!("{}\n", fingerprint.expect("configured"));
    fs::write(golden(3).join("fingerprint.txt"), text).expect("written");
}
