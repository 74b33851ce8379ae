//! Checks one engine's models, health and identity.

use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use common_engine::{
    CacheSize, EngineClient, EngineIdentity, EngineKind, ModelList, TlsFailureKind, is_denied,
    is_transient,
};
use http::StatusCode;
use tokio::time::{Instant, sleep, timeout};

use super::GAP_MIN;
use crate::Engine;
use crate::engine::ListOutcome;

const CHECK_INTERVAL: Duration = Duration::from_secs(2);
const CHECK_TIMEOUT: Duration = Duration::from_secs(3);
/// How often version and event sources are queried without a sign of a restart.
pub(super) const IDENTITY_INTERVAL: Duration = Duration::from_secs(30);

/// What one check of an engine leaves for the next.
#[derive(Default)]
struct EarlierChecks {
    /// The run of the engine for which the next three fields hold.
    run: u64,
    /// `None` unless the engine lacks a list of models.
    answers_only_health_checks: Option<bool>,
    lacks_paused_route: bool,
    missing_weights_routes: Vec<&'static str>,
    /// The last check found the port open again.
    was_refused: bool,
    has_answered: bool,
}

/// The statuses that a check has got. `None` stands for no answer, or no such query.
struct CheckHttpStatuses {
    models: Option<StatusCode>,
    health: Option<StatusCode>,
}

impl Engine {
    pub(super) async fn keep_checking(&self) {
        let mut earlier = EarlierChecks::default();
        let mut early_check = None;
        loop {
            self.check(&mut earlier).await;
            drop(early_check);

            self.identify().await;
            self.count_ranks().await;
            self.note_check();
            early_check = self.early_check.requested_or(self.next_check_due()).await;
        }
    }

    async fn next_check_due(&self) {
        let checked_at = Instant::now();
        sleep(GAP_MIN).await;

        let pause = (CHECK_INTERVAL - GAP_MIN).mul_f64(rand::random_range(0.8..1.0));
        loop {
            let is_wanted = timeout(pause, self.check_now.notified()).await.is_ok();
            if is_wanted || !self.is_checked_elsewhere(checked_at) {
                return;
            }
        }
    }

    async fn check(&self, earlier: &mut EarlierChecks) {
        let run = self.process.lock().run;
        if earlier.run != run {
            earlier.run = run;
            earlier.answers_only_health_checks = None;
            earlier.lacks_paused_route = false;
            earlier.missing_weights_routes.clear();
        }

        let began = Instant::now();
        let statuses = self.query_models_and_health().await;
        // An engine that hangs would not answer a handshake either.
        if statuses.models.is_some() || began.elapsed() < CHECK_TIMEOUT {
            self.check_tls(statuses.models).await;
        }
        self.detect_worker(statuses.models, earlier).await;

        // The list of models stands in for a health route that the engine lacks.
        let health_status = statuses
            .health
            .filter(|status| *status != StatusCode::NOT_FOUND);
        let Some(status) = health_status.or(statuses.models) else {
            return;
        };

        // The weights may have been replaced during a pause, so they are read before it ends.
        let traits = self.kind().unwrap_or_default().traits();
        if traits.paused.is_none() || earlier.lacks_paused_route {
            self.query_weights(earlier).await;
        }

        let is_paused =
            traits.unhealthy_is_paused && health_status == Some(StatusCode::SERVICE_UNAVAILABLE);
        self.observe(|health, now| {
            health.is_unhealthy = status.is_server_error() && !is_paused;
            // If the kind has a route that tells a pause, only that route ends the pause.
            health.is_paused = is_paused || (health.is_paused && traits.paused.is_some());
            health.reachability.heard(now);
        });

        // An earlier picker may have left SGLang with a failed check of whether it can generate.
        if is_paused && !earlier.has_answered {
            self.check_generation.notify_one();
        }
        earlier.has_answered = true;

        self.detect_restart_without_metrics(earlier);
        if let Some(path) = traits.paused
            && !earlier.lacks_paused_route
        {
            let is_paused = self.query_paused(path, earlier).await;
            self.query_weights(earlier).await;
            if let Some(is_paused) = is_paused {
                self.observe(|health, _| health.is_paused = is_paused);
            }
        }
    }

