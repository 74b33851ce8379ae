//! Snapshots are complete, replace each other, and belong to one cluster.

use std::fs;
use std::path::Path;

use indexer_state::{State, StateLimits};
use indexer_store_raft::disk::{DiskError, NodeDisk, OpenError};
use indexer_store_raft::types::{
    ClusterId, LogId, Snapshot, SnapshotImage, SnapshotMeta, StoredMembership,
};
use openraft::storage::RaftLogStorage;
use proto_model::*;

use crate::disk::make::{append, id, open};

/// Rules whose snapshots are encoded differently.
pub(crate) const SNAPSHOT_RULES: [Rules; 2] = [Rules::SECOND, Rules::THIRD];

pub(crate) const CLUSTER: ClusterId = ClusterId(7);

pub(crate) fn meta(upto: LogId) -> SnapshotMeta {
    SnapshotMeta {
        last_log_id: Some(upto),
        last_membership: StoredMembership::default(),
        snapshot_id: upto.to_string(),
    }
}

/// A state with that many blocks of one publisher.
pub(crate) fn state(blocks: u64) -> State {
    state_under(Rules::NEWEST, blocks)
}

pub(crate) fn state_under(rules: Rules, blocks: u64) -> State {
    let space = KeySpace {
        profile: Profile::Content,
        model: "model".to_owned(),
        lora: None,
        block_size: 16,
        extras: Extras::Published,
    };
    let stored = Change::Stored {
        space: 0,
        medium: Medium::Gpu,
        group: 0,
        parent: None,
        blocks: (1..=blocks)
            .map(|hash| StoredBlock {
                hash: EngineHash(hash << 32),
                local: LocalHash(hash * 17),
            })
            .collect(),
    };
    let events = EventsCommand {
        publisher: Publisher {
            endpoint: Endpoint::new("disk", "10.0.0.1:8000").expect("valid"),
            rank: Rank(0),
        },
        model: "model".to_owned(),
        spaces: vec![space],
        messages: vec![Message {
            sequence: 0,
            timestamp: Timestamp(1_000),
            stream: None,
            changes: vec![stored],
        }],
    };
    let configure = Command::Configure {
        configuration: Configuration {
            history: HistoryId(CLUSTER.0),
            rules,
            blocks: 1 << 24,
        },
        is_restored: false,
    };

    let mut state = State::new(StateLimits::default());
    state.apply(&configure, &mut Vec::new());
    let outcome = state.apply(&Command::Events(events), &mut Vec::new());
    assert_eq!(outcome.applied, 1);
    state
}

pub(crate) async fn save(disk: &NodeDisk, upto: LogId, state: State) -> Result<(), DiskError> {
    let snapshot = Box::new(SnapshotImage {
        cluster: Some(CLUSTER),
        revision: Revision(upto.index),
        state,
    });
    let meta = meta(upto);
    disk.save_snapshot(Snapshot { meta, snapshot }).await
}

/// The blocks in the snapshot, and where it stands.
pub(crate) fn loaded(disk: &NodeDisk) -> Option<(u64, SnapshotMeta)> {
    let loaded = disk.load_snapshot().expect("it is whole");
    loaded.map(|loaded| {
        let (meta, image) = (loaded.meta, loaded.snapshot);
        assert_eq!(image.cluster, Some(CLUSTER));
        assert_eq!(Some(image.revision.0), meta.last_log_id.map(|id| id.index));
        (image.state.stats().memberships, meta)
    })
}

/// The names in the folder of snapshot files.
pub(crate) fn snapshot_files(directory: &Path) -> Vec<String> {
    let entries = fs::read_dir(directory.join("snapshots"))
        .into_iter()
        .flatten();
    let names = entries.map(|entry| entry.expect("an entry").file_name());
    let mut names: Vec<String> = names.map(|name| name.display().to_string()).collect();
    names.sort();
    names
}

#[tokio::test]
async fn snapshots_of_varying_size_round_trip() {
    for rules in SNAPSHOT_RULES {
        save_and_load_in_turn(rules).await;
    }
}

async fn save_and_load_in_turn(rules: Rules) {
    let directory = tempfile::tempdir().expect("a directory");
    let mut disk = open(directory.path());
    append(&disk, 1, 0..100).await.expect("appended");
    assert_eq!(loaded(&disk), None);
    let sizes = [10, 30_000, 5, 60_000, 1_000, 0];
    for (number, blocks) in (1..).zip(sizes) {
        let original = state_under(rules, blocks);
        save(&disk, id(1, number), original.clone())
            .await
            .expect("saved");
        assert_eq!(loaded(&disk), Some((blocks, meta(id(1, number)))));
        drop(disk);
        disk = open(directory.path());
        let found = disk.load_snapshot().expect("whole").expect("there");
        assert_eq!(found.meta, meta(id(1, number)));
        let image = found.snapshot;
        assert!(image.state.image().eq(original.image()), "{blocks} blocks");
    }
}

