//! A metric and a finding for each limit of the operating system that a process can reach (I28).
//!
//! Only the process's own use counts. Other processes in its cgroup or on its volume would otherwise
//! cause findings that no setting of ours can mend.

use std::fs::{self, DirEntry, File};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use common_server::cgroup::Cgroups;
use common_server::finding::{Finding, FindingKind, FindingReporter, Level};
use common_server::memory;
use common_server::metrics::{Metrics, ProcessUsage};
use rustix::io::Errno;
use rustix::process::{Resource::Nofile, getrlimit};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

const SAMPLE_INTERVAL: Duration = Duration::from_secs(5);

/// Loading an index takes new memory more slowly than this.
const MEMORY_BYTES_PER_SECOND_MAX: f64 = 500.0 * MIB;

/// A finding appears at the first share of a limit, and lasts down to the second.
const SHORT_FROM: f64 = 0.9;
const SHORT_UNTIL: f64 = 0.8;

const MIB: f64 = 1024.0 * 1024.0;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Resource {
    Cpu,
    Memory,
    OpenFiles,
    Disk,
}

/// In cores, bytes or files.
#[derive(Debug, Clone, Copy)]
struct Utilization {
    resource: Resource,
    used: f64,
    limit: f64,
}

/// Runs until dropped. `data` is the folder of the store, if this process keeps one.
pub(super) async fn monitor(metrics: Metrics, data: Option<PathBuf>) {
    let latest = register(&metrics);
    let findings = FindingReporter::default();
    let mut sampler = ResourceSampler {
        data,
        last_cpu_seconds: None,
    };
    let mut short = Vec::new();

    // A volume that hangs must not hold a thread of the runtime.
    while let Ok((sample, returned)) =
        tokio::task::spawn_blocking(move || (sampler.sample(), sampler)).await
    {
        sampler = returned;
        short = shortages(&sample, &short);
        findings.set(short.iter().map(Utilization::finding).collect());

        let is_memory = |utilization: &&Utilization| utilization.resource == Resource::Memory;
        let memory = sample.iter().find(is_memory).copied();
        latest.send_replace(sample);

        let read_used = ProcessUsage::read_anonymous_bytes;
        match memory.filter(|memory| memory.share() < SHORT_FROM) {
            Some(memory) => timeout(SAMPLE_INTERVAL, memory_runs_short(memory, read_used))
                .await
                .unwrap_or(()),
            None => sleep(SAMPLE_INTERVAL).await,
        }
    }
}

/// Returns when memory is short, and polls faster as free memory shrinks. So the log names memory
/// before the kernel kills a process whose index does not fit.
async fn memory_runs_short(mut memory: Utilization, read_used: impl Fn() -> Option<f64>) {
    while memory.share() < SHORT_FROM {
        let free = memory.limit - memory.used;
        sleep(Duration::from_secs_f64(free / MEMORY_BYTES_PER_SECOND_MAX)).await;
        memory.used = read_used().unwrap_or(memory.used);
    }
}

fn register(metrics: &Metrics) -> watch::Sender<Vec<Utilization>> {
    let (sender, latest) = watch::channel(Vec::<Utilization>::new());
    metrics.register(|registry| {
        registry.collect(move |scrape| {
            let gauges = scrape.gauges(
                "kvatlas_process_limit_utilization",
                "The share that this process uses of its limit on a resource, from 0 to 1",
            );
            for utilization in latest.borrow().iter() {
                gauges.add(
                    &[("resource", utilization.resource.label())],
                    utilization.share(),
                );
            }
        });
    });
    sender
}

fn shortages(sample: &[Utilization], short_before: &[Utilization]) -> Vec<Utilization> {
    let is_short = |now: &Utilization| {
        let was_short = short_before
            .iter()
            .any(|before| before.resource == now.resource);
        now.share() >= if was_short { SHORT_UNTIL } else { SHORT_FROM }
    };
    sample.iter().copied().filter(is_short).collect()
}

struct ResourceSampler {
    data: Option<PathBuf>,
    last_cpu_seconds: Option<(Instant, f64)>,
}

impl ResourceSampler {
    /// Leaves out a resource that has no limit, or whose use cannot be read.
    fn sample(&mut self) -> Vec<Utilization> {
        let usage = ProcessUsage::read();
        let cores = usage
            .cpu_seconds
            .and_then(|seconds| self.cores_since_last(seconds));

        // Counting the open files may itself need one.
        let files_max = getrlimit(Nofile).current.map(|files| files as f64);
        let files = if is_out_of_files() {
            files_max
        } else {
            usage.open_files
        };

        let (disk, disk_max) = self.data.as_deref().and_then(disk_space).unzip();

        let readings = [
            (
                Resource::Cpu,
                cores,
                Cgroups::of_this_process().cpu_limit_cores(),
            ),
            (
                Resource::Memory,
                usage.anonymous_bytes,
                Some(memory::share(1) as f64),
            ),
            (Resource::OpenFiles, files, files_max),
            (Resource::Disk, disk, disk_max),
        ];
        let known = readings.into_iter().filter_map(|(resource, used, limit)| {
            Some(Utilization {
                resource,
                used: used?,
                limit: limit?,
            })
        });
        known.collect()
    }

