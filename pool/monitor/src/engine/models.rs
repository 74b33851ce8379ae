//! The models of an engine, and the names under which it has them.
//!
//! SGLang's list of models may have the path of its weights in place of its served name.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use common_engine::{EngineKind, ModelList, ServedModel};
use tokio::time::Instant;

use super::{Engine, ObservedEngineProcess};
use crate::{Cause, Engines, HealthTier};

/// How long an SGLang's served name is awaited. `/server_info` does not answer while weights are loaded.
const NAME_AWAITED_FOR: Duration = Duration::from_secs(5 * 60);

/// What [`Engine::models`] is derived from.
#[derive(Debug, Default)]
pub(crate) struct ListedModels {
    /// As the engine wrote it.
    list: Option<Arc<ModelList>>,
    /// The first `list` of this run of the engine.
    first_list: Option<Arc<ModelList>>,
    /// The process that wrote `list` has ended, and the next one may have another model.
    is_outdated: bool,
    /// Of the last query that brought no list.
    outcome: Option<ListOutcome>,
    /// This run of the engine has reported its served name, or that it has none.
    has_reported_name: bool,
    /// Since then the engine lists a model without having reported that name.
    name_awaited_since: Option<Instant>,
}

/// Why a query has brought no list of models.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ListOutcome {
    Unanswered,
    /// The engine wants a key, or is not ready.
    Withheld,
    NoRoute,
}

impl Engines {
    /// For a process that sends requests itself. An engine that it cannot reach is then known to be down.
    pub fn expect_to_reach_engines(&self) {
        if !self.shared.reaches_engines.swap(true, Relaxed) {
            self.shared.next_generation();
        }
    }
}

impl ObservedEngineProcess {
    /// The next process at the engine's address may have another model.
    pub(crate) fn forget_served_name(&mut self) {
        self.listed.has_reported_name = false;
        if let Some(identity) = &mut self.identity {
            identity.served_name = None;
        }
    }
}

impl Engine {
    /// `None` until the engine has listed its models.
    pub fn models(&self) -> Option<Arc<ModelList>> {
        self.models.load_full()
    }

    /// Takes the engine's list of models.
    pub fn listed(&self, list: ModelList) {
        self.shared.reaches_engines.store(true, Relaxed);

        let mut process = self.process.lock();
        let before = process.listed.list.clone();
        if before.as_deref() != Some(&list) {
            // Another name may also be that of another process, whose start has gone unnoticed.
            if before.is_some_and(|before| first_name(&before) != first_name(&list)) {
                process.identified_at = None;
            }
            process.listed.list = Some(Arc::new(list));
        }

        let listed = &mut process.listed;
        if listed.first_list.is_none() || listed.is_outdated {
            listed.first_list.clone_from(&listed.list);
        }
        if !listed.has_reported_name && listed.name_awaited_since.is_none() {
            listed.name_awaited_since = Some(Instant::now());
            self.shared.next_generation();
        }
        self.update_models(&process);

        if std::mem::take(&mut process.listed.is_outdated) {
            self.shared.next_generation();
        }
    }

    pub(crate) fn got_no_list(&self, outcome: ListOutcome) {
        if self.process.lock().listed.outcome.replace(outcome) != Some(outcome) {
            self.shared.next_generation();
        }
    }

    pub(crate) fn outdate_list(&self) {
        if !std::mem::replace(&mut self.process.lock().listed.is_outdated, true) {
            self.shared.next_generation();
        }
    }

    /// Whether the process at the engine's address has not listed its models, and is expected to.
    pub fn awaits_list(&self) -> bool {
        if self.peer.is_some() || !self.shared.is_polled.load(Relaxed) {
            return false;
        }

        let process = self.process.lock();
        match process.listed.outcome {
            _ if process.listed.list.is_some() => process.listed.is_outdated,
            None | Some(ListOutcome::Withheld) => true,
            Some(ListOutcome::Unanswered) => {
                self.shared.reaches_engines.load(Relaxed) || self.last_load().is_some()
            }
            Some(ListOutcome::NoRoute) => false,
        }
    }

    /// Whether the engine answers, but has no route that lists its models.
    pub(crate) fn cannot_list(&self) -> bool {
        self.process.lock().listed.outcome == Some(ListOutcome::NoRoute)
    }

    pub(crate) fn has_started_with(&self, adapter: &ServedModel) -> bool {
        let first_list = self.process.lock().listed.first_list.clone();
        let first = first_list.as_ref().and_then(|list| list.find(&adapter.id));
        first.is_some_and(|first| first.root == adapter.root)
    }

    /// Whether the engine has just joined or restarted, and would list its models if it were asked.
    pub fn may_list_soon(&self) -> bool {
        self.health_tier() < HealthTier::LastResort && self.awaits_list() && !self.wants_key()
    }

    /// The identity in `process` has all that this run of the engine tells of its served name.
    pub(crate) fn take_served_name(&self, process: &mut ObservedEngineProcess) {
        process.listed.has_reported_name = true;
        self.update_models(process);

        if process.listed.name_awaited_since.take().is_some() {
            self.shared.next_generation();
        }
    }

    /// The lock of `process` keeps an older update from overwriting a newer one.
    fn update_models(&self, process: &ObservedEngineProcess) {
        let Some(list) = &process.listed.list else {
            return;
        };

        let renamed = || {
            let served_name = process.identity.as_ref()?.served_name.as_deref()?;
            let renamed = list.with_served_name(served_name)?;
            Some(Arc::new(renamed.with_alias(first_name(list)?)))
        };
        let models = renamed().unwrap_or_else(|| Arc::clone(list));

        if self.models().as_ref() != Some(&models) {
            self.models.store(Some(models));
            self.update_weights(process);
            self.shared.description_changed();
        }
    }

    /// Whether the engine is an SGLang that may have another name than the one that it lists.
    pub fn awaits_served_name(&self) -> bool {
        if self.peer.is_some() || self.kind() != Some(EngineKind::Sglang) {
            return false;
        }

        let since = self.process.lock().listed.name_awaited_since;
        let may_tell = self.answers() || self.cause() == Some(Cause::NotAsked);
        may_tell && since.is_some_and(|since| since.elapsed() < NAME_AWAITED_FOR)
    }

    /// Whether the engine lists a model; `None` if it has no list.
    pub fn lists(&self, model: &str) -> Option<bool> {
        Some(self.models.load().as_ref()?.find(model).is_some())
    }

    /// Whether the engine has a base model of this name. An alias does not count.
    pub fn lists_as_base(&self, model: &str) -> bool {
        let models = self.models.load();
        let mut base_models = models.iter().flat_map(|models| models.base_models());
        base_models.any(|listed| listed.id == model)
    }

    pub fn context(&self, model: &str) -> Option<u32> {
        let context = self.models.load().as_ref()?.context(model);
        context.filter(|tokens| *tokens > 0)
    }

    /// Whether the engine lists the name as an adapter or a further model. It may be broken while the
    /// engine works.
    pub fn is_secondary_model(&self, model: &str) -> bool {
        let models = self.models.load();
        let Some(models) = models.as_ref() else {
            return false;
        };
        let Some((listed, first)) = models.find(model).zip(models.iter().next()) else {
            return false;
        };

        // A model may be served under several names, which then have the same root.
        let is_first =
            listed.id == first.id || (listed.root.is_some() && listed.root == first.root);
        listed.parent.is_some() || !is_first
    }
}

fn first_name(list: &ModelList) -> Option<&str> {
    Some(&list.base_models().next()?.id)
}
