//! The models of an engine, and the names under which it has them.
//!
//! SGLang's list of models may have the path of its weights in place of its served name. It answers under any
//! name, so a request must not go there by chance while that name is awaited.

use std::sync::Arc;
use std::time::Duration;

use common_engine::{EngineKind, ModelList};
use tokio::time::Instant;

use super::{Engine, ObservedEngineProcess};
use crate::Cause;

/// How long an SGLang's served name is awaited. `/server_info` does not answer while weights are loaded.
const NAME_AWAITED_FOR: Duration = Duration::from_secs(5 * 60);
/// The same where all engines list one name. They differ only if two models have weights from one path.
const COMMON_NAME_AWAITED_FOR: Duration = Duration::from_secs(15);

/// What [`Engine::models`] is derived from.
#[derive(Debug, Default)]
pub(crate) struct ListedModels {
    /// As the engine wrote it.
    list: Option<Arc<ModelList>>,
    /// This run of the engine has reported its served name, or that it has none.
    has_reported_name: bool,
    /// Since then the engine lists a model without having reported that name.
    name_awaited_since: Option<Instant>,
}

impl ObservedEngineProcess {
    /// The next process at the engine's address may have another model. Until it lists one, the known list holds.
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
        if !listed.has_reported_name && listed.name_awaited_since.is_none() {
            listed.name_awaited_since = Some(Instant::now());
            self.shared.next_generation();
        }
        self.update_models(&process);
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
            self.shared.seen_adapters.add_from(&models);
            self.models.store(Some(models));
            self.update_weights(process);
            self.shared.description_changed();
        }
    }

    /// Whether the engine is an SGLang that may have another name than the one that it lists.
    pub fn awaits_served_name(&self) -> bool {
        self.has_awaited_name_less_than(NAME_AWAITED_FOR)
    }

    fn has_awaited_name_less_than(&self, limit: Duration) -> bool {
        if self.peer.is_some() || self.kind() != Some(EngineKind::Sglang) {
            return false;
        }

        let since = self.process.lock().listed.name_awaited_since;
        let may_tell = self.answers() || self.cause() == Some(Cause::NotAsked);
        may_tell && since.is_some_and(|since| since.elapsed() < limit)
    }

    /// Whether the engine lists a model; `None` if it has no list.
    pub fn lists(&self, model: &str) -> Option<bool> {
        Some(self.models.load().as_ref()?.find(model).is_some())
    }

    /// The path that an SGLang lists in place of `model`, if that is its served name.
    pub fn weights_path_for(&self, model: &str) -> Option<String> {
        let models = self.models.load();
        let path = &models.as_ref()?.alias()?.id;
        self.lists_as_base(model).then(|| path.clone())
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

/// Whether a name that none of `engines` lists may turn out to be that of only some of them.
#[must_use]
pub fn is_unlisted_name_ambiguous(engines: &[&Arc<Engine>]) -> bool {
    if !engines.iter().any(|engine| engine.awaits_served_name()) {
        return false;
    }

    let lists: Vec<_> = engines
        .iter()
        .filter_map(|engine| engine.models())
        .collect();
    let differ = |pair: &[Arc<ModelList>]| first_name(&pair[0]) != first_name(&pair[1]);
    let is_new = |engine: &&Arc<Engine>| engine.has_awaited_name_less_than(COMMON_NAME_AWAITED_FOR);
    lists.windows(2).any(differ) || (engines.len() > 1 && engines.iter().all(is_new))
}

fn first_name(list: &ModelList) -> Option<&str> {
    Some(&list.base_models().next()?.id)
}
