//! The memory that this process may use.

use std::fs::read_to_string;
use std::path::Path;

/// Assumed if neither the machine's memory nor a container limit can be read.
const FALLBACK_BYTES: u64 = 16 << 30;

/// The machine's memory, or the container's limit if that is lower, divided by `parts`.
pub fn share(parts: u64) -> usize {
    let meminfo = read_to_string("/proc/meminfo").unwrap_or_default();
    let machine = total(&meminfo);

    let groups = read_to_string("/proc/self/cgroup").unwrap_or_default();
    let limits = limits(Path::new("/sys/fs/cgroup"), &groups);

    let memory = limits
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

/// The memory limits of the process's cgroups and their ancestors.
fn limits(root: &Path, groups: &str) -> Vec<u64> {
    let mut limits = Vec::new();
    for line in groups.lines() {
        let mut parts = line.splitn(3, ':').skip(1);
        // Version 2 has one tree for everything, version 1 one for each resource.
        let (tree, file) = match parts.next() {
            Some("") => (root.to_owned(), "memory.max"),
            Some("memory") => (root.join("memory"), "memory.limit_in_bytes"),
            _ => continue,
        };

        // Within a container the tree may begin at the container's own group.
        let group = Path::new(parts.next().unwrap_or_default().trim_start_matches('/'));
        for above in group.ancestors() {
            if let Ok(text) = read_to_string(tree.join(above).join(file))
                && let Ok(limit) = text.trim().parse()
            {
                limits.push(limit);
            }
        }
    }
    limits
}

#[cfg(test)]
mod tests {
    use std::fs::{create_dir_all, write};

    use super::*;

    #[test]
    fn memory_limit_is_read_from_parent_cgroups() {
        let root = tempfile::tempdir().unwrap();
        let limit = |group: &str, file: &str, limit: &str| {
            let group = root.path().join(group);
            create_dir_all(&group).unwrap();
            write(group.join(file), limit).unwrap();
        };

        limit("pods/a", "memory.max", "max\n");
        limit("pods", "memory.max", "4096\n");
        limit("memory", "memory.limit_in_bytes", "8192\n");

        let found = |groups| limits(root.path(), groups);
        assert_eq!(found("0::/pods/a\n"), [4096]);
        assert_eq!(found("4:memory:/not/seen/here\n0::/\n"), [8192]);
        assert_eq!(found(""), [0; 0]);
    }

    #[test]
    fn total_memory_is_read_from_meminfo() {
        assert_eq!(
            total("MemFree: 1 kB\nMemTotal:       2048 kB\n"),
            Some(2 << 20)
        );
        assert!(share(1) > 1 << 20);
    }
}
