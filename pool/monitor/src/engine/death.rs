//! The evidence that a request has killed an engine: it was alive before, and has died since.

use tokio::time::Instant;

use crate::health::SILENT_AFTER;
use crate::{Cause, Engine};

impl Engine {
    /// When the engine was last found to have crashed or hung. Failing requests alone is neither.
    pub fn died_at(&self) -> Option<Instant> {
        *self.died_at.lock()
    }

    /// Asks the engine at once. The monitor's last verdict may predate the failure of the engine's host.
    pub async fn proves_alive(&self) -> bool {
        if is_death(self.cause()) {
            return false;
        }

        let traits = self.kind().unwrap_or_default().traits();
        let path = traits.health.unwrap_or("/v1/models");
        let answer = self.client.get(path, SILENT_AFTER).await;
        answer.is_ok_and(|answer| !answer.status.is_server_error())
    }

    pub(super) fn note_death(&self, before: Option<Cause>, cause: Option<Cause>, now: Instant) {
        if is_death(cause) && !is_death(before) {
            *self.died_at.lock() = Some(now);
        }
    }
}

fn is_death(cause: Option<Cause>) -> bool {
    matches!(
        cause,
        Some(Cause::Unhealthy | Cause::Unreachable | Cause::NoAnswer | Cause::NoProgress)
    )
}
