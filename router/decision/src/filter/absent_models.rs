//! Models that should have engines and have none. Flow control waits for them, and autoscalers are told.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use arc_swap::ArcSwap;
use pool_monitor::{Engine, Engines};

use super::rules;

/// [`PickerSettings::model_names`](crate::PickerSettings::model_names)
type ModelNames = BTreeMap<String, String>;

pub(crate) struct AbsentModels {
    engines: Arc<Engines>,
    configured: ArcSwap<ModelNames>,
}

impl AbsentModels {
    pub(super) fn new(engines: Arc<Engines>, configured: ModelNames) -> Self {
        Self {
            engines,
            configured: ArcSwap::from_pointee(configured),
        }
    }

    pub(crate) fn set_configured(&self, configured: ModelNames) {
        self.configured.store(Arc::new(configured));
    }

    /// Their own names, without aliases.
    pub(crate) fn all(&self) -> BTreeSet<String> {
        let away = self.engines.base_models_away();
        let mut names = BTreeSet::from_iter(away.iter().map(|name| self.own_name(name)));
        names.extend(self.configured.load().values().cloned());
        names.retain(|name| self.contains(name));
        names
    }

    /// Whether the model is configured or has lately had engines, and no engine would serve it.
    pub(crate) fn contains(&self, name: &str) -> bool {
        let configured = self.configured.load();
        let Some(model) = configured.get(name) else {
            return self.engines.away(name) == Some(true);
        };

        let snapshot = self.engines.current();
        let mut engines = snapshot.engines.iter().filter(|engine| !engine.is_worker());
        let lacks_model = |engine: &Arc<Engine>| {
            names_of(model, &configured).all(|name| rules::lacks(engine, name))
        };
        self.engines.away(name) == Some(true) || engines.all(lacks_model)
    }

    /// The names of the configured models that are [unlisted](Self::is_unlisted). Engines may know only some of a
    /// model's names, so those that they have lately listed are preferred.
    pub(crate) fn unlisted(&self) -> BTreeSet<String> {
        let configured = self.configured.load();
        let mut models = BTreeSet::from_iter(configured.values());
        models.retain(|model| self.is_unlisted(model));

        let mut names = BTreeSet::new();
        for model in models {
            let (listed, others): (Vec<_>, _) = names_of(model, &configured)
                .cloned()
                .partition(|name| self.engines.away(name).is_some());
            names.extend(if listed.is_empty() { others } else { listed });
        }
        names
    }

    /// Whether the model is configured, and no engine that answers lists any of its names.
    pub(crate) fn is_unlisted(&self, name: &str) -> bool {
        let configured = self.configured.load();
        let Some(model) = configured.get(name) else {
            return false;
        };

        let own_names = Vec::from_iter(names_of(model, &configured));
        let lists_model = |engine: &Arc<Engine>| {
            own_names
                .iter()
                .any(|name| engine.lists(name) == Some(true))
                && engine.answers()
        };
        !self.engines.current().destinations().any(lists_model)
    }

    /// The model's own name, if `name` is one of its aliases or adapters.
    pub(crate) fn own_name(&self, name: &str) -> String {
        let configured = self.configured.load();
        configured.get(name).map_or(name, String::as_str).to_owned()
    }
}

fn names_of<'a>(model: &'a str, configured: &'a ModelNames) -> impl Iterator<Item = &'a String> {
    let own = configured.iter().filter(move |(_, of)| *of == model);
    own.map(|(name, _)| name)
}
