//! One process with one role.

use std::io::{BufRead, BufReader};
use std::net::{TcpListener, UdpSocket};
use std::process::{Child, Command, Stdio};
use std::sync::{Arc, Mutex};

use serde_json::Value;

use crate::running::{kvatlas, wait_for};

/// A running role; killed when dropped.
pub(crate) struct Role {
    child: Child,
    args: Vec<String>,
    variables: Vec<(String, String)>,
    /// What it logged when it was up.
    up: Value,
    /// Its other lines.
    log: Arc<Mutex<String>>,
}

impl Role {
    /// Starts it and waits until it says that it is up.
    pub(crate) fn start(args: &[&str]) -> Self {
        Self::start_with(args, &[])
    }

    /// The same with more environment variables.
    pub(crate) fn start_with(args: &[&str], variables: &[(&str, &str)]) -> Self {
        let args = args.iter().map(|&arg| arg.to_owned());
        let variables = variables.iter();
        let variables = variables.map(|&(name, value)| (name.to_owned(), value.to_owned()));
        Self::start_again(args.collect(), variables.collect())
    }

    fn start_again(args: Vec<String>, variables: Vec<(String, String)>) -> Self {
        let all: Vec<&str> = args
            .iter()
            .map(String::as_str)
            .chain(["--set", "telemetry.log_format=json"])
            .collect();
        let mut child = kvatlas(&all)
            .envs(variables.iter().map(|(name, value)| (name, value)))
            .stderr(Stdio::piped())
            .spawn()
            .expect("kvatlas starts");
        let log = BufReader::new(child.stderr.take().expect("piped"));
        let mut role = Self {
            child,
            args,
            variables,
            up: Value::Null,
            log: Arc::default(),
        };
        role.up = up_line(log, &role.log);
        role
    }

    /// A word of its "up" line.
    pub(crate) fn at(&self, name: &str) -> String {
        self.up[name].as_str().expect(name).to_owned()
    }

    /// The first other line that contains `text`.
    pub(crate) fn logged(&self, text: &str) -> Value {
        wait_for(text, || {
            let log = self.log.lock().expect("no panic");
            let line = log.lines().find(|line| line.contains(text))?;
            Some(serde_json::from_str(line).expect("a JSON line"))
        })
    }

    /// SIGKILL.
    pub(crate) fn kill(&mut self) {
        self.child.kill().expect("kill");
        self.child.wait().expect("wait");
    }

    /// SIGTERM; its exit code.
    pub(crate) fn terminate(&mut self) -> Option<i32> {
        self.end("-TERM")
    }

    /// What a terminal's Ctrl-C sends; its exit code.
    pub(crate) fn interrupt(&mut self) -> Option<i32> {
        self.end("-INT")
    }

    /// `signal` is an option of `kill`, such as `-STOP`.
    pub(crate) fn signal(&self, signal: &str) {
        let pid = self.child.id().to_string();
        let sent = Command::new("kill").args([signal, &pid]).status();
        assert!(sent.expect("kill").success());
    }

    fn end(&mut self, signal: &str) -> Option<i32> {
        self.signal(signal);
        wait_for("the end", || self.child.try_wait().expect("wait")).code()
    }

    /// Another process with the same arguments.
    pub(crate) fn again(&mut self) {
        let args = std::mem::take(&mut self.args);
        *self = Self::start_again(args, std::mem::take(&mut self.variables));
    }

    /// Drained and started again, as in a rolling restart.
    pub(crate) fn restart(&mut self) {
        assert_eq!(self.terminate(), Some(0), "{:?}", self.args);
        self.again();
    }
}

impl Drop for Role {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Reads to the line that says so; the rest goes to `kept`, so that the pipe never fills.
fn up_line(mut log: BufReader<std::process::ChildStderr>, kept: &Arc<Mutex<String>>) -> Value {
    let mut seen = String::new();
    loop {
        let mut line = String::new();
        let read = log.read_line(&mut line).expect("log");
        assert!(read > 0, "kvatlas ended before it was up:\n{seen}");
        if line.contains(" is up\"") {
            *kept.lock().expect("no panic") = seen;
            let kept = Arc::clone(kept);
            std::thread::spawn(move || {
                for line in log.lines().map_while(Result::ok) {
                    *kept.lock().expect("no panic") += &(line + "\n");
                }
            });
            return serde_json::from_str(&line).expect("a JSON line");
        }
        seen.push_str(&line);
    }
}

/// A port that nobody listens on, below those that the system gives to clients,
/// so that it is still free after a restart.
///
/// The UDP port of the same number stays bound until the test ends. That keeps other tests away
/// from the port while its process is down.
pub(crate) fn free_port() -> u16 {
    static CLAIMS: Mutex<Vec<UdpSocket>> = Mutex::new(Vec::new());

    let first = u16::try_from(std::process::id() % 1_200).expect("small") * 10;
    for step in 0..12_000 {
        let address = ("127.0.0.1", 20_000 + (first + step) % 12_000);
        if let Ok(claim) = UdpSocket::bind(address)
            && TcpListener::bind(address).is_ok()
        {
            CLAIMS.lock().expect("no panic").push(claim);
            return address.1;
        }
    }
    panic!("no free port from 20000 to 32000");
}

/// The HTTP status and body of a GET, or of another method.
pub(crate) fn http(method: &str, url: &str) -> (u16, String) {
    curl(url, &["--request", method])
}

pub(crate) fn curl(url: &str, args: &[&str]) -> (u16, String) {
    let output = Command::new("curl")
        .args(["--silent", "--max-time", "30"])
        .args(["--write-out", "\n%{http_code}", url])
        .args(args)
        .output()
        .expect("curl is installed");
    let printed = String::from_utf8_lossy(&output.stdout).into_owned();
    let (body, status) = printed.rsplit_once('\n').expect("a status");
    // 000: nobody listens.
    (status.parse().expect("a number"), body.to_owned())
}

/// Waits until the process is ready, and says what it waited for if it never is.
pub(crate) fn ready(url: &str) {
    wait_for("readiness", || {
        (http("GET", &format!("{url}/readyz")).0 == 200).then_some(())
    });
}