    /// `models` is the status of the list of models. vLLM's workers open no port, and so only their
    /// labels tell them from an engine that has not started.
    async fn detect_worker(&self, models: Option<StatusCode>, earlier: &mut EarlierChecks) {
        let found = &mut earlier.answers_only_health_checks;
        let is_worker = match models {
            Some(StatusCode::NOT_FOUND) => {
                if found.is_none() {
                    *found = self.answers_only_health_checks(CHECK_TIMEOUT).await;
                }
                *found == Some(true)
            }
            Some(status) if is_transient(status) => return,
            Some(_) => {
                *found = None;
                false
            }
            // A pod that is silent may have an API behind a firewall.
            None => {
                let has_closed_port = self.process.lock().was_refused;
                // A worker's server for health checks need not have the API's certificate.
                let lacks_tls = self.tls_fault() == Some(TlsFailureKind::Absent);
                (has_closed_port || lacks_tls)
                    && self.endpoint.is_worker_pod()
                    && self.models().is_none()
            }
        };
        self.set_worker(is_worker);
    }

    async fn query_models_and_health(&self) -> CheckHttpStatuses {
        if let Some(kind) = self.kind() {
            let (models, health) =
                tokio::join!(self.list_models(&self.client), self.query_health(kind));
            return CheckHttpStatuses { models, health };
        }

        // The list may tell the kind. It comes first, because SGLang's `/health` generates a token.
        let models = self.list_models(&self.client).await;
        let health = match models {
            Some(_) => self.query_health(self.kind().unwrap_or_default()).await,
            None => None,
        };
        CheckHttpStatuses { models, health }
    }

    async fn query_health(&self, kind: EngineKind) -> Option<StatusCode> {
        let path = kind.traits().health?;
        let answer = self.query(&self.client, path, CHECK_TIMEOUT).await.ok()?;
        self.note_chain(answer.status, &answer.headers);
        Some(answer.status)
    }

    /// Keeps the engine's list of models, and returns the answer's status.
    pub(crate) async fn list_models(&self, client: &EngineClient) -> Option<StatusCode> {
        let Ok(answer) = self.query(client, "/v1/models", CHECK_TIMEOUT).await else {
            self.got_no_list(ListOutcome::Unanswered);
            return None;
        };

        let status = answer.status;
        // Without an own key, a success may be for a client's key.
        if status == StatusCode::OK && self.shared.settings.has_key() {
            self.process.lock().wants_key = false;
        } else if is_denied(status) {
            self.note_key_wanted(status);
        }

        match ModelList::read(&answer.body).filter(|_| status == StatusCode::OK) {
            Some(models) => self.listed(models),
            None if is_transient(status) || is_denied(status) => {
                self.got_no_list(ListOutcome::Withheld);
            }
            None => self.got_no_list(ListOutcome::NoRoute),
        }
        Some(status)
    }

    fn note_key_wanted(&self, status: StatusCode) {
        let was_known = std::mem::replace(&mut self.process.lock().wants_key, true);
        if was_known {
            return;
        }

        self.shared.key_was_wanted.store(true, Relaxed);
        tracing::warn!(
            engine = %self.id.address,
            "GET /v1/models got {}: put the engine's API key into the file of \
             gateway.engine_key or epp.scrape.key_file",
            status.as_u16()
        );
    }

    /// An engine whose port was closed counts as restarted, unless its metrics can tell. An engine
    /// that has had metrics gets the time until the next check to show them again.
    fn detect_restart_without_metrics(&self, earlier: &mut EarlierChecks) {
        let has_no_metrics =
            self.last_load().is_none() || (earlier.was_refused && self.load().is_none());
        earlier.was_refused = self.process.lock().was_refused;

        if earlier.was_refused && has_no_metrics {
            earlier.was_refused = false;
            self.process.lock().was_refused = false;
            self.replaced();
        }
        if self.last_load().is_none() {
            self.process.lock().seen_at = Some(Instant::now());
        }
    }

