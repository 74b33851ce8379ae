//! A process that is killed while it writes has kept what it acknowledged.

use std::io::Write;
use std::path::Path;

use indexer_store_raft::disk::NodeDisk;
use indexer_store_raft::types::Vote;
use openraft::RaftLogReader;
use openraft::storage::RaftLogStorage;
use proto_model::Rules;

use crate::disk::child::Process;
use crate::disk::make::{append, entry, id, length, open};
use crate::disk::snapshot::{save, snapshot_files, state_under};

/// Runs of the process.
const LIVES: usize = 24;

/// The entry from which on snapshots are files.
const UPGRADE_INDEX: u64 = 250;

/// Where the log and the vote stand.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct LogStatus {
    last: u64,
    term: u64,
    purged: u64,
}

/// Not a test of its own: the process that gets killed. It prints what it is about to remove, and
/// what is acknowledged.
#[tokio::test]
#[ignore = "started by killed_processes_keep_what_they_acknowledged"]
async fn killed_process() {
    let disk = open(Path::new("store"));
    let mut log_status = log_status(&disk).await;

    for step in 0..u64::MAX {
        match step % 10 {
            3 => {
                log_status.term += 1;
                let vote = Vote::new(log_status.term, 1);
                disk.clone().save_vote(&vote).await.expect("saved");
            }
            5 if log_status.last > log_status.purged + 4 => {
                log_status.last -= 3;
                say("lowering", log_status);
                let last = id(log_status.term, log_status.last);
                disk.clone()
                    .truncate_after(Some(last))
                    .await
                    .expect("truncated");
            }
            7 if log_status.last > log_status.purged + 60 => {
                let upto = log_status.last - 20;
                let entries = disk.clone().try_get_log_entries(upto..=upto).await;
                let upto = entries.expect("read")[0].log_id;
                let is_upgraded = upto.index >= UPGRADE_INDEX;
                let rules = if is_upgraded {
                    Rules::THIRD
                } else {
                    Rules::SECOND
                };
                let state = state_under(rules, 300 + step);
                save(&disk, upto, state).await.expect("saved");
                disk.clone().purge(upto).await.expect("purged");
                log_status.purged = upto.index;
            }
            _ => {
                let next = log_status.last + 1;
                let count = 1 + step % 8;
                append(&disk, log_status.term, next..next + count)
                    .await
                    .expect("appended");
                log_status.last += count;
            }
        }

        say("acknowledged", log_status);
    }
}

fn say(what: &str, log_status: LogStatus) {
    let LogStatus { last, term, purged } = log_status;
    writeln!(std::io::stdout(), "{what} {last} {term} {purged}").expect("written");
}

fn heard(line: &str) -> Option<LogStatus> {
    let words: Vec<&str> = line.split(' ').collect();
    let [.., what, last, term, purged] = words[..] else {
        return None;
    };
    if !what.ends_with("acknowledged") && !what.ends_with("lowering") {
        return None;
    }
    Some(LogStatus {
        last: last.parse().ok()?,
        term: term.parse().ok()?,
        purged: purged.parse().ok()?,
    })
}

/// Where the disk stands; everything in its log must be as it was written.
async fn log_status(disk: &NodeDisk) -> LogStatus {
    let mut log = disk.clone();
    let state = log.get_log_state().await.expect("read");
    let purged = state.last_purged_log_id.map_or(0, |id| id.index);
    let last = state.last_log_id.map_or(0, |id| id.index);
    let entries = log.try_get_log_entries(..).await.expect("read");
    let mut expected = purged + 1;
    let mut term = 0;
    for found in &entries {
        let index = found.log_id.index;
        assert_eq!(index, expected, "no hole");
        expected += 1;
        assert!(found.log_id.leader_id.term >= term, "terms grow");
        term = found.log_id.leader_id.term;
        assert!(
            *found == entry(term, index, length(index)),
            "entry {index} is as it was written"
        );
    }
    assert_eq!(last + 1, expected, "the log's end is its last entry");
    let loaded = disk.load_snapshot().expect("the snapshot is whole");
    if let Some(loaded) = &loaded {
        let upto = loaded.meta.last_log_id.expect("it has one").index;
        assert!(upto >= purged, "what was purged is in the snapshot");
        assert_eq!(loaded.snapshot.revision.0, upto);
    }
    assert_eq!(
        loaded.is_some(),
        purged > 0,
        "it is there when it is needed"
    );
    let vote = log.read_vote().await.expect("read");
    LogStatus {
        last,
        term: vote.map_or(0, |vote| vote.leader_id().term),
        purged,
    }
}

#[tokio::test]
async fn killed_processes_keep_what_they_acknowledged() {
    let directory = tempfile::tempdir().expect("a directory");
    let path = directory.path().join("store");
    let disk = open(&path);
    append(&disk, 0, 1..2).await.expect("appended");
    drop(disk);

    let mut before = LogStatus::default();
    for life in 0..LIVES {
        let mut process = Process::start("disk::kill::killed_process", directory.path(), &[]);
        let more = 3 + (life * 37) % 101;
        let lines = process.lines();
        let said: Vec<LogStatus> = lines.filter_map(|line| heard(&line)).take(more).collect();
        process.kill();
        let acknowledged = *said.last().expect("it said something");

        let found = log_status(&open(&path)).await;
        // The child may have removed three entries after its last output.
        let gone_on = found.term > acknowledged.term || found.last + 3 >= acknowledged.last;
        assert!(
            gone_on,
            "{acknowledged:?} was acknowledged, {found:?} is there"
        );
        assert!(
            found.term >= acknowledged.term,
            "{acknowledged:?} {found:?}"
        );
        assert!(
            found.purged >= acknowledged.purged,
            "{acknowledged:?} {found:?}"
        );
        before = found;
    }

    assert!(
        before.last > 500 && before.purged > UPGRADE_INDEX,
        "{before:?}"
    );
    assert_eq!(snapshot_files(&path).len(), 1);
}
