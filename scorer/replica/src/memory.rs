//! The memory that the indexes of several stores share.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use scorer_index::{IndexLimits, PrefixIndex};

/// One index's share of a memory limit for all indexes.
///
/// Half of the memory is reserved in equal parts, so that a small cluster has capacity however
/// large another one grows. Any index may borrow from the other half. A follower reads the others' usage
/// before every change, so the limit is exceeded by at most one change per index.
#[derive(Debug, Clone)]
pub(crate) struct MemoryShare {
    max_bytes: usize,
    /// Bytes in use, by index.
    used: Arc<[AtomicUsize]>,
    number: usize,
}

impl MemoryShare {
    pub(crate) fn alone(limits: IndexLimits) -> Self {
        Self {
            max_bytes: limits.max_bytes,
            used: Arc::new([AtomicUsize::new(0)]),
            number: 0,
        }
    }

    /// Equal shares for `count` indexes.
    pub(crate) fn of(limits: IndexLimits, count: usize) -> impl Iterator<Item = Self> {
        let used: Arc<[AtomicUsize]> = (0..count).map(|_| AtomicUsize::new(0)).collect();
        (0..count).map(move |number| Self {
            max_bytes: limits.max_bytes,
            used: Arc::clone(&used),
            number,
        })
    }

    pub(crate) fn limits(&self) -> IndexLimits {
        let reserved = self.max_bytes / (2 * self.used.len());

        let mut unborrowed = self.max_bytes - reserved * self.used.len();
        for (number, used) in self.used.iter().enumerate() {
            if number != self.number {
                let borrowed = used.load(Ordering::Relaxed).saturating_sub(reserved);
                unborrowed = unborrowed.saturating_sub(borrowed);
            }
        }
        IndexLimits {
            max_bytes: reserved + unborrowed,
        }
    }

    /// Runs `change` under the index's current limit, and publishes the new usage.
    pub(crate) fn within(&self, index: &PrefixIndex, change: impl FnOnce()) {
        if self.used.len() == 1 {
            return change();
        }
        index.set_limits(self.limits());
        change();
        self.used[self.number].store(index.bytes(), Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn allowed(share: &MemoryShare) -> usize {
        share.limits().max_bytes
    }

    #[test]
    fn single_index_gets_the_whole_memory_limit() {
        let shares: Vec<_> = MemoryShare::of(IndexLimits { max_bytes: 100 }, 1).collect();
        assert_eq!(allowed(&shares[0]), 100);
        shares[0].used[0].store(90, Ordering::Relaxed);
        assert_eq!(allowed(&shares[0]), 100, "its own use takes nothing away");
    }

    #[test]
    fn large_index_leaves_other_indexes_their_reserved_memory() {
        let shares: Vec<_> = MemoryShare::of(IndexLimits { max_bytes: 400 }, 2).collect();
        assert_eq!((allowed(&shares[0]), allowed(&shares[1])), (300, 300));

        shares[0].used[0].store(250, Ordering::Relaxed);
        assert_eq!(allowed(&shares[1]), 150);

        shares[0].used[0].store(300, Ordering::Relaxed);
        assert_eq!((allowed(&shares[0]), allowed(&shares[1])), (300, 100));

        shares[1].used[1].store(100, Ordering::Relaxed);
        assert_eq!(
            allowed(&shares[0]),
            300,
            "what is set aside is not borrowed"
        );
    }
}
