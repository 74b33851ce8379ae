//! The process whose start is interrupted, and the course of one trial.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use clap::ValueEnum;
use loadtest_testbed::{Port, Role, Server, Testbed, retry_promptly};
use serde_json::json;

use super::originals::{
    BLOCKS, Original, Originals, metric, recovery, single_node, store_with_cut_log,
};
use crate::cluster::faulty_disk::{DiskFault, FaultyDirectory};

/// A process may wait for the end of a lasting fault. It is killed after this time.
const LASTING_FAULT_TIME: Duration = Duration::from_millis(700);

/// No trial damages data, so no message may say so.
const FALSE_ADVICE: [&str; 3] = [
    "is damaged",
    "with an empty directory",
    "empty the directory",
];

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Start {
    /// A node with an empty directory makes a store.
    NewNode,
    /// A node starts with a snapshot and a log.
    NodeRestart,
    /// A node of three has lost its disk, and installs the leader's snapshot.
    Join,
    /// A standalone starts with an empty directory.
    NewStandalone,
    /// A standalone starts with a snapshot and a journal.
    StandaloneRestart,
    /// A standalone starts with a backup in its directory.
    Restore,
    /// A standalone copies its predecessor's index.
    CopyFrom,
    /// `store recover` reads a backup.
    RecoverBackup,
    /// `store recover` reads the directory of a surviving node.
    RecoverNode,
}

pub(super) struct Subject {
    start: Start,
    server: Server,
    /// The command that runs before the server. It then has the faults.
    recovery: Option<Server>,
    _other_nodes: Vec<Server>,
    /// What the directory holds when a trial begins.
    original: Option<PathBuf>,
    blocks: u64,
    directory: FaultyDirectory,
    limit: Duration,
}

/// How a start with a fault has ended.
enum Outcome {
    Ready { blocks: u64 },
    Recovered,
    Interrupted,
}

impl Subject {
    pub(super) async fn prepare(
        start: Start,
        bed: &Testbed,
        originals: &Originals,
    ) -> Result<Self> {
        let directory = FaultyDirectory::new(bed.folder())?;
        let source: Option<&Original> = match start {
            Start::NodeRestart | Start::RecoverNode => Some(&originals.node),
            Start::StandaloneRestart => Some(&originals.standalone),
            Start::Restore | Start::CopyFrom | Start::RecoverBackup => Some(&originals.backup),
            Start::NewNode | Start::NewStandalone | Start::Join => None,
        };
        let mut blocks = source.map_or(0, |source| source.blocks);
        let mut original = source.map(|source| source.directory.clone());

        let mut other_nodes = Vec::new();
        let mut server = match start {
            Start::NewNode | Start::NodeRestart | Start::RecoverBackup | Start::RecoverNode => {
                single_node(bed, Some(originals.node_address)).await?
            }
            Start::Join => {
                (other_nodes, blocks) = store_with_cut_log(bed).await?;
                other_nodes.pop().context("no nodes")?
            }
            Start::NewStandalone | Start::StandaloneRestart | Start::Restore | Start::CopyFrom => {
                bed.server("standalone", Role::Standalone).await?
            }
        };
        server.kill().await?;
        server.set(json!({"store": {"data": directory.path}}));

        if start == Start::CopyFrom {
            let copy_from = originals.predecessor.address(Port::Http);
            server.set(json!({"store": {"copy_from": copy_from}}));
            original = None;
        }
        let is_recovery = matches!(start, Start::RecoverBackup | Start::RecoverNode);
        let recovered_from = original.take_if(|_| is_recovery);

        Ok(Self {
            start,
            recovery: recovered_from.map(|from| recovery(bed, &server, &from)),
            server,
            _other_nodes: other_nodes,
            original,
            blocks,
            directory,
            limit: bed.limit,
        })
    }

    /// Starts once without a fault, to learn the file operations.
    pub(super) async fn possible_faults(&mut self) -> Result<Vec<DiskFault>> {
        self.reset()?;
        if matches!(self.attempt(None).await?, Outcome::Interrupted) {
            bail!("it has failed{}", self.faulty_process().log_end());
        }

        let faults = self.directory.possible_faults()?;
        ensure!(
            !faults.is_empty(),
            "no file operation was seen; use a dynamically linked kvatlas"
        );
        Ok(faults)
    }

