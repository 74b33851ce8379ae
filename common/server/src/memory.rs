//! The memory that this process may use.

use std::fs::read_to_string;

use crate::cgroup::Cgroups;

/// Assumed if neither the machine's memory nor a container limit can be read.
const FALLBACK_BYTES: u64 = 16 << 30;

/// The machine's memory, or the container's limit if that is lower, divided by `parts`.
pub fn share(parts: u64) -> usize {
    let meminfo = read_to_string("/proc/meminfo").unwrap_or_default();
    let machine = total(&meminfo);
    let container = Cgroups::of_this_process().memory_limit_bytes();

    let memory = container
        .into_iter()
        .chain(machine)
        .min()
        .unwrap_or(FALLBACK_BYTES);
    usize::try_from(memory / parts).unwrap_or(usize::MAX)
}

fn total(meminfo: &str) -> Option<u64> {
    let line = meminfo
        .lines()
        .find_map(|line| line.strip_prefix("MemTotal:"))?;
    let kib: u64 = line.trim().strip_suffix("kB")?.trim().parse().ok()?;
    Some(kib << 10)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn total_memory_is_read_from_meminfo() {
        assert_eq!(
            total("MemFree: 1 kB\nMemTotal:       2048 kB\n"),
            Some(2 << 20)
        );
        assert!(share(1) > 1 << 20);
    }
}
