//! Directories of every format that was ever written can still be read.
//!
//! A format that changes gets a new number and a new directory beside the old
//! one, which stays.

use std::fs;
use std::path::{Path, PathBuf};

use indexer_store::{FORMAT, IndexWriter, StateSettings, read_directory};
use proto_model::Batch;

use crate::disk::support::*;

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

#[tokio::test]
async fn format_4_with_drains_is_read() {
    is_read(4).await;
}

#[tokio::test]
async fn format_5_with_a_revalidation_is_read() {
    is_read(5).await;
}

#[tokio::test]
async fn format_6_with_a_sweep_is_read() {
    is_read(6).await;
}

/// The hash is stored and compared between releases, so the same log must always give the same one.
#[test]
fn journal_fingerprint_matches_golden_file() {
    for format in 3..=FORMAT {
        let expected = fs::read_to_string(golden(format).join("fingerprint.txt")).expect("read");
        assert_eq!(fingerprint(format), expected.trim(), "format {format}");
    }
}

fn fingerprint(format: u32) -> String {
    let read = read_directory(&golden(format), &StateSettings::default()).expect("read");
    let fingerprint = read.expect("a store").position().fingerprint;
    fingerprint.expect("configured").to_string()
}

async fn is_read(format: u32) {
    let directory = tempfile::tempdir().expect("a directory");
    copy(&golden(format), directory.path());
    let expected = fs::read_to_string(golden(format).join("content.txt")).expect("read");
    let store = open(directory.path()).expect("opens");
    // Fields that those versions did not have yet.
    let content = content(&store).await.into_iter();
    let plain = |line: &str| {
        line.replace(", markers: [0, 0, 0, 0]", "")
            .replace(", has_split_groups: false", "")
            .replace(", sweeping: MediumSet(0)", "")
    };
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

/// Both the snapshot and the journal get every kind of command.
#[tokio::test]
#[ignore = "writes testdata; for a format that has not been released"]
async fn write_newest_format() {
    let directory = tempfile::tempdir().expect("a directory");
    let store = open_with(directory.path(), 900).expect("opens");

    for change in [drains(&[], &[1, 2, 3]), drains(&[1], &[])] {
        store.append(&change).await.expect("appended");
    }
    for renewal in [lease(1, 1, Some(2), &[]), lease(2, 1, Some(1), &[])] {
        store.append(&renewal).await.expect("appended");
    }

    let OutageRecoveryBatches {
        gap,
        answers: [first_answer, second_answer],
        turnover,
        ..
    } = OutageRecoveryBatches::default();
    for batch in [gap, first_answer] {
        store.append(&batch).await.expect("appended");
    }

    for sequence in 0..12 {
        let mut batch = batch(sequence as u32 % 2, sequence / 2);
        batch.commands.extend(routes(sequence));
        store.append(&batch).await.expect("appended");
    }
    store.close().await;
    drop(store);

    // The journal gets another limit, and commands after it. Drain 1 has ended, and stays so.
    let store = open_set(directory.path(), |state| state.limits.blocks = 5000);
    let takeover = lease(3, 1, Some(1), &[(2, 1)]);
    for batch in [batch(0, 6), batch(1, 6), drains(&[2], &[1, 4]), takeover] {
        store.append(&batch).await.expect("appended");
    }
    for batch in [second_answer, turnover] {
        store.append(&batch).await.expect("appended");
    }
    let lines = content(&store).await;
    store.close().await;

    let golden = golden(FORMAT);
    if golden.exists() {
        fs::remove_dir_all(&golden).expect("removed");
    }
    copy(directory.path(), &golden);
    fs::remove_file(golden.join("LOCK")).expect("removed");
    fs::write(golden.join("content.txt"), lines.join("\n") + "\n").expect("written");
    fs::write(golden.join("fingerprint.txt"), fingerprint(FORMAT) + "\n").expect("written");
}
