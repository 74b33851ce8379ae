//! What the log costs in writes and in space. Both depend on how sled pages and cleans its data, so
//! these tests notice when another version of sled needs other slots.

use std::io::Write;
use std::path::Path;

use indexer_store_raft::disk::NodeDisk;
use openraft::RaftLogReader;
use openraft::storage::{RaftLogStorage, RaftLogStorageExt};

use crate::disk::child::Process;
use crate::disk::make::{entry, id, open};
use crate::disk::snapshot::{save, state};

const MIB: u64 = 1 << 20;

/// Entries are appended 16 at a time, which makes a MiB.
const ENTRY_BYTES: u64 = MIB / 16;

/// Appends a log of this size, takes a snapshot, and purges all but the last entry.
async fn grow_and_purge(disk: &NodeDisk, mebibytes: u64) {
    let mut log = disk.clone();
    let last = log.get_log_state().await.expect("read").last_log_id;
    let mut next = last.map_or(0, |id| id.index + 1);

    for _ in 0..mebibytes {
        let entries = (next..next + 16).map(|index| entry(1, index, ENTRY_BYTES as usize));
        log.blocking_append(entries).await.expect("appended");
        next += 16;
    }

    let upto = id(1, next - 2);
    save(disk, upto, state(20)).await.expect("saved");
    log.purge(upto).await.expect("purged");
}

/// Not a test of its own: prints the bytes that it has passed to the kernel for 128 MiB of log.
#[tokio::test]
#[ignore = "started by log_write_amplification_is_near_one"]
async fn logging_process() {
    let disk = open(Path::new("store"));
    for _ in 0..4 {
        grow_and_purge(&disk, 32).await;
    }

    let counters = std::fs::read_to_string("/proc/self/io").expect("read");
    writeln!(std::io::stdout(), "{counters}").expect("written");
}

#[test]
#[cfg(target_os = "linux")]
fn log_write_amplification_is_near_one() {
    let directory = tempfile::tempdir().expect("a directory");
    let mut process = Process::start("disk::space::logging_process", directory.path(), &[]);

    let mut lines = process.lines();
    let written = lines.find_map(|line| line.strip_prefix("wchar: ")?.parse::<u64>().ok());
    let written = written.expect("it has finished");
    assert!((128..160).contains(&(written / MIB)), "{written} bytes");
}

#[tokio::test]
async fn the_directory_shrinks_when_the_log_has_become_shorter() {
    let directory = tempfile::tempdir().expect("a directory");
    let disk = open(directory.path());

    grow_and_purge(&disk, 96).await;
    let largest = disk.bytes_on_disk().expect("listed");

    let mut rounds = 0;
    while disk.bytes_on_disk().expect("listed") >= largest / 2 {
        assert!(rounds < 40, "it has stayed above half of {largest} bytes");
        grow_and_purge(&disk, 4).await;
        rounds += 1;
    }

    drop(disk);
    let found = open(directory.path()).try_get_log_entries(..).await;
    let last = entry(1, (96 + 4 * rounds) * 16 - 1, ENTRY_BYTES as usize);
    assert_eq!(found.expect("read"), [last]);
}
