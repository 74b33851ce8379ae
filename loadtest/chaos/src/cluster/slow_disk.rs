//! Disks whose flushes take longer. Throttling a real device would slow the whole machine.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result};
use loadtest_testbed::Server;

use super::nodes::succeeded;

/// Compiles the library that delays flushes, unless the folder has it.
pub(crate) fn library(folder: &Path) -> Result<PathBuf> {
    let library = folder.join("slow_disk.so");
    if library.exists() {
        return Ok(library);
    }

    let source = library.with_extension("c");
    fs::write(&source, include_str!("slow_disk.c"))?;
    let mut compiler = Command::new("cc");
    compiler
        .args(["-shared", "-fPIC", "-o"])
        .args([&library, &source])
        .arg("-ldl");
    succeeded(&compiler.output().context("run cc")?, "cc")?;
    Ok(library)
}

/// Has no effect on a program that is linked statically.
pub(super) fn preload(node: &mut Server, folder: &Path) -> Result<()> {
    let delay_file = delay_file(node);
    node.variable("LD_PRELOAD", library(folder)?.display());
    node.variable("SLOW_DISK_FILE", delay_file.display());
    Ok(())
}

pub(crate) fn set_delay(node: &Server, delay: Duration) -> Result<()> {
    Ok(File::create(delay_file(node))?.set_len(delay.as_millis() as u64)?)
}

fn delay_file(node: &Server) -> PathBuf {
    node.data().with_extension("delay")
}
