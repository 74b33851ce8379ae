//! A full disk: the store refuses batches, loses nothing, and goes on once there is room.

use std::path::Path;
use std::process::Command;

use indexer_store::{AppendError, IndexWriter};

use crate::disk::support::*;

/// Files can be 200 blocks long. Without the signal, writing beyond that is an error like that of
/// a full disk.
const LIMITED: &str = "trap '' XFSZ; ulimit -S -f 200; exec \"$@\"";

/// Not a test of its own: meets the limit, and lifts it.
#[tokio::test]
#[ignore = "started by appends_resume_when_a_full_disk_has_space_again"]
async fn filling_process() {
    let store = open(Path::new("store")).expect("opens");
    let mut sequence = 0;
    let refused = loop {
        match store.append(&batch(0, sequence)).await {
            Ok(_) => sequence += 1,
            Err(error) => break error,
        }
    };

    assert!(
        matches!(refused, AppendError::Unavailable { .. }),
        "{refused}"
    );
    assert_eq!(store.closed(), None);

    let process = std::process::id().to_string();
    let lifted = Command::new("prlimit")
        .args(["--pid", &process, "--fsize=unlimited"])
        .status();
    assert!(lifted.expect("prlimit is installed").success());
    let appended = store.append(&batch(0, sequence)).await;
    appended.expect("there is room again");

    store.close().await;
    let store = open(Path::new("store")).expect("opens again");
    let next = store.cursor(&publisher(0)).expect("known").next;
    assert_eq!(next, sequence + 1);
}

#[test]
fn appends_resume_when_a_full_disk_has_space_again() {
    let directory = tempfile::tempdir().expect("a directory");

    let output = Command::new("sh")
        .args(["-c", LIMITED, "sh"])
        .arg(std::env::current_exe().expect("a path"))
        .args(["--exact", "disk::full::filling_process", "--ignored"])
        .current_dir(directory.path())
        .output()
        .expect("started");

    let said = String::from_utf8_lossy(&output.stdout);
    assert!(output.status.success(), "{said}");
    assert!(said.contains("1 passed"), "{said}");
}
