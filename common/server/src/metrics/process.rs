//! Process metrics, read from `/proc` on each scrape.
//!
//! Names and units are those that all Prometheus clients use.

use std::fs::{metadata, read_dir, read_to_string};
use std::time::{SystemTime, UNIX_EPOCH};

use super::registry::Registry;
use super::scrape::Scrape;

/// `USER_HZ`: Linux reports CPU time in hundredths of a second on every architecture that Rust
/// supports.
const TICKS_PER_SEC: f64 = 100.0;

/// What this process uses. A value is `None` if its file in `/proc` cannot be read.
#[derive(Debug, Clone, Copy)]
pub struct ProcessUsage {
    pub cpu_seconds: Option<f64>,
    resident_bytes: Option<f64>,
    /// The resident memory without the pages of files, which the kernel can take back.
    pub anonymous_bytes: Option<f64>,
    threads: Option<f64>,
    pub open_files: Option<f64>,
    open_files_max: Option<f64>,
}

impl ProcessUsage {
    #[must_use]
    pub fn read() -> Self {
        let text = |name| read_to_string(format!("/proc/self/{name}")).unwrap_or_default();
        let status = text("status");

        Self {
            cpu_seconds: cpu_secs(&text("stat")),
            resident_bytes: first_number(&status, "VmRSS:").map(|kib| kib * 1024.0),
            anonymous_bytes: Self::read_anonymous_bytes(),
            threads: first_number(&status, "Threads:"),
            open_files: open_files(),
            open_files_max: first_number(&text("limits"), "Max open files"),
        }
    }

    /// Much cheaper than [`Self::read`] in a process with many open files.
    #[must_use]
    pub fn read_anonymous_bytes() -> Option<f64> {
        let status = read_to_string("/proc/self/status").ok()?;
        first_number(&status, "RssAnon:").map(|kib| kib * 1024.0)
    }
}

/// Newer kernels give the count as the folder's size, which saves listing it.
fn open_files() -> Option<f64> {
    let folder = "/proc/self/fd";
    match metadata(folder).ok()?.len() {
        0 => Some(read_dir(folder).ok()?.count() as f64),
        count => Some(count as f64),
    }
}

pub(super) fn register(registry: &mut Registry) {
    let since_epoch = SystemTime::now().duration_since(UNIX_EPOCH);
    let started_unix_secs = since_epoch.map_or(0.0, |since| since.as_secs_f64());
    registry.collect(move |scrape| read_process(scrape, started_unix_secs));
}

fn read_process(scrape: &mut Scrape, started_unix_secs: f64) {
    let usage = ProcessUsage::read();

    scrape.gauge(
        "process_start_time_seconds",
        "When this process started, Unix time",
        started_unix_secs,
    );
    scrape.gauge(
        "process_resident_memory_bytes",
        "Memory held in RAM",
        usage.resident_bytes,
    );
    scrape.gauge("process_threads", "Operating system threads", usage.threads);
    scrape.gauge(
        "process_open_fds",
        "Open file descriptors",
        usage.open_files,
    );
    scrape.gauge(
        "process_max_fds",
        "Most file descriptors allowed",
        usage.open_files_max,
    );
    scrape.counter(
        "process_cpu_seconds",
        "CPU time spent, user and system",
        usage.cpu_seconds,
    );
}

/// User plus system time from `/proc/self/stat`. The second field, a name in
/// parentheses, may itself contain spaces and parentheses.
fn cpu_secs(stat: &str) -> Option<f64> {
    let (_, after_name) = stat.rsplit_once(')')?;
    // Fields 14 and 15 of the line are 12 and 13 of those after the name.
    let mut ticks = after_name.split_ascii_whitespace().skip(11);
    let user: f64 = ticks.next()?.parse().ok()?;
    let system: f64 = ticks.next()?.parse().ok()?;
    Some((user + system) / TICKS_PER_SEC)
}

/// The first number after `label` at the beginning of a line.
fn first_number(text: &str, label: &str) -> Option<f64> {
    text.lines()
        .find_map(|line| line.strip_prefix(label))?
        .split_ascii_whitespace()
        .next()?
        .parse()
        .ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cpu_time_parses_despite_parentheses_in_process_name() {
        let stat = "7 (a) b (c) S 1 7 7 0 -1 4194304 100 0 0 0 250 50 0 0 20 0 1 0 999 1 1";
        assert_eq!(cpu_secs(stat), Some(3.0));
        assert_eq!(cpu_secs("7 (x) S 1"), None);
    }

    #[test]
    fn proc_file_value_is_first_number_after_its_label() {
        let limits = "Max processes 5 5 x\nMax open files            1024    4096    files\n";
        assert_eq!(first_number(limits, "Max open files"), Some(1024.0));
        assert_eq!(first_number("VmRSS:\t  12 kB\n", "VmRSS:"), Some(12.0));
        assert_eq!(first_number("VmRSS:\n", "VmRSS:"), None);
    }
}
