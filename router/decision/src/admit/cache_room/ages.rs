//! Remembers how long a refused request has waited for room in the KV caches, so that its retry does not begin
//! the wait again.
//!
//! For example, a request waits for 30 s and is refused. Its client retries 5 s later, and the retry counts as
//! having waited for 35 s. A retry may reach any picker, so pickers send these waiting times to each other.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use proto_api::v1::{AgeNews, PickerNews};
use quick_cache::unsync::Cache;
use router_cost::WAIT_MAX;
use tokio::time::Instant;

use crate::hash::RetriedRequestHash;
use crate::updates::{ChangesLost, LiveViewTopic, UpdateOrigin};

/// A request that is not tried again within this time begins a new wait.
const RETRY_WITHIN: Duration = Duration::from_secs(120);

/// Limits the requests that are remembered, and those in one update.
const REQUESTS_MAX: usize = 16_384;

#[derive(Clone)]
pub(in crate::admit) struct RefusedRequestAges(Arc<Mutex<RefusedWaitTable>>);

struct RefusedWaitTable {
    by_request: Cache<RetriedRequestHash, RefusedRequestTimes>,
    /// What the other pickers have yet to learn.
    updates: Vec<AgeNews>,
}

#[derive(Clone, Copy)]
struct RefusedRequestTimes {
    first_held_at: Instant,
    refused_at: Instant,
}

impl Default for RefusedRequestAges {
    fn default() -> Self {
        Self(Arc::new(Mutex::new(RefusedWaitTable {
            by_request: Cache::new(REQUESTS_MAX),
            updates: Vec::new(),
        })))
    }
}

impl RefusedRequestAges {
    pub(in crate::admit) fn first_held_at(&self, request: RetriedRequestHash) -> Option<Instant> {
        let refusal = *self.0.lock().by_request.get(&request)?;
        (refusal.refused_at.elapsed() < RETRY_WITHIN).then_some(refusal.first_held_at)
    }

    /// A try has ended without reaching an engine.
    pub(in crate::admit) fn note_refused(
        &self,
        request: RetriedRequestHash,
        first_held_at: Instant,
    ) {
        let mut state = self.0.lock();
        state.remember(request, first_held_at);

        let waited_ms = first_held_at.elapsed().as_millis() as u64;
        state.add_update(request, waited_ms.max(1));
    }

    pub(in crate::admit) fn note_admitted(&self, request: RetriedRequestHash) {
        let mut state = self.0.lock();
        if state.by_request.remove(&request).is_some() {
            state.add_update(request, 0);
        }
    }
}

impl RefusedWaitTable {
    fn remember(&mut self, request: RetriedRequestHash, first_held_at: Instant) {
        let refusal = RefusedRequestTimes {
            first_held_at,
            refused_at: Instant::now(),
        };
        self.by_request.insert(request, refusal);
    }

    fn add_update(&mut self, request: RetriedRequestHash, waited_ms: u64) {
        if self.updates.len() < REQUESTS_MAX {
            self.updates.push(AgeNews {
                request: request.0,
                waited_ms,
            });
        }
    }
}

impl LiveViewTopic for RefusedRequestAges {
    fn write_changes(&mut self, update: &mut PickerNews) -> Result<(), ChangesLost> {
        update.ages = std::mem::take(&mut self.0.lock().updates);
        Ok(())
    }

    fn discard_changes(&mut self) {
        self.0.lock().updates.clear();
    }

    /// A picker that joins learns of each request at its next refusal.
    fn write_whole(&mut self, _update: &mut PickerNews) {}

    fn read(&mut self, update: &PickerNews, _origin: UpdateOrigin) {
        for age in &update.ages {
            let request = RetriedRequestHash(age.request);
            let mut state = self.0.lock();
            if age.waited_ms == 0 {
                state.by_request.remove(&request);
                continue;
            }

            let now = Instant::now();
            let waited = Duration::from_millis(age.waited_ms).min(WAIT_MAX);
            state.remember(request, now.checked_sub(waited).unwrap_or(now));
        }
    }

    /// The clients of a picker that is gone try again at the others.
    fn end_part(&mut self, _picker: u64) {}
}