    fn cores_since_last(&mut self, cpu_seconds: f64) -> Option<f64> {
        let (then, before) = self
            .last_cpu_seconds
            .replace((Instant::now(), cpu_seconds))?;

        // After an early sample, a short burst must not count as a shortage.
        let elapsed = then.elapsed().max(SAMPLE_INTERVAL);
        Some((cpu_seconds - before) / elapsed.as_secs_f64())
    }
}

fn is_out_of_files() -> bool {
    File::open("/").is_err_and(|error| Errno::from_io_error(&error) == Some(Errno::MFILE))
}

/// The bytes in a folder, and the most that it could have with the free space of its volume.
fn disk_space(folder: &Path) -> Option<(f64, f64)> {
    let volume = rustix::fs::statvfs(folder)
        .ok()
        .filter(|volume| volume.f_blocks > 0)?;
    let free = volume.f_bavail as f64 * volume.f_frsize as f64;
    let used = allocated_bytes(folder) as f64;
    Some((used, used + free))
}

fn allocated_bytes(folder: &Path) -> u64 {
    let of_entry = |entry: DirEntry| {
        let metadata = entry.metadata().ok()?;
        Some(if metadata.is_dir() {
            allocated_bytes(&entry.path())
        } else {
            metadata.blocks() * 512
        })
    };
    fs::read_dir(folder).map_or(0, |entries| entries.flatten().filter_map(of_entry).sum())
}

impl Resource {
    fn label(self) -> &'static str {
        match self {
            Self::Cpu => "cpu",
            Self::Memory => "memory",
            Self::OpenFiles => "open_files",
            Self::Disk => "disk",
        }
    }
}

impl Utilization {
    fn share(&self) -> f64 {
        (self.used / self.limit).min(1.0)
    }

    fn finding(&self) -> Finding {
        let (kind, subject, limit, fix) = match self.resource {
            Resource::Cpu => (
                FindingKind::CpuLimit,
                "CPU time",
                format!("{:.2} cores, so it is throttled", self.limit),
                "raise or remove the container's CPU limit",
            ),
            Resource::Memory => (
                FindingKind::MemoryLimit,
                "memory",
                format!(
                    "{:.0} MiB, and is killed if it needs more",
                    self.limit / MIB
                ),
                "raise the container's memory limit; see docs/reference/sizing.md",
            ),
            Resource::OpenFiles => (
                FindingKind::OpenFilesLimit,
                "open files",
                format!(
                    "{:.0} open files, and each connection needs one",
                    self.limit
                ),
                "raise the hard limit (`ulimit -Hn`, or `LimitNOFILE` of the container runtime)",
            ),
            Resource::Disk => (
                FindingKind::DiskSpaceLimit,
                "disk space",
                format!(
                    "{:.0} MiB for store.data, and a full disk takes no events",
                    self.limit / MIB
                ),
                "enlarge the volume, or delete other files on it; see docs/reference/sizing.md",
            ),
        };

        Finding {
            level: Level::Warning,
            kind,
            subject: subject.to_owned(),
            seen: format!("the process uses nearly all of its {limit}"),
            expected: format!("less than {:.0} % of the limit", SHORT_UNTIL * 100.0),
            fix: fix.to_owned(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn memory_that_fills_within_a_second_is_noticed_before_its_limit() {
        let memory = Utilization {
            resource: Resource::Memory,
            used: 0.0,
            limit: 256.0 * MIB,
        };
        let began = tokio::time::Instant::now();
        let used = || began.elapsed().as_secs_f64() * 300.0 * MIB;

        memory_runs_short(memory, || Some(used())).await;

        let share = used() / memory.limit;
        assert!((SHORT_FROM..1.0).contains(&share), "{share}");
    }

    #[test]
    fn shortage_begins_near_the_limit_and_ends_well_below_it() {
        let mut short = Vec::new();

        let is_short = [85.0, 95.0, 85.0, 75.0, 85.0].map(|used| {
            let sample = [Utilization {
                resource: Resource::Memory,
                used,
                limit: 100.0,
            }];
            short = shortages(&sample, &short);
            !short.is_empty()
        });

        assert_eq!(is_short, [false, true, true, false, false]);
    }
}
