//! Permits whose limit can change while some of them are held.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

pub(crate) struct ResizableSemaphore {
    /// Only counts the held permits, because a semaphore cannot shrink below their number.
    counter: Arc<Semaphore>,
    limit: AtomicUsize,
}

impl ResizableSemaphore {
    pub(crate) fn new(limit: usize) -> Self {
        Self {
            counter: Arc::new(Semaphore::new(Semaphore::MAX_PERMITS)),
            limit: AtomicUsize::new(limit),
        }
    }

    pub(crate) fn get(&self) -> usize {
        self.limit.load(Ordering::Relaxed)
    }

    /// Held permits stay valid, and count against the new limit.
    pub(crate) fn set(&self, limit: usize) {
        self.limit.store(limit, Ordering::Relaxed);
    }

    pub(crate) fn try_acquire(&self, permits: u32) -> Option<OwnedSemaphorePermit> {
        let limit = self.get();
        while self.held() + permits as usize <= limit {
            let acquired = Arc::clone(&self.counter)
                .try_acquire_many_owned(permits)
                .ok()?;

            // Another thread may have taken the last permits meanwhile.
            if self.held() <= limit {
                return Some(acquired);
            }
        }
        None
    }

    pub(crate) fn held(&self) -> usize {
        Semaphore::MAX_PERMITS - self.counter.available_permits()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn held_permits_count_against_a_changed_limit() {
        let limit = ResizableSemaphore::new(3);
        let two = limit.try_acquire(2).unwrap();
        let one = limit.try_acquire(1).unwrap();
        assert!(limit.try_acquire(1).is_none());

        limit.set(1);
        drop(two);
        assert!(limit.try_acquire(1).is_none());

        limit.set(5);
        assert!(limit.try_acquire(5).is_none());
        drop(one);
        assert!(limit.try_acquire(5).is_some());
    }
}