#[tokio::test]
async fn snapshots_are_files_under_all_rules_and_only_the_latest_is_kept() {
    let directory = tempfile::tempdir().expect("a directory");
    let disk = open(directory.path());

    let steps: [(Rules, &[&str]); 4] = [
        (Rules::FIRST, &["0.kva"]),
        (Rules::SECOND, &["1.kva"]),
        (Rules::THIRD, &["2.kva"]),
        (Rules::THIRD, &["3.kva"]),
    ];
    for (number, (rules, files)) in (1..).zip(steps) {
        let saved = save(&disk, id(1, number), state_under(rules, number)).await;
        saved.expect("saved");

        assert_eq!(snapshot_files(directory.path()), files);
        assert_eq!(loaded(&disk), Some((number, meta(id(1, number)))));
    }
}

/// A crash leaves an unfinished file, a finished one that the head never named, or the old one.
#[tokio::test]
async fn a_start_removes_the_files_that_a_crash_has_left() {
    let directory = tempfile::tempdir().expect("a directory");
    let disk = open(directory.path());
    for number in 1..=2 {
        save(&disk, id(1, number), state(5)).await.expect("saved");
    }
    drop(disk);

    let folder = directory.path().join("snapshots");
    for name in ["0.kva", "2.kva", "2.tmp", "notes.txt"] {
        fs::write(folder.join(name), "left over").expect("written");
    }

    assert_eq!(loaded(&open(directory.path())), Some((5, meta(id(1, 2)))));
    assert_eq!(snapshot_files(directory.path()), ["1.kva", "notes.txt"]);
}

#[tokio::test]
async fn an_older_file_under_the_name_of_the_newest_is_refused() {
    let directory = tempfile::tempdir().expect("a directory");
    let folder = directory.path().join("snapshots");
    let disk = open(directory.path());

    save(&disk, id(1, 1), state(5)).await.expect("saved");
    let older = fs::read(folder.join("0.kva")).expect("read");
    save(&disk, id(1, 2), state(6)).await.expect("saved");
    fs::write(folder.join("1.kva"), older).expect("written");

    let error = disk.load_snapshot().expect_err("another revision");
    assert!(matches!(error, OpenError::Damaged { .. }), "{error}");
    assert!(error.to_string().contains("1.kva"), "{error}");
}

#[tokio::test]
async fn older_snapshot_does_not_replace_newer() {
    let directory = tempfile::tempdir().expect("a directory");
    let disk = open(directory.path());
    append(&disk, 1, 0..10).await.expect("appended");
    save(&disk, id(1, 8), state(8)).await.expect("saved");
    save(&disk, id(1, 5), state(5)).await.expect("not needed");
    drop(disk);
    let disk = open(directory.path());
    assert_eq!(loaded(&disk), Some((8, meta(id(1, 8)))));
}

#[tokio::test]
async fn snapshot_of_another_cluster_is_refused() {
    let directory = tempfile::tempdir().expect("a directory");
    let disk = open(directory.path());
    disk.set_cluster(ClusterId(8)).expect("it is the first");
    let refused = save(&disk, id(1, 5), state(5)).await;
    assert!(
        matches!(refused, Err(DiskError::Cluster { .. })),
        "{refused:?}"
    );
    assert_eq!(disk.snapshot(), None);
}

/// Appends are acknowledged while a snapshot is being written.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn appends_continue_while_snapshot_is_saved() {
    let directory = tempfile::tempdir().expect("a directory");
    let options = indexer_store_raft::disk::DiskSettings {
        snapshot_bytes_per_second: 1 << 20,
        ..Default::default()
    };
    let disk = NodeDisk::open(directory.path(), options, crate::disk::make::NODE).expect("opens");
    append(&disk, 1, 0..10).await.expect("appended");

    let saving = tokio::spawn({
        let disk = disk.clone();
        async move { save(&disk, id(1, 5), state(60_000)).await }
    });
    let mut next = 10;
    while !saving.is_finished() {
        append(&disk, 1, next..next + 1).await.expect("appended");
        next += 1;
    }
    saving.await.expect("no panic").expect("saved");

    assert!(next > 20, "only {next} entries during a second");
    assert_eq!(loaded(&disk).map(|(blocks, _)| blocks), Some(60_000));
}

#[tokio::test]
async fn a_purge_waits_for_the_snapshot_that_covers_it() {
    let directory = tempfile::tempdir().expect("a directory");
    let disk = open(directory.path());
    append(&disk, 1, 0..10).await.expect("appended");

    let mut log = disk.clone();
    let mut purge = Box::pin(log.purge(id(2, 50)));
    for upto in [id(1, 5), id(2, 50)] {
        let early = tokio::time::timeout(std::time::Duration::from_millis(200), &mut purge).await;
        assert!(early.is_err(), "purged before the snapshot at {upto}");
        save(&disk, upto, state(20)).await.expect("saved");
    }

    purge.await.expect("purged");
    let state = disk.clone().get_log_state().await.expect("read");
    assert_eq!(state.last_purged_log_id, Some(id(2, 50)));
}
