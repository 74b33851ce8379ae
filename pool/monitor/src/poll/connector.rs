//! Reads the KV connector from a vLLM's configuration, once for each run of the engine.
//!
//! The answer may take many seconds, so no check waits for it.

use std::time::Duration;

use common_engine::{EngineKind, KvConnector};
use tokio::time::sleep;

use crate::Engine;

/// How often the task looks for a new run.
const WATCH_INTERVAL: Duration = Duration::from_millis(250);
const RETRY_AFTER: Duration = Duration::from_secs(10);

impl Engine {
    /// Ends at once for an engine that has no role in disaggregated prefill.
    pub(super) async fn watch_connector(&self) {
        if self.endpoint.role().is_none() {
            return;
        }

        let mut asked_run = None;
        loop {
            sleep(WATCH_INTERVAL).await;
            let run = self.process.lock().run;
            if asked_run == Some(run) || !self.may_have_other_connector() {
                continue;
            }

            // Until the answer, the connector of the last run holds. It may have ended that run.
            match self.client.configured_connector().await {
                Ok(connector) => {
                    self.process.lock().configured_connector = connector;
                    asked_run = Some(run);
                }
                Err(_) => sleep(RETRY_AFTER).await,
            }
        }
    }

    fn may_have_other_connector(&self) -> bool {
        let shows_nixl = self
            .last_load()
            .is_some_and(|sample| sample.connector == KvConnector::Nixl);
        self.kind() == Some(EngineKind::Vllm) && self.answers() && !shows_nixl
    }
}
