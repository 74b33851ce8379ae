//! The queue of the prompts that are scored on blocking threads. It admits them by slots and by memory.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::task::yield_now;
use tokio::time::timeout_at;

use super::arrival::QueryArrival;
use super::queue::{SizeFairQueryQueue, ThreadPermit};
use crate::error::OverloadCause;

const MIB: usize = 1 << 20;

#[derive(Debug, Clone, Copy)]
pub(crate) struct PromptSize {
    pub(crate) bytes: usize,
    /// The most that scoring the prompt can take.
    pub(crate) memory_bytes: usize,
}

#[derive(Debug)]
pub(super) struct LargePrompts {
    pub(super) queue: Arc<SizeFairQueryQueue>,
    /// Prompts of up to this much memory fit into all slots at once, and wait for no larger one.
    mib_per_slot: usize,
    /// One permit for each MiB of the larger prompts. One that exceeds them all takes them all.
    memory: Arc<Semaphore>,
    memory_mib: usize,
}

/// Permission to score a large prompt, until this is dropped.
#[derive(Debug)]
pub(crate) struct LargePromptPermit {
    _slot: ThreadPermit,
    _memory: Option<OwnedSemaphorePermit>,
}

impl LargePrompts {
    /// `queue` has `slots`. The prompts that fit into a slot take at most `memory_bytes` together,
    /// and so do the larger ones.
    pub(super) fn new(queue: Arc<SizeFairQueryQueue>, slots: usize, memory_bytes: usize) -> Self {
        let memory_mib = (memory_bytes / MIB).clamp(1, u32::MAX as usize);
        Self {
            queue,
            mib_per_slot: memory_mib / slots.max(1),
            memory: Arc::new(Semaphore::new(memory_mib)),
            memory_mib,
        }
    }

    pub(super) async fn admit(
        &self,
        size: PromptSize,
        arrival: QueryArrival,
    ) -> Result<LargePromptPermit, OverloadCause> {
        let reservation = self.queue.bytes.reserve(size.bytes, arrival.patience)?;
        let memory = self.wait_for_memory(size.memory_bytes);
        let memory = match arrival.latest_start(Duration::ZERO) {
            Some(latest) => timeout_at(latest, memory)
                .await
                .map_err(|_| OverloadCause::Deadline)?,
            None => memory.await,
        };

        let waiting = self.queue.join(reservation, arrival.at_next_queue())?;
        let slot = waiting.into_slot().await?;

        // Reading the sockets goes first, because the blocking thread competes for the same cores.
        yield_now().await;
        Ok(LargePromptPermit {
            _slot: slot,
            _memory: memory,
        })
    }

    async fn wait_for_memory(&self, bytes: usize) -> Option<OwnedSemaphorePermit> {
        let mib = bytes.div_ceil(MIB);
        if mib <= self.mib_per_slot {
            return None;
        }

        let permits = mib.min(self.memory_mib) as u32;
        let memory = Arc::clone(&self.memory);
        // The semaphore is never closed.
        memory.acquire_many_owned(permits).await.ok()
    }
}

#[cfg(test)]
mod tests {
    use common_server::metrics::Histogram;
    use tokio::time::timeout;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn prompt_that_exceeds_the_memory_waits_without_holding_up_smaller_ones() {
        let queue = SizeFairQueryQueue::new(4, 100, 256 * MIB, Histogram::new([1.0]));
        let prompts = LargePrompts::new(queue, 4, 128 * MIB);
        let size = |bytes| PromptSize {
            bytes,
            memory_bytes: 50 * bytes,
        };
        let admit = |bytes| prompts.admit(size(bytes), QueryArrival::now(None));
        let patience = Duration::from_secs(1);

        let first = admit(8 * MIB).await.unwrap();
        let mut second = Box::pin(admit(8 * MIB));
        assert!(timeout(patience, &mut second).await.is_err());
        assert!(matches!(timeout(patience, admit(MIB / 2)).await, Ok(Ok(_))));

        let impatient = prompts.admit(size(2 * MIB), QueryArrival::now(Some(patience)));
        assert_eq!(impatient.await.err(), Some(OverloadCause::Deadline));

        drop(first);
        assert!(matches!(timeout(patience, second).await, Ok(Ok(_))));
    }
}
