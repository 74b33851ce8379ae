//! One process of the system under test. Its starts are reported to the simulated network and the
//! checkers.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use anyhow::{Context, Result};
use loadtest_testbed::{Cgroup, Server, Signal};
use tokio::time::Instant;

use crate::links::{Links, NetworkParty};
use crate::uptime::ProcessUptimeTracker;

/// Names the file from which libfaketime reads a process's clock offset.
pub(crate) const CLOCK_VARIABLE: &str = "FAKETIME_TIMESTAMP_FILE";

pub(crate) struct Member {
    pub(crate) who: NetworkParty,
    pub(crate) server: Server,
    /// Counts the starts, so that checkers can tell one process from the next.
    pub(crate) starts: Arc<AtomicU64>,
    pub(crate) uptime: ProcessUptimeTracker,
    links: Links,
}

impl Member {
    pub(crate) fn new(who: NetworkParty, server: Server, links: &Links) -> Self {
        Self {
            who,
            server,
            starts: Arc::default(),
            uptime: ProcessUptimeTracker::default(),
            links: links.clone(),
        }
    }

    /// The file with the process's clock offset, if it runs under libfaketime.
    pub(crate) fn clock(&self) -> Option<&str> {
        let mut variables = self.server.program.variables.iter();
        let found = variables.find(|(name, _)| name == CLOCK_VARIABLE);
        found.map(|(_, file)| file.as_str())
    }

    pub(crate) fn cgroup(&self) -> Result<&Cgroup> {
        let group = self.server.cgroup.as_ref();
        group.with_context(|| format!("{} has no cgroup", self.who))
    }

    /// Starts the process unless it runs, and waits until it is ready.
    pub(crate) async fn start(&mut self) -> Result<()> {
        self.spawn()?;
        self.ready().await
    }

    pub(crate) async fn ready(&mut self) -> Result<()> {
        let asked = Instant::now();
        self.server.ready().await?;
        self.uptime.ready(asked, Instant::now());
        Ok(())
    }

    /// Starts the process unless it runs, without waiting.
    pub(crate) fn spawn(&mut self) -> Result<()> {
        if self.server.is_running() {
            return Ok(());
        }

        self.server.spawn()?;
        self.uptime.run(Instant::now());
        self.links.started(self.server.id()?, self.who);
        self.starts.fetch_add(1, Ordering::SeqCst);
        Ok(())
    }

    pub(crate) async fn kill(&mut self) -> Result<()> {
        self.uptime.end();
        self.server.kill().await
    }

    /// Does nothing if the process is down, as it may be after another fault.
    pub(crate) async fn terminate(&mut self) -> Result<()> {
        if self.server.is_running() {
            self.uptime.end();
            self.server.terminate().await?;
        }
        Ok(())
    }

    /// Sends SIGSTOP, unless the process is down.
    pub(crate) fn freeze(&self) -> Result<()> {
        if self.server.is_running() {
            self.uptime.freeze();
            self.server.signal(Signal::STOP)?;
        }
        Ok(())
    }

    /// Sends SIGCONT, unless the process is down.
    pub(crate) fn thaw(&self) -> Result<()> {
        if self.server.is_running() {
            self.server.thaw()?;
            self.uptime.run(Instant::now());
        }
        Ok(())
    }
}
