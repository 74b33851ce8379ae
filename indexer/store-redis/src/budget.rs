//! Divides Redis's `maxmemory`, so that the next checkpoint always fits.
//!
//! ```text
//!  │ reserve │ the active checkpoint │ the stream after it │ the next checkpoint │
//! ```
//!
//! The last part fits the largest checkpoint of a full index. Between checkpoints it holds the entries
//! that the active checkpoint covers, which only slow readers need. The stream gets what is left.
//!
//! The stream takes at most a quarter of `maxmemory`.

use indexer_store::MemoryCapacity;

use crate::settings::CheckpointSettings;

/// For an empty server and its clients' buffers. A sixteenth of `maxmemory` is added.
const RESERVED_BYTES: u64 = 4 << 20;

/// A block takes 17 bytes in a checkpoint, and 11 more during a revalidation. In a full store, all
/// blocks may be in one.
const CHECKPOINT_BLOCK_BYTES: u64 = 28;

/// Two such checkpoints, and a short stream between them.
const BLOCK_BYTES: u64 = 2 * CHECKPOINT_BLOCK_BYTES + 8;

/// The bytes of checkpoints and batches that fit.
fn usable_bytes(maxmemory: u64) -> u64 {
    let reserved = (RESERVED_BYTES + maxmemory / 16).min(maxmemory / 2);

    // jemalloc rounds an allocation up by as much as a quarter.
    (maxmemory - reserved) / 5 * 4
}

/// The bytes of batches that fit beside the active checkpoint and the next one. Some events still
/// fit if the index is too large.
fn stream_room(maxmemory: u64, checkpoint_bytes: u64) -> u64 {
    let usable = usable_bytes(maxmemory);
    let next_bytes = checkpoint_bytes.max(capacity(maxmemory).blocks * CHECKPOINT_BLOCK_BYTES);

    let left = usable.saturating_sub(checkpoint_bytes.saturating_add(next_bytes));
    left.clamp(usable / 8, usable / 3)
}

pub(crate) fn capacity(maxmemory: u64) -> MemoryCapacity {
    MemoryCapacity {
        bytes: maxmemory,
        blocks: (usable_bytes(maxmemory) / BLOCK_BYTES).max(1),
        advice: "raise Redis's maxmemory",
    }
}

/// Thresholds for the bytes of batches beyond the active checkpoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct UncheckpointedByteLimits {
    /// Above this, the next checkpoint is written.
    pub(crate) due: u64,
    /// Above this, appends are refused.
    pub(crate) most: u64,
    /// Whether the entries for slow readers fit beside the next checkpoint.
    pub(crate) keeps_covered: bool,
}

impl UncheckpointedByteLimits {
    /// `checkpoint_bytes` is the size of the active checkpoint.
    pub(crate) fn new(
        settings: &CheckpointSettings,
        maxmemory: Option<u64>,
        checkpoint_bytes: u64,
    ) -> Self {
        let two_checkpoints = checkpoint_bytes.saturating_mul(2);
        let due = settings.stream_bytes_min.max(checkpoint_bytes);
        let most = settings.stream_bytes_max.max(two_checkpoints);
        let room = maxmemory.map_or(u64::MAX, |bytes| stream_room(bytes, checkpoint_bytes));

        Self {
            due: due.min(room / 2),
            most: most.min(room),
            keeps_covered: most.saturating_add(two_checkpoints) <= room,
        }
    }

    /// Above this, no process seems to write checkpoints.
    pub(crate) fn overdue(self) -> u64 {
        self.due.midpoint(self.most)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checkpoint_becomes_due_then_overdue_as_the_stream_grows() {
        let settings = CheckpointSettings {
            stream_bytes_min: 100,
            stream_bytes_max: 300,
            ..CheckpointSettings::default()
        };
        let thresholds = |checkpoint_bytes| {
            let limits = UncheckpointedByteLimits::new(&settings, None, checkpoint_bytes);
            assert!(limits.keeps_covered);
            [limits.due, limits.overdue(), limits.most]
        };

        assert_eq!(thresholds(0), [100, 200, 300]);
        assert_eq!(thresholds(500), [500, 750, 1000]);
    }

    #[test]
    fn next_checkpoint_of_a_full_index_fits_beside_the_longest_stream() {
        for maxmemory in (24..38).map(|power| 1_u64 << power) {
            let full = capacity(maxmemory).blocks * CHECKPOINT_BLOCK_BYTES;

            for active in [0, full / 10, full / 2, full] {
                let limits = UncheckpointedByteLimits::new(
                    &CheckpointSettings::default(),
                    Some(maxmemory),
                    active,
                );
                let covered = if limits.keeps_covered { 2 * active } else { 0 };

                let values = active + covered + limits.most + full;
                assert!(values + values / 4 < maxmemory, "{maxmemory}: {limits:?}");
                assert!(limits.due < limits.overdue() && limits.overdue() < limits.most);
            }
        }
    }
}
