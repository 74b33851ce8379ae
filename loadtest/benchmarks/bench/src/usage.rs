//! Resource usage of processes and the machine's description, on Linux.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use anyhow::{Context as _, Result};
use loadtest_testbed::ResidentMemory;

/// What a process uses at one moment.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct ProcessResourceUsage {
    pub(crate) resident_bytes: u64,
    /// The most since its start, as the kernel saw it.
    pub(crate) peak_resident_bytes: u64,
    pub(crate) disk_bytes: u64,
    /// The bytes of files that it has made dirty since its start; 0 if the kernel does not count them.
    pub(crate) written_bytes: u64,
    pub(crate) processor_seconds: f64,
}

impl ProcessResourceUsage {
    /// `data` is the folder of its files, which need not exist.
    pub(crate) fn of(process: u32, data: &Path) -> Result<Self> {
        let resident = ResidentMemory::of(process)?;
        Ok(Self {
            resident_bytes: resident.bytes,
            peak_resident_bytes: resident.peak_bytes,
            disk_bytes: disk_bytes(data),
            written_bytes: written_bytes(process).unwrap_or(0),
            processor_seconds: processor_seconds(process)?,
        })
    }
}

fn written_bytes(process: u32) -> Option<u64> {
    let counters = fs::read_to_string(format!("/proc/{process}/io")).ok()?;
    let mut lines = counters.lines();
    lines.find_map(|line| line.strip_prefix("write_bytes: ")?.parse().ok())
}

/// Allocated bytes, as `du` counts them. Files may vanish meanwhile.
fn disk_bytes(folder: &Path) -> u64 {
    let entries = fs::read_dir(folder).into_iter().flatten().flatten();
    let bytes = |entry: fs::DirEntry| match entry.metadata() {
        Ok(file) if file.is_dir() => disk_bytes(&entry.path()),
        Ok(file) => file.blocks() * 512,
        Err(_) => 0,
    };
    entries.map(bytes).sum()
}

/// The user and kernel CPU time that a process has used, including threads that have exited.
///
/// The process's CPU clock counts nanoseconds, whereas `/proc` counts ticks of 10 ms.
#[cfg(target_os = "linux")]
#[expect(unsafe_code, reason = "only libc reads another process's CPU clock")]
pub(crate) fn processor_seconds(process: u32) -> Result<f64> {
    let id = libc::pid_t::try_from(process)?;
    let mut clock = 0;
    let mut time = libc::timespec {
        tv_sec: 0,
        tv_nsec: 0,
    };

    // SAFETY: each call writes only to the local variable that it is given.
    let is_read = unsafe {
        libc::clock_getcpuclockid(id, &raw mut clock) == 0
            && libc::clock_gettime(clock, &raw mut time) == 0
    };
    anyhow::ensure!(is_read, "process {process} has ended");

    Ok(time.tv_sec as f64 + time.tv_nsec as f64 / 1e9)
}

#[cfg(not(target_os = "linux"))]
pub(crate) fn processor_seconds(_process: u32) -> Result<f64> {
    anyhow::bail!("CPU time can be measured only on Linux")
}

/// Files and sockets that a process has open.
pub(crate) fn open_files(process: u32) -> Result<usize> {
    let files = fs::read_dir(format!("/proc/{process}/fd"))
        .with_context(|| format!("process {process} has ended"))?;
    Ok(files.count())
}

/// What the figures were measured on.
pub(crate) fn machine() -> String {
    let cores = std::thread::available_parallelism().map_or(0, usize::from);
    let info = fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
    let mut lines = info.lines();
    let model = lines.find_map(|line| line.strip_prefix("model name"));
    let model = model.map_or("unknown processor", |rest| {
        rest.trim_start_matches([':', ' ', '\t'])
    });
    let unit = if cores == 1 { "core" } else { "cores" };
    format!("{cores} {unit}, {model}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn process_usage_reports_cpu_time_and_open_files() {
        let process = std::process::id();
        let before = processor_seconds(process).unwrap();

        let mut sum = 0_u64;
        while processor_seconds(process).unwrap() < before + 0.02 {
            sum = (0..10_000).fold(sum, |sum, n| sum ^ std::hint::black_box(n));
        }

        assert!(open_files(process).unwrap() >= 3);
        assert!(machine().contains(" core"));
        // No process has this number.
        assert!(processor_seconds(u32::MAX).is_err());
    }
}
