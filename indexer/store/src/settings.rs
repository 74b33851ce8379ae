//! Settings of the state and of the embedded store, and validation that all stores share.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use indexer_state::StateLimits;
use proto_model::Rules;

use crate::agreement::ConfigurationOffer;
use crate::capacity::MemoryCapacity;

/// Limits of the state and of its watchers.
#[derive(Debug, Clone)]
pub struct StateSettings {
    /// Once the history has a configuration, `blocks` is only what this process asks for.
    pub limits: StateLimits,
    /// `store.blocks` is unset, so the store's memory may call for less than `limits.blocks`.
    pub has_default_blocks: bool,
    /// Reads this process's memory limit, which may change while it runs. Gives `None` if that
    /// memory is not the store's.
    pub read_capacity: fn() -> Option<MemoryCapacity>,
    /// Bytes of recent deltas that are always kept. A watcher that resumes from before the oldest
    /// delta gets a snapshot.
    pub ring_bytes: usize,
    /// Beyond `ring_bytes`, deltas are kept for this long, unless a snapshot would be smaller.
    pub ring_time: Duration,
    /// Neither `ring_time` nor a slow watcher lets the deltas grow beyond this.
    pub ring_bytes_max: usize,
    /// Drops deltas as soon as the first watcher has applied them, until a second watch begins. This
    /// suits a store in its scorer's process, which mostly has no other reader.
    pub expects_one_watch: bool,
    /// How long a watch may be idle before it sends a heartbeat.
    pub heartbeat: Duration,
    /// Watches open at a time. One more ends at once with `Unavailable`.
    pub watchers_max: usize,
}

impl Default for StateSettings {
    fn default() -> Self {
        Self {
            limits: StateLimits::default(),
            has_default_blocks: false,
            read_capacity: || None,
            ring_bytes: 64 << 20,
            ring_time: Duration::ZERO,
            ring_bytes_max: usize::MAX,
            expects_one_watch: false,
            heartbeat: Duration::from_secs(1),
            watchers_max: 1024,
        }
    }
}

impl StateSettings {
    #[must_use]
    pub fn offer(&self) -> ConfigurationOffer {
        ConfigurationOffer {
            rules: Rules::NEWEST,
            blocks: self.limits.blocks as u64,
            is_default: self.has_default_blocks,
            capacity: (self.read_capacity)().map(|capacity| capacity.blocks),
        }
    }
}

#[derive(Debug, Clone)]
pub struct EmbeddedSettings {
    pub state: StateSettings,
    /// Largest batch accepted, in bytes as [`batch_weight`](crate::batch_weight) counts them.
    /// Larger ones are refused with `TooLarge`.
    pub batch_bytes_max: usize,
}

impl Default for EmbeddedSettings {
    fn default() -> Self {
        Self {
            state: StateSettings::default(),
            batch_bytes_max: 8 << 20,
        }
    }
}

/// Settings of an embedded store on a disk.
#[derive(Debug, Clone)]
pub struct JournalSettings {
    /// A journal longer than this and than the newest snapshot is replaced by a snapshot, in bytes.
    /// Longer means less writing and a slower start.
    pub journal_bytes: u64,
    /// Batches waiting for the disk; one more makes `append` wait.
    pub queue: usize,
    /// Counts the bytes read while the store opens.
    pub progress: LoadProgress,
}

impl Default for JournalSettings {
    fn default() -> Self {
        Self {
            journal_bytes: 256 << 20,
            queue: 256,
            progress: LoadProgress::default(),
        }
    }
}

/// How much of its files a starting store has read. Clones share the counters.
#[derive(Debug, Clone, Default)]
pub struct LoadProgress {
    bytes: Arc<LoadedBytes>,
}

#[derive(Debug, Default)]
struct LoadedBytes {
    expected: AtomicU64,
    read: AtomicU64,
}

impl LoadProgress {
    /// Adds to the bytes expected.
    pub fn plan(&self, bytes: u64) {
        self.bytes.expected.fetch_add(bytes, Ordering::Relaxed);
    }

    /// Adds to the bytes read.
    pub fn add(&self, bytes: u64) {
        self.bytes.read.fetch_add(bytes, Ordering::Relaxed);
    }
}

impl fmt::Display for LoadProgress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let expected = self.bytes.expected.load(Ordering::Relaxed);
        let read = self.bytes.read.load(Ordering::Relaxed).min(expected);
        if expected == 0 {
            return f.write_str("opening the store");
        }

        let percent = read.saturating_mul(100) / expected;
        let megabytes = expected / 1_000_000;
        write!(f, "reading the store: {percent} % of {megabytes} MB")
    }
}

/// Settings that cannot work.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{}", errors.join("; "))]
pub struct InvalidSettings {
    /// One sentence per error: the setting, its value, and what is valid.
    pub errors: Vec<String>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn load_progress_is_shown_in_percent() {
        let progress = LoadProgress::default();
        assert_eq!(progress.to_string(), "opening the store");
        progress.plan(80_000_000);
        let reader = progress.clone();
        reader.add(20_000_000);
        assert_eq!(progress.to_string(), "reading the store: 25 % of 80 MB");
    }
}
