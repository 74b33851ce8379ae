//! A full disk: nothing is acknowledged, and the node learns of the failure.

use std::io::Write;
use std::path::Path;

use crate::disk::child::Process;
use crate::disk::make::{append, entry, id, length, open};
use crate::disk::snapshot::{loaded, meta, save, snapshot_files, state};
use openraft::RaftLogReader;

/// Ignores the signal, so that writing beyond the limit is an error like that of a
/// full disk.
const LIMITED: [&str; 4] = [
    "sh",
    "-c",
    "trap '' XFSZ; ulimit -f 30000; exec \"$@\"",
    "sh",
];

/// Not a test of its own: appends until the disk fails.
#[tokio::test]
#[ignore = "started by a_full_disk_stops_the_store_and_loses_nothing"]
async fn filling_process() {
    let disk = open(Path::new("store"));
    let mut next = 0;

    while append(&disk, 1, next..next + 5).await.is_ok() {
        next += 5;
        writeln!(std::io::stdout(), "acknowledged {next}").expect("written");
    }

    let again = append(&disk, 1, next + 5..next + 6).await;
    assert!(again.is_err(), "nothing is taken any more");
    let reason = disk.failed().await;
    writeln!(std::io::stdout(), "failed {reason}").expect("written");
}

/// A limit of at most 4 MB on each file, whichever unit the shell counts in.
const TIGHT: [&str; 4] = [
    "sh",
    "-c",
    "trap '' XFSZ; ulimit -f 4000; exec \"$@\"",
    "sh",
];

/// Not a test of its own: saves a small snapshot, and then one that does not fit.
#[tokio::test]
#[ignore = "started by a_snapshot_that_does_not_fit_leaves_the_old_one"]
async fn outgrowing_process() {
    let disk = open(Path::new("store"));
    save(&disk, id(1, 1), state(10)).await.expect("saved");

    let saved = save(&disk, id(1, 2), state(300_000)).await;
    let error = saved.expect_err("it does not fit");
    writeln!(std::io::stdout(), "refused: {error}").expect("written");
}

#[tokio::test]
async fn a_snapshot_that_does_not_fit_leaves_the_old_one() {
    let directory = tempfile::tempdir().expect("a directory");
    let path = directory.path().join("store");

    let mut process = Process::start("disk::full::outgrowing_process", directory.path(), &TIGHT);
    assert!(process.lines().any(|line| line.contains("refused: ")));
    drop(process);

    assert_eq!(snapshot_files(&path), ["0.kva"]);
    assert_eq!(loaded(&open(&path)), Some((10, meta(id(1, 1)))));
}

#[tokio::test]
async fn a_full_disk_stops_the_store_and_loses_nothing() {
    let directory = tempfile::tempdir().expect("a directory");
    let mut process = Process::start("disk::full::filling_process", directory.path(), &LIMITED);

    let (mut acknowledged, mut failed) = (0, None);
    for line in process.lines() {
        if let Some((_, number)) = line.rsplit_once("acknowledged ") {
            acknowledged = number.parse().expect("a number");
        }
        if let Some((_, reason)) = line.split_once("failed ") {
            failed.get_or_insert_with(|| reason.to_owned());
        }
    }
    drop(process);

    assert!(acknowledged > 50, "{acknowledged} before it was full");
    let reason = failed.expect("it heard of the failure");
    assert!(!reason.is_empty());

    let disk = open(&directory.path().join("store"));
    let found = disk.clone().try_get_log_entries(..).await.expect("read");
    assert!(found.len() as u64 >= acknowledged, "{}", found.len());
    for (index, found) in (0..).zip(found) {
        assert!(found == entry(1, index, length(index)), "entry {index}");
    }
}
