//! Disks that are slow or fail, by a preloaded library. Throttling a real device would slow the whole
//! machine. The library has no effect on a program that is linked statically.

use std::collections::HashMap;
use std::fmt;
use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result};
use loadtest_testbed::Server;

use super::nodes::succeeded;

/// Compiles the library, unless the folder has it.
pub(crate) fn library(folder: &Path) -> Result<PathBuf> {
    let library = folder.join("faulty_disk.so");
    if library.exists() {
        return Ok(library);
    }

    let source = library.with_extension("c");
    fs::write(&source, include_str!("faulty_disk.c"))?;
    let mut compiler = Command::new("cc");
    compiler
        .args(["-shared", "-fPIC", "-o"])
        .args([&library, &source])
        .arg("-ldl");
    succeeded(&compiler.output().context("run cc")?, "cc")?;
    Ok(library)
}

pub(super) fn allow_delay(node: &mut Server, folder: &Path) -> Result<()> {
    let delay_file = delay_file(node);
    node.variable("LD_PRELOAD", library(folder)?.display());
    node.variable("DISK_DELAY_FILE", delay_file.display());
    Ok(())
}

pub(crate) fn set_delay(node: &Server, delay: Duration) -> Result<()> {
    Ok(File::create(delay_file(node))?.set_len(delay.as_millis() as u64)?)
}

fn delay_file(node: &Server) -> PathBuf {
    node.data().with_extension("delay")
}

/// A fault of the library, at one file operation.
#[derive(Debug, Clone)]
pub(crate) struct DiskFault {
    name: String,
    /// Counts the operations that this fault applies to, from 1.
    number: u64,
    /// What that operation was in a start without faults.
    operation: String,
}

impl DiskFault {
    pub(crate) fn lasts(&self) -> bool {
        !matches!(self.name.as_str(), "eio" | "brief")
    }
}

impl fmt::Display for DiskFault {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{} at {} ({})", self.name, self.operation, self.number)
    }
}

/// A data directory whose file operations are recorded, and can fail.
pub(crate) struct FaultyDirectory {
    pub(crate) path: PathBuf,
    library: PathBuf,
    log: PathBuf,
}

impl FaultyDirectory {
    pub(crate) fn new(folder: &Path) -> Result<Self> {
        Ok(Self {
            path: folder.join("data"),
            library: library(folder)?,
            log: folder.join("file-operations.log"),
        })
    }

    /// Starts the process under the library, for this once.
    pub(crate) fn spawn(&self, process: &mut Server, fault: Option<&DiskFault>) -> Result<()> {
        fs::write(&self.log, "")?;

        let own_variables = process.program.variables.clone();
        process.variable("LD_PRELOAD", self.library.display());
        process.variable("DISK_DIRECTORY", self.path.display());
        process.variable("DISK_LOG", self.log.display());
        if let Some(fault) = fault {
            process.variable("DISK_FAULT", &fault.name);
            process.variable("DISK_NUMBER", fault.number);
        }

        let spawned = process.spawn();
        process.program.variables = own_variables;
        spawned
    }

    /// Whether the last process has met its fault.
    pub(crate) fn has_struck(&self) -> bool {
        fs::metadata(&self.log).is_ok_and(|log| log.len() > 0)
    }

    /// Every fault at every operation of the last process, which must have had no fault.
    pub(crate) fn possible_faults(&self) -> Result<Vec<DiskFault>> {
        let log = fs::read_to_string(&self.log)?;
        let mut numbers = HashMap::new();
        let mut faults = Vec::new();

        for (operation, names) in log.lines().filter_map(|line| line.rsplit_once(':')) {
            for name in names.split_whitespace() {
                let number = numbers.entry(name).or_default();
                *number += 1;
                faults.push(DiskFault {
                    name: name.to_owned(),
                    number: *number,
                    operation: operation.to_owned(),
                });
            }
        }
        Ok(faults)
    }
}
