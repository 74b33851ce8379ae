//! A container's limits on CPU time and memory, with cgroups of version 1 or 2.
//!
//! Every group is a child of the one in which this process was started.

use std::fmt::Display;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;
use std::sync::atomic::{AtomicU64, Ordering};

use anyhow::{Context as _, Result, anyhow, ensure};

const ROOT: &str = "/sys/fs/cgroup";

/// With the usual 100 ms, a throttled process would pause for as long as a short deadline.
const PERIOD_MICROS: u32 = 10_000;

/// The kernel accepts no smaller quota.
const QUOTA_MICROS_MIN: f64 = 1_000.0;

/// A limited group outweighs so many other processes, so that it gets its quota on a busy machine.
const LIMITED_WEIGHT: u32 = 20;

const ADVICE: &str = "this machine cannot limit a process; with cgroup v1 run as root, and with v2 \
                      under `systemd-run --user --scope -p Delegate=yes`";

/// A group for [`crate::Server::cgroup`], at first without limits. It is removed when dropped.
#[derive(Debug)]
pub struct Cgroup(CgroupPaths);

#[derive(Debug)]
enum CgroupPaths {
    V1 { cpu: PathBuf, memory: PathBuf },
    V2(PathBuf),
}

impl Cgroup {
    /// With version 2, the first call must come before this process starts another.
    pub fn new() -> Result<Self> {
        static PARENT: LazyLock<Result<CgroupPaths>> = LazyLock::new(CgroupPaths::of_this_process);
        static GROUPS: AtomicU64 = AtomicU64::new(0);

        let parent = PARENT
            .as_ref()
            .map_err(|error| anyhow!("{ADVICE}: {error:#}"))?;
        let number = GROUPS.fetch_add(1, Ordering::Relaxed);
        let group = Self(parent.child(&format!("kvatlas-{}-{number}", std::process::id())));

        for folder in group.0.all() {
            fs::create_dir(folder)
                .with_context(|| format!("{ADVICE}: create {}", folder.display()))?;
        }
        group.limit_cpu(None).context(ADVICE)?;
        Ok(group)
    }

    /// `None` lifts the limit. Below a tenth of a core, the period is longer than 10 ms.
    pub fn limit_cpu(&self, cores: Option<f64>) -> Result<()> {
        let shortest_period = cores.map_or(0, |cores| (QUOTA_MICROS_MIN / cores).ceil() as u32);
        let period = shortest_period.max(PERIOD_MICROS);
        let quota = self.limit_text(cores.map(|cores| (cores * f64::from(period)).round() as u64));
        let weight = cores.map_or(1, |_| LIMITED_WEIGHT);

        match &self.0 {
            CgroupPaths::V1 { cpu, .. } => {
                write(cpu, "cpu.shares", 1024 * weight)?;
                write(cpu, "cpu.cfs_period_us", period)?;
                write(cpu, "cpu.cfs_quota_us", quota)
            }
            CgroupPaths::V2(group) => {
                write(group, "cpu.weight", 100 * weight)?;
                write(group, "cpu.max", format!("{quota} {period}"))
            }
        }
    }

    /// `None` lifts the limit. The kernel kills a process that needs more, and does not swap.
    pub fn limit_memory(&self, bytes: Option<u64>) -> Result<()> {
        let (group, limit, swap) = match &self.0 {
            CgroupPaths::V1 { memory, .. } => {
                (memory, "memory.limit_in_bytes", "memory.swappiness")
            }
            CgroupPaths::V2(group) => (group, "memory.max", "memory.swap.max"),
        };

        if group.join(swap).exists() {
            write(group, swap, 0)?;
        }
        write(group, limit, self.limit_text(bytes))
    }

    /// A process joins the group by writing its ID into each of these files.
    pub(crate) fn member_files(&self) -> impl Iterator<Item = PathBuf> {
        self.0
            .all()
            .into_iter()
            .map(|folder| folder.join("cgroup.procs"))
    }

    fn limit_text(&self, limit: Option<u64>) -> String {
        match (limit, &self.0) {
            (Some(limit), _) => limit.to_string(),
            (None, CgroupPaths::V1 { .. }) => "-1".to_owned(),
            (None, CgroupPaths::V2(_)) => "max".to_owned(),
        }
    }
}

impl Drop for Cgroup {
    fn drop(&mut self) {
        for folder in self.0.all() {
            let _ = fs::remove_dir(folder);
        }
    }
}

impl CgroupPaths {
    fn of_this_process() -> Result<Self> {
        let memberships =
            fs::read_to_string("/proc/self/cgroup").context("read /proc/self/cgroup")?;
        let folder_of = |controller: &str| {
            memberships.lines().find_map(|line| {
                let (controllers, group) = line.split_once(':')?.1.split_once(":/")?;
                let has_controller = controllers.split(',').any(|name| name == controller);
                has_controller.then(|| Path::new(ROOT).join(controller).join(group))
            })
        };

        if let (Some(cpu), Some(memory)) = (folder_of("cpu"), folder_of("memory")) {
            return Ok(Self::V1 { cpu, memory });
        }

        let group = folder_of("").context("no cgroup with the controllers cpu and memory")?;
        enable_controllers(&group)?;
        Ok(Self::V2(group))
    }

    fn child(&self, name: &str) -> Self {
        match self {
            Self::V1 { cpu, memory } => Self::V1 {
                cpu: cpu.join(name),
                memory: memory.join(name),
            },
            Self::V2(group) => Self::V2(group.join(name)),
        }
    }

    fn all(&self) -> Vec<&PathBuf> {
        match self {
            Self::V1 { cpu, memory } => vec![cpu, memory],
            Self::V2(group) => vec![group],
        }
    }
}

/// Version 2 limits only the children of a group without processes, so this process moves into a child.
fn enable_controllers(group: &Path) -> Result<()> {
    let members = fs::read_to_string(group.join("cgroup.procs"))?;
    let own_id = std::process::id().to_string();
    ensure!(
        members.trim() == own_id,
        "{} has other processes",
        group.display()
    );

    let child = group.join("testbed");
    fs::create_dir_all(&child).with_context(|| format!("create {}", child.display()))?;
    write(&child, "cgroup.procs", own_id)?;
    write(group, "cgroup.subtree_control", "+cpu +memory")
}

fn write(group: &Path, file: &str, value: impl Display) -> Result<()> {
    let file = group.join(file);
    fs::write(&file, value.to_string())
        .with_context(|| format!("write {value} to {}", file.display()))
}