    /// Returns how many of the faults have struck. A later start may have fewer operations.
    pub(super) async fn trial(&mut self, faults: &[DiskFault]) -> Result<usize> {
        self.reset()?;
        let mut is_recovered = self.recovery.is_none();
        let mut struck = 0;

        for fault in faults {
            let outcome = self.attempt(Some(fault)).await?;
            struck += usize::from(self.directory.has_struck());
            match outcome {
                Outcome::Ready { blocks } => self.ensure_complete(blocks)?,
                Outcome::Recovered => {
                    is_recovered = true;
                    break;
                }
                Outcome::Interrupted => {}
            }
        }

        // A recovery that was interrupted after its last write may refuse to be repeated.
        if !is_recovered {
            self.attempt(None).await?;
        }
        self.server.spawn()?;
        let Outcome::Ready { blocks } = self.await_server(None).await? else {
            bail!("it does not start again{}", self.server.log_end());
        };
        self.ensure_complete(blocks)?;

        let log = self.faulty_process().log().text()?;
        let is_false = |line: &&str| FALSE_ADVICE.iter().any(|words| line.contains(words));
        if let Some(line) = log.lines().find(is_false) {
            bail!("intact data is called damaged: {line}");
        }
        Ok(struck)
    }

    fn ensure_complete(&self, blocks: u64) -> Result<()> {
        let expected = self.blocks;
        ensure!(
            blocks >= expected,
            "it is ready with {blocks} of {expected} blocks{}",
            self.server.log_end()
        );
        Ok(())
    }

    fn faulty_process(&self) -> &Server {
        self.recovery.as_ref().unwrap_or(&self.server)
    }

    fn reset(&self) -> Result<()> {
        if let Some(log) = &self.faulty_process().program.log {
            fs::write(log, "")?;
        }

        let data = &self.directory.path;
        if data.exists() {
            fs::remove_dir_all(data)?;
        }
        match &self.original {
            Some(original) => copy_directory(original, data),
            None => Ok(()),
        }
    }

    async fn attempt(&mut self, fault: Option<&DiskFault>) -> Result<Outcome> {
        let Some(command) = &mut self.recovery else {
            self.directory.spawn(&mut self.server, fault)?;
            return self.await_server(fault).await;
        };

        self.directory.spawn(command, fault)?;
        let status = command.wait_for_exit(self.limit).await?;
        Ok(if status.success() {
            Outcome::Recovered
        } else {
            Outcome::Interrupted
        })
    }

    /// Waits until the server is ready or has ended, and kills it.
    async fn await_server(&mut self, fault: Option<&DiskFault>) -> Result<Outcome> {
        let may_wait = fault.is_some_and(DiskFault::lasts);
        let mut struck_at = None;

        let outcome = retry_promptly(self.limit, async || {
            if may_wait && self.directory.has_struck() {
                struck_at.get_or_insert_with(Instant::now);
            }
            let has_waited = struck_at.is_some_and(|at| at.elapsed() > LASTING_FAULT_TIME);
            if has_waited || self.server.take_exit().is_some() {
                return Ok(Outcome::Interrupted);
            }

            self.server.probe().await?;
            let blocks = metric(&self.server, BLOCKS).await?;
            if self.start == Start::Join {
                let saved = metric(&self.server, "kvatlas_store_raft_snapshot_bytes").await?;
                ensure!(saved > 0 && blocks >= self.blocks, "it has not caught up");
            }
            Ok(Outcome::Ready { blocks })
        })
        .await;

        self.server.kill().await?;
        outcome.with_context(|| format!("it neither ends nor serves{}", self.server.log_end()))
    }
}

fn copy_directory(from: &Path, to: &Path) -> Result<()> {
    fs::create_dir(to)?;
    for entry in fs::read_dir(from)? {
        let entry = entry?;
        let target = to.join(entry.file_name());
        if entry.file_type()?.is_dir() {
            copy_directory(&entry.path(), &target)?;
        } else {
            fs::copy(entry.path(), target)?;
        }
    }
    Ok(())
}
