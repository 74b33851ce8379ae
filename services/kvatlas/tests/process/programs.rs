//! The programs that the tests run: `kvatlas` as a server and as a command, curl and Python.

use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};

use loadtest_testbed::blocking::{RunningKvatlas, block_on};
use loadtest_testbed::{Role, Server, Testbed};

const KVATLAS: &str = env!("CARGO_BIN_EXE_kvatlas");

/// With this variable, models that a test only names are not fetched.
const OFFLINE: &str = "HF_HUB_OFFLINE";

pub(crate) fn testbed() -> Testbed {
    Testbed::new(Path::new(KVATLAS)).expect("a folder")
}

/// Starts a role on free ports, which it keeps when it restarts.
pub(crate) fn start(role: Role, args: &[&str]) -> RunningKvatlas {
    RunningKvatlas::start(prepare(role, args))
}

/// For a test that changes the server before its start.
pub(crate) fn prepare(role: Role, args: &[&str]) -> Server {
    let mut server = block_on(testbed().server("kvatlas", role));
    server.args(args).variable(OFFLINE, 1);
    server
}

/// Starts a server with a whole command line, for tests of the flags for ports.
pub(crate) fn start_as_typed(args: &[&str]) -> RunningKvatlas {
    let mut server = testbed().command("kvatlas", args);
    server.variable(OFFLINE, 1);
    RunningKvatlas::start(server)
}

/// `kvatlas` with arguments, ready to be run.
pub(crate) fn kvatlas(args: &[&str]) -> Command {
    let mut command = Command::new(KVATLAS);
    command.args(args).env(OFFLINE, "1").stdin(Stdio::null());
    command
}

/// Runs to the end.
pub(crate) fn run(args: &[&str]) -> Output {
    kvatlas(args).output().expect("kvatlas runs")
}

/// What a command printed.
pub(crate) fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

/// A command's answer as JSON.
pub(crate) fn parsed(output: &Output) -> serde_json::Value {
    let printed = text(&output.stdout);
    serde_json::from_str(&printed)
        .unwrap_or_else(|_| panic!("not JSON: {printed}\n{}", text(&output.stderr)))
}

/// A request as users type it: the status, or 0 without an answer, and the body.
pub(crate) fn curl(url: &str, args: &[&str]) -> (u16, String) {
    let output = Command::new("curl")
        .args(["--silent", "--max-time", "30"])
        .args(["--write-out", "\n%{http_code}", url])
        .args(args)
        .output()
        .expect("curl is installed");

    let printed = text(&output.stdout);
    let (body, status) = printed.rsplit_once('\n').expect("a status");
    (status.parse().expect("a number"), body.to_owned())
}

/// The Python with libzmq and gRPC.
pub(crate) fn python(script: &str, args: &[&str]) -> Command {
    // What ./test.sh prepares, for runs without it.
    let prepared = concat!(env!("CARGO_MANIFEST_DIR"), "/../../target/peers/bin/python");
    let python = std::env::var("KVATLAS_PYTHON").unwrap_or_else(|_| prepared.to_owned());
    let mut command = Command::new(python);
    command
        .arg(PathBuf::from(env!("CARGO_MANIFEST_DIR")).join(script))
        .args(args);
    command
}
