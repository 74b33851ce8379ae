//! Child processes and free ports, for the replicated demo. The test bed builds on them.

use std::collections::VecDeque;
use std::fs::{self, OpenOptions};
use std::net::{Ipv4Addr, SocketAddr, UdpSocket};
use std::path::{Path, PathBuf};
use std::process::{ExitStatus, Stdio};
use std::sync::atomic::{AtomicU16, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use serde_json::Value;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::process::{Child, Command};
use tokio::time::Instant;

/// Below the ephemeral range, so that no outgoing connection takes a port while its owner is down.
const PORTS: std::ops::Range<u16> = 10_000..32_000;

/// More ports than one cluster has. Each claim is an open file, and a long run makes many clusters.
const CLAIMS_MAX: usize = 128;

const PROBE_LIMIT: Duration = Duration::from_secs(2);

/// Lines of a log that an error message shows.
const LOG_LINES: usize = 12;

/// A command line that can be started repeatedly.
#[derive(Debug, Clone)]
pub struct Program {
    /// The name in reports and errors.
    pub name: String,
    pub binary: PathBuf,
    pub args: Vec<String>,
    /// Additional environment variables.
    pub variables: Vec<(String, String)>,
    /// The file that output is appended to. `None`: output is inherited.
    pub log: Option<PathBuf>,
}

/// A running process; killed when dropped.
#[derive(Debug)]
pub struct Process {
    program: Program,
    child: Child,
    id: u32,
}

impl Program {
    /// A program whose log is `NAME.log` in the folder.
    pub fn new(
        binary: &Path,
        folder: &Path,
        name: &str,
        args: impl IntoIterator<Item = String>,
    ) -> Self {
        Self {
            name: name.to_owned(),
            binary: binary.to_owned(),
            args: args.into_iter().collect(),
            variables: Vec::new(),
            log: Some(folder.join(format!("{name}.log"))),
        }
    }

    /// A role of `kvatlas`. Its settings and its log are `NAME.yaml` and `NAME.log` in the
    /// folder.
    pub fn role(
        kvatlas: &Path,
        folder: &Path,
        name: &str,
        role: &str,
        settings: &Value,
    ) -> Result<Self> {
        let file = folder.join(format!("{name}.yaml"));
        // JSON is YAML too.
        fs::write(&file, serde_json::to_vec_pretty(settings)?)
            .with_context(|| format!("write {}", file.display()))?;
        let file = file.to_str().context("the folder's name is not UTF-8")?;
        let args = [role, "--config", file].map(str::to_owned);
        Ok(Self::new(kvatlas, folder, name, args))
    }

    /// The last lines of the log, as a suffix for an error message.
    pub fn log_end(&self) -> String {
        let text = self.log.as_ref().map(fs::read_to_string);
        let text = text.and_then(Result::ok).unwrap_or_default();
        let lines: Vec<_> = text.lines().collect();
        let last = &lines[lines.len().saturating_sub(LOG_LINES)..];
        format!("; its log ends:\n{}", last.join("\n"))
    }

    pub fn start(&self) -> Result<Process> {
        self.start_with(|_| {})
    }

    /// `adjust` can override any option of the command.
    pub fn start_with(&self, adjust: impl FnOnce(&mut Command)) -> Result<Process> {
        let mut command = Command::new(&self.binary);
        command
            .args(&self.args)
            .envs(self.variables.iter().map(|(name, value)| (name, value)))
            .stdin(Stdio::null())
            .kill_on_drop(true);
        if let Some(log) = &self.log {
            let log = OpenOptions::new().create(true).append(true).open(log);
            let log = log.with_context(|| format!("log of {}", self.name))?;
            command.stdout(log.try_clone()?).stderr(log);
        }
        adjust(&mut command);

        let child = command
            .spawn()
            .with_context(|| format!("start {} ({})", self.name, self.binary.display()))?;
        let id = child.id().context("a process just started has an id")?;
        Ok(Process {
            program: self.clone(),
            child,
            id,
        })
    }
}

impl Process {
    pub fn name(&self) -> &str {
        &self.program.name
    }

    pub fn id(&self) -> u32 {
        self.id
    }

    /// `None` while the process runs.
    pub fn ended(&mut self) -> Option<ExitStatus> {
        self.child.try_wait().ok().flatten()
    }

    /// Waits until `/readyz` at this port of 127.0.0.1 answers 200.
    pub async fn ready(&mut self, port: u16, limit: Duration) -> Result<()> {
        let deadline = Instant::now() + limit;
        let mut last_error = String::new();
        while Instant::now() < deadline {
            if let Some(status) = self.ended() {
                bail!("{} ended with {status}{}", self.name(), self.log_end());
            }
            match readyz(port).await {
                Ok(()) => return Ok(()),
                Err(error) => last_error = error.to_string(),
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        let (name, log) = (self.name(), self.log_end());
        bail!("{name} is not ready after {limit:?}: {last_error}{log}")
    }

    pub fn log_end(&self) -> String {
        self.program.log_end()
    }

    /// Sends SIGKILL and waits for the exit.
    pub async fn kill(&mut self) -> Result<()> {
        let killed = self.child.kill().await;
        killed.with_context(|| format!("kill {}", self.name()))
    }
}

/// Probes `/readyz` at this port of 127.0.0.1 once. Any answer but 200 is the error.
async fn readyz(port: u16) -> Result<()> {
    let mut answer = Vec::new();
    let exchange = async {
        let mut stream = TcpStream::connect(loopback(port)).await?;
        let request = "GET /readyz HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n";
        stream.write_all(request.as_bytes()).await?;
        stream.read_to_end(&mut answer).await
    };
    let exchanged = tokio::time::timeout(PROBE_LIMIT, exchange).await;
    exchanged.with_context(|| format!("no answer within {PROBE_LIMIT:?}"))??;
    let answer = String::from_utf8_lossy(&answer);
    ensure!(answer.starts_with("HTTP/1.1 200"), "{answer}");
    Ok(())
}

pub fn loopback(port: u16) -> SocketAddr {
    (Ipv4Addr::LOCALHOST, port).into()
}

/// A free port of 127.0.0.1. Successive calls return different ports.
///
/// The UDP port of the same number stays bound for as long as the port is one of the latest
/// [`CLAIMS_MAX`]. That keeps other tests away from the port while its process is down.
pub async fn free_port() -> Result<u16> {
    static NEXT: AtomicU16 = AtomicU16::new(0);
    static CLAIMS: Mutex<VecDeque<UdpSocket>> = Mutex::new(VecDeque::new());

    let width = PORTS.end - PORTS.start;
    // Concurrent test processes start at different ports.
    let first = u16::try_from(std::process::id().wrapping_mul(797) % u32::from(width))?;
    for _ in 0..width {
        let offset = NEXT.fetch_add(1, Ordering::Relaxed);
        let port = PORTS.start + (first.wrapping_add(offset)) % width;
        if let Ok(claim) = UdpSocket::bind(loopback(port))
            && TcpListener::bind(loopback(port)).await.is_ok()
        {
            let mut claims = CLAIMS.lock().unwrap_or_else(PoisonError::into_inner);
            claims.push_front(claim);
            claims.truncate(CLAIMS_MAX);
            return Ok(port);
        }
    }
    bail!("no free port in {PORTS:?}")
}

pub async fn free_ports<const N: usize>() -> Result<[u16; N]> {
    let mut ports = [0; N];
    for port in &mut ports {
        *port = free_port().await?;
    }
    Ok(ports)
}
