//! Asks an engine that seems to stand still whether it can generate, before it is called stalled.
//!
//! After a failed check, SGLang 1.0 says that it is not ready until another check passes. So a check
//! is repeated until it passes.

use std::time::Duration;

use tokio::time::sleep;

use crate::Engine;
use crate::health::GenerationCheck;

/// SGLang gives its verdict after 20 s.
const TIMEOUT: Duration = Duration::from_secs(30);
const PAUSE_AFTER_FAILURE: Duration = Duration::from_secs(1);

impl Engine {
    pub(super) async fn check_generation_when_asked(&self) {
        loop {
            self.check_generation.notified().await;
            let Some(path) = self.kind().and_then(|kind| kind.traits().generation_check) else {
                continue;
            };

            self.note_generation(GenerationCheck::Asked);
            while !self.has_final_answer(path).await {
                sleep(PAUSE_AFTER_FAILURE).await;
            }
        }
    }

    async fn has_final_answer(&self, path: &str) -> bool {
        let Ok(answer) = self.client.get(path, TIMEOUT).await else {
            return false;
        };

        let check = match answer.status.as_u16() {
            200 => GenerationCheck::Passed,
            500.. => GenerationCheck::Failed,
            _ => GenerationCheck::Unsupported,
        };
        self.note_generation(check);
        check != GenerationCheck::Failed
    }

    fn note_generation(&self, check: GenerationCheck) {
        self.observe(|health, now| health.generation_checked(check, now));
    }
}
