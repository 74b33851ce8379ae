//! A start may be interrupted anywhere, and an error of the system is not damage.

use std::fs;
use std::os::unix::fs::{FileExt, symlink};
use std::path::Path;

use indexer_store_raft::disk::{DiskSettings, NodeDisk, OpenError};

use crate::disk::make::{NODE, append, open};

const ENTRIES: u64 = 10;

/// The offsets of the marker's two write numbers.
const SLOTS: [u64; 2] = [4096, 8192];

async fn written() -> tempfile::TempDir {
    let directory = tempfile::tempdir().expect("a directory");
    for half in [0..ENTRIES / 2, ENTRIES / 2..ENTRIES] {
        let disk = open(directory.path());
        append(&disk, 1, half).await.expect("appended");
    }
    directory
}

fn refusal(directory: &Path) -> OpenError {
    NodeDisk::open(directory, DiskSettings::default(), NODE).expect_err("refused")
}

fn blank_slot(directory: &Path, offset: u64) {
    let marker = fs::OpenOptions::new()
        .write(true)
        .open(directory.join("marker"));
    let written = marker.and_then(|marker| marker.write_all_at(&[0; 16], offset));
    written.expect("written");
}

#[tokio::test]
async fn unfinished_snapshot_of_sled_is_removed() {
    for content in ["", "the first bytes of a snapshot"] {
        let directory = written().await;
        let unfinished = directory
            .path()
            .join("sled/snap.00000000FFFFFFFF.generating");
        fs::write(&unfinished, content).expect("written");

        assert_eq!(open(directory.path()).stats().log_entries, ENTRIES);
        assert!(!unfinished.exists());
    }
}

#[tokio::test]
async fn error_of_the_system_is_not_called_damage() {
    for name in ["sled/conf", "sled/db", "sled/snap.00000000FFFFFFFF"] {
        let directory = written().await;
        let path = directory.path().join(name);
        let aside = directory.path().join("aside");
        let existed = fs::rename(&path, &aside).is_ok();
        // Not even root can follow a link to itself.
        symlink(&path, &path).expect("linked");

        let error = refusal(directory.path());
        assert!(matches!(error, OpenError::Io { .. }), "{name}: {error}");

        fs::remove_file(&path).expect("removed");
        if existed {
            fs::rename(&aside, &path).expect("put back");
        }
        assert_eq!(open(directory.path()).stats().log_entries, ENTRIES);
    }
}

#[tokio::test]
async fn marker_of_a_first_start_with_one_write_number_is_completed() {
    for offset in SLOTS {
        let directory = tempfile::tempdir().expect("a directory");
        drop(open(directory.path()));
        let marker = directory.path().join("marker");
        let complete = fs::read(&marker).expect("read");
        blank_slot(directory.path(), offset);

        drop(open(directory.path()));

        assert!(
            fs::read(&marker).expect("read") == complete,
            "slot {offset}"
        );
    }
}

#[tokio::test]
async fn marker_of_a_used_directory_with_one_write_number_is_refused() {
    for offset in SLOTS {
        let directory = written().await;
        blank_slot(directory.path(), offset);

        let error = refusal(directory.path());
        assert!(matches!(error, OpenError::Damaged { .. }), "{error}");
    }
}
