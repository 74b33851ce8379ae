//! How long a store's writes take to become durable: the metric, and the finding about a slow disk.
//!
//! A single stall does not make a disk slow, unless the stall is still going on after 2 s.

use std::collections::VecDeque;
use std::time::Duration;

use common_server::finding::{Finding, FindingKind, Level};
use common_server::metrics::{Histogram, Registry, exponential_histogram};
use parking_lot::Mutex;
use tokio::time::Instant;

/// A disk is slow if its fsyncs take this long. The alert `KVAtlasStoreDiskSlow` has the same limit.
pub const SLOW_FSYNC: Duration = Duration::from_millis(200);

/// A disk hangs once a write has taken this long.
pub const HUNG_FSYNC: Duration = Duration::from_secs(2);

/// The number of writes that are kept. Their mean shows a disk of which only some writes are slow.
const SAMPLES: usize = 30;

/// The median of so many writes shows at once a disk that has become slow.
const LATEST_SAMPLES: usize = 5;

/// An older write says nothing about the disk.
const SAMPLE_TTL: Duration = Duration::from_secs(60);

/// The times of one writer's writes, each with its fsync.
#[derive(Debug)]
pub struct FsyncTimes {
    seconds: Histogram,
    recent: Mutex<RecentWrites>,
}

#[derive(Debug, Default)]
struct RecentWrites {
    running_since: Option<Instant>,
    /// Oldest first.
    finished: VecDeque<TimedWrite>,
}

#[derive(Debug, Clone, Copy)]
pub struct TimedWrite {
    pub began_at: Instant,
    /// So far, if the write is running.
    pub took: Duration,
}

impl TimedWrite {
    fn since(began_at: Instant) -> Self {
        let took = began_at.elapsed();
        Self { began_at, took }
    }
}

/// Measures a write until it is dropped.
#[derive(Debug)]
pub struct FsyncTimer<'a>(&'a FsyncTimes);

impl Default for FsyncTimes {
    fn default() -> Self {
        Self {
            seconds: exponential_histogram(0.000_25, 2.0, 17),
            recent: Mutex::default(),
        }
    }
}

impl FsyncTimes {
    pub fn register(&self, registry: &mut Registry) {
        registry.declare_as(
            "kvatlas_store_fsync_seconds",
            "Time of a write to the Raft log or the journal, with its fsync",
            self.seconds.clone(),
        );
    }

    #[must_use]
    pub fn start(&self) -> FsyncTimer<'_> {
        self.recent.lock().running_since = Some(Instant::now());
        FsyncTimer(self)
    }

    /// The last finished write, and then the running one.
    pub fn latest_writes(&self) -> impl Iterator<Item = TimedWrite> + use<> {
        let recent = self.recent.lock();
        let finished = recent.finished.back().copied();
        let running = recent.running_since.map(TimedWrite::since);
        finished.into_iter().chain(running)
    }

    /// The longer time of [`latest_writes`](Self::latest_writes).
    pub fn latest(&self) -> Duration {
        let times = self.latest_writes().map(|write| write.took);
        times.max().unwrap_or_default()
    }

    /// The time of the running write, if it exceeds [`HUNG_FSYNC`].
    pub fn hung_for(&self) -> Option<Duration> {
        let running_for = self.recent.lock().running_since?.elapsed();
        (running_for > HUNG_FSYNC).then_some(running_for)
    }

    /// What a write takes lately, or the time of one that hangs. A single stall does not count. Zero for
    /// an idle disk.
    pub fn typical(&self) -> Duration {
        if let Some(hung_for) = self.hung_for() {
            return hung_for;
        }

        let mut newest_first = [Duration::ZERO; SAMPLES];
        let recent = self.recent.lock();
        for (time, write) in newest_first.iter_mut().zip(recent.finished.iter().rev()) {
            if write.began_at.elapsed() < SAMPLE_TTL {
                *time = write.took;
            }
        }
        drop(recent);

        let longest = newest_first.iter().max().copied().unwrap_or_default();
        let mean = (newest_first.iter().sum::<Duration>() - longest) / (SAMPLES as u32 - 1);

        let latest = &mut newest_first[..LATEST_SAMPLES];
        latest.sort_unstable();
        mean.max(latest[LATEST_SAMPLES / 2])
    }
}

impl Drop for FsyncTimer<'_> {
    fn drop(&mut self) {
        let mut recent = self.0.recent.lock();
        let Some(write) = recent.running_since.take().map(TimedWrite::since) else {
            return;
        };

        if recent.finished.len() == SAMPLES {
            recent.finished.pop_front();
        }
        recent.finished.push_back(write);
        self.0.seconds.observe(write.took.as_secs_f64());
    }
}

/// The finding about the disk of `owner`, if its `typical` fsync is slow.
#[must_use]
pub fn slow_disk(owner: &str, typical: Duration) -> Option<Finding> {
    (typical >= SLOW_FSYNC).then(|| Finding {
        level: Level::Warning,
        kind: FindingKind::StoreSlowDisk,
        subject: format!("disk of {owner}"),
        seen: format!(
            "the disk is slow: a write with its fsync takes {} ms",
            typical.as_millis()
        ),
        expected: format!(
            "less than {} ms, because an event is indexed only when it is durable",
            SLOW_FSYNC.as_millis()
        ),
        fix: "give the volume more IOPS or throughput, or move other writers off its disk; see \
                 docs/guides/operate/store.md#slow-disks"
            .to_owned(),
    })
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    async fn write(times: &FsyncTimes, writes: usize, each: Duration) {
        for _ in 0..writes {
            let _timer = times.start();
            advance(each).await;
        }
    }

    fn is_named(times: &FsyncTimes) -> bool {
        slow_disk("the store", times.typical()).is_some()
    }

    #[tokio::test(start_paused = true)]
    async fn slow_disk_is_a_finding_only_while_most_recent_writes_are_slow() {
        let times = FsyncTimes::default();

        write(&times, 2, SLOW_FSYNC).await;
        assert!(!is_named(&times), "two stalls are no slow disk");
        write(&times, 1, SLOW_FSYNC).await;
        assert!(is_named(&times));

        write(&times, 3, SLOW_FSYNC / 2).await;
        assert!(!is_named(&times), "the disk is fast again");

        write(&times, 5, SLOW_FSYNC).await;
        advance(SAMPLE_TTL).await;
        assert!(!is_named(&times), "the disk is idle");
    }

    #[tokio::test(start_paused = true)]
    async fn disk_that_stalls_at_every_third_write_is_slow_and_one_stall_is_not() {
        let times = FsyncTimes::default();
        let (stall, fast) = (Duration::from_millis(1_800), Duration::from_millis(2));

        write(&times, 1, 10 * stall).await;
        write(&times, 1, fast).await;
        assert!(!is_named(&times));

        for _ in 0..10 {
            write(&times, 1, stall).await;
            write(&times, 2, fast).await;
        }
        assert!(is_named(&times));

        write(&times, SAMPLES, fast).await;
        assert!(!is_named(&times));
    }

    #[tokio::test(start_paused = true)]
    async fn hung_disk_is_a_finding_before_its_write_ends() {
        let times = FsyncTimes::default();

        let _timer = times.start();
        advance(HUNG_FSYNC * 2).await;

        assert!(is_named(&times));
    }
}
