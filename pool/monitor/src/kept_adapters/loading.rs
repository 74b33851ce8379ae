//! Gives one engine the kept adapters that it lacks.
//!
//! An engine gets an adapter once in each of its runs. So the picker does not undo an operator's unload at that
//! engine, or the engine's own eviction.

use std::sync::Arc;
use std::time::Duration;

use common_engine::{Action, Bytes};
use common_server::finding::{Finding, FindingKind, Level};
use http::header::CONTENT_TYPE;
use http::{Request, StatusCode};
use tokio::time::{Instant, sleep};

use super::commands::OPTIONS;
use super::{AdapterCommandRecord, KeptAdapter, WATCH_INTERVAL};
use crate::Engine;
use crate::engines::administer_one;

/// An engine may have to download the adapter.
const LOAD_TIMEOUT: Duration = Duration::from_secs(10 * 60);
const BACKOFF_MIN: Duration = Duration::from_secs(2);
const BACKOFF_MAX: Duration = Duration::from_secs(60);

struct PendingAdapterLoad {
    record: Arc<AdapterCommandRecord>,
    due_at: Instant,
    backoff: Duration,
    failure: Option<String>,
}

impl Engine {
    pub(crate) async fn keep_adapters_loaded(&self) {
        // Most pools have no kept adapters, and pay for neither a timer nor the large future.
        let mut table = self.shared.kept_adapters.subscribe();
        let has_records = table.wait_for(|table| table.changes > 0).await.is_ok();
        if has_records {
            loop {
                Box::pin(self.load_until_restart()).await;
            }
        }
    }

    /// An unload may come before the engine's task has seen the load.
    pub(super) fn note_unload(&self, record: &Arc<AdapterCommandRecord>) {
        let table = self.shared.kept_adapters.borrow();
        let unloaded = &mut self.process.lock().unloaded_adapters;
        unloaded.retain(|earlier| earlier != record && table.is_current(earlier));
        unloaded.push(Arc::clone(record));
    }

    async fn load_until_restart(&self) {
        let run = self.process.lock().run;
        let mut table = self.shared.kept_adapters.subscribe();
        let mut cursor = 0;
        let mut pending = Vec::new();
        let mut has_fresh_list = false;

        loop {
            // With the jitter, other pickers mostly find the work done.
            let pause = WATCH_INTERVAL.mul_f64(rand::random_range(0.5..1.5));
            sleep(pause).await;
            if self.process.lock().run != run {
                return;
            }
            if self.is_down() || !self.takes_requests() || self.models().is_none() {
                continue;
            }

            // The known list may be that of the run before.
            has_fresh_list =
                has_fresh_list || self.list_models(&self.client).await == Some(StatusCode::OK);
            if !has_fresh_list || self.awaits_served_name() {
                continue;
            }

            pending.extend(self.new_loads(&mut cursor));
            for load in std::mem::take(&mut pending) {
                pending.extend(self.try_load(load).await);
            }
            self.process.lock().adapter_failure =
                pending.iter().find_map(|load| load.failure.clone());

            if pending.is_empty() {
                tokio::select! {
                    _ = table.changed() => {}
                    () = self.restarts.notified() => {}
                }
            }
        }
    }

    fn new_loads(&self, cursor: &mut u64) -> Vec<PendingAdapterLoad> {
        let is_wanted = |kept: &KeptAdapter| {
            kept.is_confirmed
                && kept.record.path.is_some()
                && self.lists_as_base(&kept.record.base_model)
        };
        let records = self
            .shared
            .kept_adapters
            .borrow()
            .changed_since(cursor, is_wanted);

        let pending = |record| PendingAdapterLoad {
            record,
            due_at: Instant::now(),
            backoff: BACKOFF_MIN,
            failure: None,
        };
        records.into_iter().map(pending).collect()
    }

    /// Returns the load if it is still pending.
    async fn try_load(&self, mut load: PendingAdapterLoad) -> Option<PendingAdapterLoad> {
        let record = Arc::clone(&load.record);

        // An operator may be trying other weights at this engine, so they are only reported.
        if let Some(other) = self.other_path(&record) {
            let wanted = record.path.as_deref().unwrap_or_default();
            load.failure = Some(format!(
                "{} (it has {other} under that name, not {wanted})",
                record.name
            ));
            return self
                .shared
                .kept_adapters
                .borrow()
                .is_current(&record)
                .then_some(load);
        }

        let is_missing = || {
            let is_unloaded = self.process.lock().unloaded_adapters.contains(&record);
            !is_unloaded
                && self.lists(&record.name) == Some(false)
                && self.shared.kept_adapters.borrow().is_current(&record)
        };
        if !is_missing() || Instant::now() < load.due_at {
            return is_missing().then_some(load);
        }

        // Another picker may load the adapter before this one, or at the same time.
        self.list_models(&self.client).await;
        if !is_missing() {
            return None;
        }
        let admin_key = self.shared.settings.admin_key.header();
        let outcome = administer_one(
            self,
            self.load_request(&record),
            admin_key.as_ref(),
            LOAD_TIMEOUT,
        )
        .await;
        self.list_models(&self.client).await;

        let adapter = record.name.as_str();
        if outcome.ok {
            tracing::info!(
                endpoint = self.endpoint.name,
                adapter,
                "the engine has loaded an adapter"
            );
            return None;
        }

        let reason = match outcome.status {
            Some(status) => format!("status {status}, {:.200}", outcome.body.to_string()),
            None => outcome.error.unwrap_or_default(),
        };
        load.failure = Some(format!("{adapter} ({reason})"));
        load.due_at = Instant::now() + load.backoff;
        load.backoff = BACKOFF_MAX.min(2 * load.backoff);
        is_missing().then_some(load)
    }

    fn other_path(&self, record: &AdapterCommandRecord) -> Option<String> {
        let path = self.models()?.find(&record.name)?.root.clone();
        path.filter(|path| Some(path) != record.path.as_ref())
    }

    fn load_request(&self, record: &AdapterCommandRecord) -> Result<Request<Bytes>, String> {
        let action = Action::LoadAdapter {
            name: record.name.clone(),
            path: record.path.clone().unwrap_or_default(),
        };
        let kind = self.kind().unwrap_or_default();
        let Some((path, mut body)) = action.request(kind) else {
            return Err(format!("its kind, {kind}, has no known route for adapters"));
        };

        for option in &record.options {
            if OPTIONS.contains(&option.as_str()) {
                body[option] = true.into();
            }
        }
        Request::post(path)
            .header(CONTENT_TYPE, "application/json")
            .body(body.to_string().into())
            .map_err(|error| error.to_string())
    }
}

pub(crate) fn missing_adapter(engine: &Engine) -> Option<Finding> {
    let failure = engine.process.lock().adapter_failure.clone()?;
    Some(Finding {
        level: Level::Warning,
        kind: FindingKind::AdapterMissing,
        subject: "LoRA adapters".to_owned(),
        seen: format!("{} lacks the adapter {failure}", engine.endpoint.name),
        expected: "the adapter at every engine of its base model".to_owned(),
        fix:
            "check that the engine can read the adapter's path and allows loading at run time. To \
                 replace other weights, run `kvatlas pool load-adapter NAME PATH`"
                .to_owned(),
    })
}