    /// This query goes to the engine's core and waits for the end of a step. So a timeout does not
    /// count against the engine.
    async fn query_paused(&self, path: &str, earlier: &mut EarlierChecks) -> Option<bool> {
        let answer = self
            .client
            .get(path, self.shared.settings.timeout)
            .await
            .ok()?;
        if is_transient(answer.status) || is_denied(answer.status) {
            return None;
        }

        let body = serde_json::from_slice::<serde_json::Value>(&answer.body).ok();
        let is_paused = body.and_then(|body| body["is_paused"].as_bool());
        earlier.lacks_paused_route = is_paused.is_none();
        Some(is_paused == Some(true))
    }

    /// Weights can be replaced while an engine runs, so every check asks. Without an answer, the last
    /// one holds.
    async fn query_weights(&self, earlier: &mut EarlierChecks) {
        let routes: &[&'static str] = match self.kind() {
            // vLLM 0.36 has this route only where it can be paused.
            Some(EngineKind::Vllm) if !earlier.lacks_paused_route => &["/weight_info"],
            // SGLang shares KV cache only between its roles.
            Some(EngineKind::Sglang) | None if self.may_have_role() => {
                &["/model_info", "/get_model_info"]
            }
            _ => &[],
        };

        for &route in routes {
            if earlier.missing_weights_routes.contains(&route) {
                continue;
            }
            let Ok(answer) = self.client.get(route, self.shared.settings.timeout).await else {
                return;
            };
            if answer.status == StatusCode::NOT_FOUND {
                earlier.missing_weights_routes.push(route);
                continue;
            }

            // An engine that always denies access has said all that it can say.
            let keeps_known = is_denied(answer.status) && self.has_known_weights();
            if !is_transient(answer.status) && !keeps_known {
                self.take_reported_weights(earlier.run, serde_json::from_slice(&answer.body).ok());
            }
            return;
        }
        self.take_reported_weights(earlier.run, None);
    }

    fn may_have_role(&self) -> bool {
        self.endpoint.role().is_some() || self.has_unlisted_role()
    }

    /// Queries the identity if it may have changed.
    async fn identify(&self) {
        let kind = self.kind();
        let (run, known) = {
            let process = self.process.lock();
            let is_old = |identified_at: Instant| identified_at.elapsed() >= IDENTITY_INTERVAL;
            let known_kind = process.identity.as_ref().map(|identity| identity.kind);
            let has_other_kind = kind.is_some() && kind != known_kind;
            if !process.identified_at.is_none_or(is_old) && !has_other_kind {
                return;
            }
            (process.run, process.identity.clone())
        };
        let known = known.unwrap_or_else(|| EngineIdentity {
            kind: kind.unwrap_or_default(),
            ..EngineIdentity::default()
        });

        let answer = if self.answers() {
            self.client.identify(kind, &known).await.ok()
        } else {
            None
        };

        // After a restart during the query, the answer may be the old process's.
        let mut process = self.process.lock();
        let answer = answer.filter(|_| process.run == run);
        let is_complete = answer.as_ref().is_some_and(|answer| answer.is_complete);
        process.identified_at = is_complete.then(Instant::now);
        process.has_told_identity |= answer.is_some();

        let identity = answer
            .map(|answer| answer.identity)
            .or_else(|| process.identity.clone())
            .unwrap_or(known);
        let has_reported_name = is_complete || identity.served_name.is_some();
        // After a resize, SGLang does not reuse the blocks that the index lists. Its matches are then upper
        // bounds, like those of a hybrid cache.
        process.has_hybrid_cache |= is_complete && identity.is_resized;
        if process.identity.as_ref() != Some(&identity) {
            // A size that was read by another layout may be too small, and would have the index swept.
            let layout = process
                .identity
                .as_ref()
                .map_or_default(|known| known.metrics);
            if layout != identity.metrics {
                process.cache_size = CacheSize::default();
            }
            process.identity = Some(identity);
            self.shared.description_changed();
        }
        if has_reported_name {
            self.take_served_name(&mut process);
        }
    }
}
