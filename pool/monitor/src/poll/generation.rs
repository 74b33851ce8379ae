//! Asks an engine that seems to stand still whether it can generate, before it is called stalled.
//!
//! After a failed check, SGLang 1.0 says that it is not ready until another check passes. So a check
//! is repeated until it passes, also if that unreadiness has taken the engine out of the pool.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use common_engine::is_transient;
use tokio::time::{Instant, sleep};

use crate::Engine;
use crate::health::TestGenerationStatus;

/// SGLang gives its verdict after 20 s.
const TIMEOUT: Duration = Duration::from_secs(30);
const PAUSE_AFTER_FAILURE: Duration = Duration::from_secs(1);
/// For how long an engine that has left the pool is still asked.
const REMOVED_FOR_MAX: Duration = Duration::from_secs(10 * 60);

impl Engine {
    pub(super) async fn check_generation_when_asked(self: &Arc<Self>) {
        loop {
            self.check_generation.notified().await;
            let Some(path) = self.kind().and_then(|kind| kind.traits().generation_check) else {
                continue;
            };

            self.note_generation(TestGenerationStatus::Asked);
            let _ = tokio::spawn(Arc::clone(self).ask_until_answered(path)).await;
        }
    }

    async fn ask_until_answered(self: Arc<Self>, path: &str) {
        let mut member_at = Instant::now();
        while member_at.elapsed() < REMOVED_FOR_MAX && !self.has_final_answer(path).await {
            sleep(PAUSE_AFTER_FAILURE).await;
            if !self.is_removed.load(Relaxed) {
                member_at = Instant::now();
            }
        }
    }

    async fn has_final_answer(&self, path: &str) -> bool {
        let Ok(answer) = self.client.get(path, TIMEOUT).await else {
            return false;
        };

        let check = match answer.status.as_u16() {
            200 => TestGenerationStatus::Passed,
            500.. => TestGenerationStatus::Failed,
            _ if is_transient(answer.status) => return false,
            _ => TestGenerationStatus::Unsupported,
        };
        self.note_generation(check);
        check != TestGenerationStatus::Failed
    }

    fn note_generation(&self, check: TestGenerationStatus) {
        self.observe(|health, now| health.generation_checked(check, now));
    }
}
