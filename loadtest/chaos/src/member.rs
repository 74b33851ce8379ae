//! One process of the system under test, whose starts the network and the checkers follow.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use anyhow::Result;
use loadtest_testbed::{Server, Signal};

use crate::links::{Links, Who};

/// Names the file from which libfaketime reads a process's clock offset.
pub(crate) const CLOCK_VARIABLE: &str = "FAKETIME_TIMESTAMP_FILE";

pub(crate) struct Member {
    pub(crate) who: Who,
    pub(crate) server: Server,
    /// Counts the starts, so that checkers can tell one process from the next.
    pub(crate) starts: Arc<AtomicU64>,
    links: Links,
}

impl Member {
    pub(crate) fn new(who: Who, server: Server, links: &Links) -> Self {
        Self {
            who,
            server,
            starts: Arc::default(),
            links: links.clone(),
        }
    }

    /// The file with the process's clock offset, if it runs under libfaketime.
    pub(crate) fn clock(&self) -> Option<&str> {
        let mut variables = self.server.program.variables.iter();
        let found = variables.find(|(name, _)| name == CLOCK_VARIABLE);
        found.map(|(_, file)| file.as_str())
    }

    /// Starts the process unless it runs, and waits until it is ready.
    pub(crate) async fn start(&mut self) -> Result<()> {
        self.spawn()?;
        self.server.ready().await
    }

    /// Starts the process unless it runs, without waiting.
    pub(crate) fn spawn(&mut self) -> Result<()> {
        if self.server.is_running() {
            return Ok(());
        }

        self.server.spawn()?;
        self.links.started(self.server.id()?, self.who);
        self.starts.fetch_add(1, Ordering::SeqCst);
        Ok(())
    }

    pub(crate) async fn kill(&mut self) -> Result<()> {
        self.server.kill().await
    }

    /// Does nothing if the process is down, as it may be after another fault.
    pub(crate) async fn terminate(&mut self) -> Result<()> {
        if self.server.is_running() {
            self.server.terminate().await?;
        }
        Ok(())
    }

    /// Does nothing if the process is down.
    pub(crate) fn signal(&self, signal: Signal) -> Result<()> {
        if self.server.is_running() {
            self.server.signal(signal)?;
        }
        Ok(())
    }
}
