//! The resident memory of a process, on Linux.

use std::fs;

use anyhow::{Context as _, Result};

#[derive(Debug, Clone, Copy)]
pub struct ResidentMemory {
    pub bytes: u64,
    /// The most since the process's start, as the kernel saw it.
    pub peak_bytes: u64,
}

impl ResidentMemory {
    pub fn of(process: u32) -> Result<Self> {
        let has_ended = || format!("process {process} has ended");
        let status =
            fs::read_to_string(format!("/proc/{process}/status")).with_context(has_ended)?;

        // A process that has ended and is not yet reaped has a status without these lines.
        let bytes = |name: &str| -> Result<u64> {
            let line = status.lines().find_map(|line| line.strip_prefix(name));
            let kib = line.and_then(|line| line.split_whitespace().next());
            Ok(kib.with_context(has_ended)?.parse::<u64>()? << 10)
        };

        Ok(Self {
            bytes: bytes("VmRSS:")?,
            peak_bytes: bytes("VmHWM:")?,
        })
    }
}
