//! A process whose standard error is not read.

use std::io::Write;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::process::Command;

use loadtest_testbed::blocking::{KillOnDrop, free_address, get, wait_for};

use crate::programs::kvatlas;

/// The reading end, which must stay open, and the writing end.
fn blocked_log() -> (UnixStream, OwnedFd) {
    let (unread, mut full) = UnixStream::pair().unwrap();
    full.set_nonblocking(true).unwrap();
    while full.write(b"\n").is_ok() {}
    full.set_nonblocking(false).unwrap();
    (unread, full.into())
}

#[test]
fn a_process_whose_log_is_blocked_exits_after_an_error() {
    let (_unread, full) = blocked_log();
    let mut command = kvatlas(&["standalone", "--set", "no.such=setting"]);
    let mut process = KillOnDrop::spawn(command.stderr(full));

    let status = wait_for("the end", || process.0.try_wait().unwrap());
    assert_eq!(status.code(), Some(2));
}

#[test]
fn a_process_whose_log_is_blocked_starts_serves_and_stops() {
    let (_unread, full) = blocked_log();
    let http = free_address();
    let mut command = kvatlas(&["standalone", "--http", &http]);
    command.args(["--grpc=127.0.0.1:0", "--bind=tcp://127.0.0.1:0"]);
    let mut process = KillOnDrop::spawn(command.stderr(full));

    wait_for("readiness", || {
        let (status, _) = get(&format!("http://{http}/readyz"));
        (status == 200).then_some(())
    });

    let pid = process.0.id().to_string();
    assert!(Command::new("kill").arg(pid).status().unwrap().success());
    assert!(wait_for("the end", || process.0.try_wait().unwrap()).success());
}
