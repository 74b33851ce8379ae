//! Makes sure that this picker reaches some engine itself.
//!
//! A picker that takes [shared samples](super::sharing) queries few engines, or none. If it were cut
//! off from all engines, the other pickers' samples would keep them up and the gateway healthy. So a
//! picker that no engine has answered for a while asks one engine, and all of them if that one does
//! not answer. An engine that fails the query takes no shared samples, and is judged as by a lone
//! picker.
//!
//! A picker that reads an engine sends no such query. Any other sends one cheap query in
//! [`OWN_ANSWER_TTL`], to each engine in turn.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use tokio::time::{Instant, sleep};

use crate::{Engine, Engines};

/// How long one engine's answer shows that this picker reaches the pool.
const OWN_ANSWER_TTL: Duration = Duration::from_secs(4);

const TICK: Duration = Duration::from_millis(500);

impl Engines {
    pub(super) async fn keep_verifying_reach(&self) {
        loop {
            sleep(TICK).await;
            self.verify_reach(Instant::now()).await;
        }
    }

    pub(crate) async fn verify_reach(&self, now: Instant) {
        let mut presumed_reachable = Vec::new();
        for engine in &self.current().engines {
            let Some(answered_at) = engine.healthy_answer_at() else {
                continue;
            };
            if now.saturating_duration_since(answered_at) < OWN_ANSWER_TTL {
                return;
            }
            presumed_reachable.push((answered_at, Arc::clone(engine)));
        }

        presumed_reachable.sort_by_key(|(answered_at, _)| *answered_at);
        let Some(((_, longest_unasked), others)) = presumed_reachable.split_first() else {
            return;
        };
        if !longest_unasked.is_reachable().await {
            join_all(others.iter().map(|(_, engine)| engine.is_reachable())).await;
        }
    }
}

impl Engine {
    /// When the engine last answered this picker. `None` if a query has failed since, or if the engine
    /// is unhealthy: reaching only that engine would serve no request.
    fn healthy_answer_at(&self) -> Option<Instant> {
        self.observe(|health, _| {
            health
                .reachability
                .answered_at()
                .filter(|_| !health.is_unhealthy)
        })
    }

    /// Every kind of engine lists its models without work for its core. Any status will do.
    async fn is_reachable(&self) -> bool {
        let timeout = self.shared.settings.timeout;
        let answer = self.query(&self.client, "/v1/models", timeout).await;

        if answer.is_ok() {
            self.observe(|health, now| health.reachability.heard(now));
        }
        answer.is_ok()
    }
}
