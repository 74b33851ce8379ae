//! One process of the system under test: started, killed, frozen, started again.

use std::process::{ExitStatus, Output};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use loadtest_engines::{Process, Program, wait_for_port};
use tokio::time::{Instant, sleep};

use crate::cluster::CLOCK_VARIABLE;
use crate::links::{Links, Who};

/// How long a process may take to become ready.
pub(crate) const READY_LIMIT: Duration = Duration::from_secs(60);

/// How long a process may take to exit after SIGTERM.
const DRAIN_LIMIT: Duration = Duration::from_secs(60);

/// How readiness is detected.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Probe {
    /// `/readyz` at this port.
    Http(u16),
    /// The process listens at this port.
    Port(u16),
}

/// A process with fixed ports.
pub(crate) struct Member {
    pub(crate) who: Who,
    pub(crate) program: Program,
    /// Counts the starts, so that checkers can tell one process from the next.
    pub(crate) starts: Arc<AtomicU64>,
    probe: Probe,
    process: Option<Process>,
    links: Links,
}

impl Member {
    pub(crate) fn new(who: Who, program: Program, probe: Probe, links: &Links) -> Self {
        Self {
            who,
            program,
            probe,
            process: None,
            starts: Arc::default(),
            links: links.clone(),
        }
    }

    /// Whether there is a process, frozen or not.
    pub(crate) fn is_up(&self) -> bool {
        self.process.is_some()
    }

    /// The file with the process's clock offset, if it runs under libfaketime.
    pub(crate) fn clock(&self) -> Option<&str> {
        let mut variables = self.program.variables.iter();
        let found = variables.find(|(name, _)| name == CLOCK_VARIABLE);
        found.map(|(_, file)| file.as_str())
    }

    /// Does nothing if the process is up. Does not wait for readiness.
    pub(crate) fn start(&mut self) -> Result<()> {
        if self.is_up() {
            return Ok(());
        }
        let process = self.program.start()?;
        self.links.started(process.id(), self.who);
        self.process = Some(process);
        self.starts.fetch_add(1, Ordering::SeqCst);
        Ok(())
    }

    /// SIGKILL.
    pub(crate) async fn kill(&mut self) -> Result<()> {
        if let Some(mut process) = self.process.take() {
            self.links.ended(process.id());
            process.kill().await?;
        }
        Ok(())
    }

    /// SIGTERM. Fails unless the process exits with status 0 in time.
    pub(crate) async fn terminate(&mut self) -> Result<()> {
        let Some(mut process) = self.process.take() else {
            return Ok(());
        };
        let status = process.terminate(DRAIN_LIMIT).await;
        self.links.ended(process.id());
        let (who, status) = (self.who, status?);
        ensure!(status.success(), "{who} ended with {status} on SIGTERM");
        Ok(())
    }

    /// `name` is without `SIG`. Does nothing if the process is down.
    pub(crate) async fn signal(&self, name: &str) -> Result<()> {
        match &self.process {
            Some(process) => process.signal(name).await,
            None => Ok(()),
        }
    }

    /// The exit status and the end of the log, if the process has exited by itself.
    pub(crate) fn ended_by_itself(&mut self) -> Option<(ExitStatus, String)> {
        let status = self.process.as_mut()?.ended()?;
        let process = self.process.take()?;
        self.links.ended(process.id());
        Some((status, process.log_end()))
    }

    /// Waits for a process that should end by itself.
    pub(crate) async fn wait_for_end(&mut self, limit: Duration) -> Result<ExitStatus> {
        wait_for(limit, async || {
            let ended = self.ended_by_itself();
            Ok(ended.with_context(|| format!("{} runs", self.who))?.0)
        })
        .await
    }

    pub(crate) async fn ready(&mut self) -> Result<()> {
        let process = self.process.as_mut();
        let process = process.with_context(|| format!("{} does not run", self.who))?;
        match self.probe {
            Probe::Http(port) => process.ready(port, READY_LIMIT).await,
            Probe::Port(port) => wait_for_port(port, READY_LIMIT).await,
        }
    }

    pub(crate) async fn start_ready(&mut self) -> Result<()> {
        self.start()?;
        self.ready().await
    }
}

/// The error has the command's standard error.
pub(crate) fn succeeded(output: &Output, command: &str) -> Result<()> {
    let stderr = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{command}: {}", stderr.trim());
    Ok(())
}

const RETRY_PAUSE: Duration = Duration::from_millis(10);

/// Retries until success. Returns the last error after `limit`.
pub(crate) async fn wait_for<T>(
    limit: Duration,
    mut attempt: impl AsyncFnMut() -> Result<T>,
) -> Result<T> {
    let deadline = Instant::now() + limit;
    loop {
        match attempt().await {
            Err(_) if Instant::now() < deadline => sleep(RETRY_PAUSE).await,
            result => return result.with_context(|| format!("after {limit:?}")),
        }
    }
}
