//! The test bed for plain `#[test]` functions: calls block, and panic where the async ones fail.

use std::process::{Child, Command};
use std::sync::LazyLock;
use std::time::{Duration, Instant};

use anyhow::Result;
use rustix::process::Signal;
use serde_json::Value;
use tokio::runtime::{Builder, Runtime};

use crate::http::{self, exchange};
use crate::metrics::Metrics;
use crate::server::Server;
use crate::wait::{Backoff, LIMIT, retry};

/// The longest pause that [`wait_for`] makes after a slow attempt.
const REST_MAX: Duration = Duration::from_millis(500);

/// Runs an async call of the test bed to its end. It must not be called within a runtime.
#[track_caller]
pub fn block_on<T>(call: impl Future<Output = Result<T>>) -> T {
    static RUNTIME: LazyLock<Runtime> = LazyLock::new(|| {
        let runtime = Builder::new_current_thread().enable_all().build();
        runtime.expect("a runtime")
    });

    match RUNTIME.block_on(call) {
        Ok(value) => value,
        Err(error) => panic!("{error:#}"),
    }
}

/// Repeats `attempt` until it returns a value, at most for [`LIMIT`].
#[track_caller]
pub fn wait_for<T>(what: &str, attempt: impl FnMut() -> Option<T>) -> T {
    wait_within(LIMIT, what, attempt)
}

/// As [`wait_for`], where the product promises a shorter time.
#[track_caller]
pub fn wait_within<T>(limit: Duration, what: &str, mut attempt: impl FnMut() -> Option<T>) -> T {
    let backoff = Backoff::new(limit);
    loop {
        let began = Instant::now();
        if let Some(found) = attempt() {
            return found;
        }

        let Some(pause) = backoff.next_pause() else {
            panic!("no {what} within {limit:?}");
        };
        // An attempt may run whole programs, which should leave the CPU to what is awaited.
        let rest = (began.elapsed() * 3).min(REST_MAX);
        std::thread::sleep(pause.max(rest));
    }
}

/// A port of 127.0.0.1 at which nothing listens, and which no other test takes.
pub fn free_port() -> u16 {
    block_on(simulator::process::free_port())
}

/// A [`free_port`] as `127.0.0.1:PORT`.
pub fn free_address() -> String {
    format!("127.0.0.1:{}", free_port())
}

/// The status and the body of the answer. Without an answer they are 0 and the error.
pub fn request(method: &str, url: &str, json: Option<&str>) -> (u16, String) {
    exchange(method, url, json).unwrap_or_else(|error| (0, format!("{error:#}")))
}

pub fn get(url: &str) -> (u16, String) {
    request("GET", url, None)
}

pub fn post(url: &str, json: &str) -> (u16, String) {
    request("POST", url, Some(json))
}

/// A `kvatlas` process that has bound its ports, and need not be ready.
///
/// Its addresses are those that it has logged, so its command line may also name port 0.
#[derive(Debug)]
pub struct RunningKvatlas {
    pub server: Server,
    /// The log line in which the process says that it is up.
    up: Value,
    /// The bytes of the log that earlier processes wrote.
    log_start: usize,
}

impl RunningKvatlas {
    pub fn start(mut server: Server) -> Self {
        server.args(["--set=telemetry.log_format=json"]);

        let mut running = Self {
            server,
            up: Value::Null,
            log_start: 0,
        };
        running.start_again();
        running
    }

    /// Starts another process with the same command line, after this one has ended.
    pub fn start_again(&mut self) {
        self.log_start = self.server.log().text().map_or(0, |text| text.len());
        block_on(async { self.server.spawn() });

        self.up = wait_for("bound ports", || {
            self.server.ensure_running().expect("kvatlas starts");
            self.line_with(" is up\"")
        });
    }

    /// Waits until `/readyz` answers 200.
    #[track_caller]
    pub fn ready(&self) {
        let url = self.http() + "/readyz";
        block_on(retry(LIMIT, async || http::get(&url).await));
    }

    /// An address that the process has logged at its start, such as `ext_proc`.
    pub fn announced(&self, name: &str) -> String {
        self.up[name].as_str().expect(name).to_owned()
    }

    pub fn http(&self) -> String {
        self.announced("http")
    }

    pub fn grpc(&self) -> String {
        self.announced("grpc")
    }

    pub fn events(&self) -> String {
        self.announced("events")
    }

    /// A gateway's base URL for clients, which ends with `/v1`.
    pub fn listen(&self) -> String {
        self.announced("listen")
    }

    /// A [`request`] to the HTTP port.
    pub fn get(&self, path: &str) -> (u16, String) {
        get(&(self.http() + path))
    }

    pub fn post(&self, path: &str, json: &str) -> (u16, String) {
        post(&(self.http() + path), json)
    }

    /// The present value of a series, written with its labels.
    pub fn metric(&self, series: &str) -> Option<f64> {
        Metrics::parse(&self.get("/metrics").1).value(series)
    }

    /// Waits for the first line of this process's log that contains `text`.
    #[track_caller]
    pub fn logged(&self, text: &str) -> Value {
        wait_for(text, || self.line_with(text))
    }

    pub fn signal(&self, signal: Signal) {
        self.server.signal(signal).expect("a running process");
    }

    pub fn kill(&mut self) {
        block_on(self.server.kill());
    }

    /// Sends SIGTERM, as an orchestrator does, and returns the exit code.
    pub fn terminate(&mut self) -> Option<i32> {
        self.end_with(Signal::TERM)
    }

    /// Sends SIGINT, as a terminal's Ctrl-C does, and returns the exit code.
    pub fn interrupt(&mut self) -> Option<i32> {
        self.end_with(Signal::INT)
    }

    /// Drains the process and starts another, as a rolling restart does.
    #[track_caller]
    pub fn restart(&mut self) {
        block_on(self.server.terminate());
        self.start_again();
    }

    fn end_with(&mut self, signal: Signal) -> Option<i32> {
        self.signal(signal);
        block_on(self.server.wait_for_exit(LIMIT)).code()
    }

    fn line_with(&self, text: &str) -> Option<Value> {
        let log = self.server.log().text().expect("a log");
        let mut lines = log[self.log_start..].split_inclusive('\n');

        let line = lines.find(|line| line.contains(text) && line.ends_with('\n'))?;
        Some(line.parse().expect(line))
    }
}

/// A child process whose standard streams the test has arranged itself.
#[derive(Debug)]
pub struct KillOnDrop(pub Child);

impl KillOnDrop {
    #[track_caller]
    pub fn spawn(command: &mut Command) -> Self {
        match command.spawn() {
            Ok(child) => Self(child),
            Err(error) => panic!("{command:?}: {error}; ./test.sh --prepare installs the tools"),
        }
    }
}

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        self.0.kill().and_then(|()| self.0.wait()).ok();
    }
}
