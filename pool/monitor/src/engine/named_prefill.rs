//! Notices a prefill engine that requests name in a header, and that never gets their prompts.
//!
//! A sidecar of the decode engine has to act on that header. Without one every request still succeeds,
//! so only the prefill engine's metrics show the mistake.

use std::time::Duration;

use tokio::time::Instant;

use crate::Engine;

/// A single request may fail before its prompt reaches the prefill engine.
const REQUESTS_MIN: u32 = 3;

/// The time for a prompt to reach the engine, and to show in its metrics.
const WORK_SHOWS_WITHIN: Duration = Duration::from_secs(5);

/// The requests that have named an engine since its metrics last showed work.
#[derive(Debug, Default)]
pub(super) struct UnusedPrefillDetector {
    requests: u32,
    /// A sample from after this time should show work.
    work_due_at: Option<Instant>,
}

impl Engine {
    /// A request's header names this engine as its prefill engine.
    pub fn named_for_prefill(&self) {
        let mut named = self.named_prefill.lock();
        named.requests = named.requests.saturating_add(1);
        if named.requests == REQUESTS_MIN {
            named.work_due_at = Some(Instant::now() + WORK_SHOWS_WITHIN);
        }
    }

    /// Whether several requests have named this prefill engine, and it has been idle ever since.
    pub fn is_bypassed_for_prefill(&self) -> bool {
        let work_due_at = self.named_prefill.lock().work_due_at;
        work_due_at
            .zip(self.load())
            .is_some_and(|(due_at, sample)| {
                let has_requests = sample.load.running > 0 || sample.load.waiting > 0;
                sample.sampled_at >= due_at && !has_requests
            })
    }
}
