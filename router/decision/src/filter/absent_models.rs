//! Models that should have engines and have none. Flow control waits for them, and autoscalers are told.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use common_engine::EngineKind;
use router_monitor::{Engine, Engines};

use super::rules;

pub(crate) struct AbsentModels {
    engines: Arc<Engines>,
    /// [`PickerSettings::model_names`](crate::PickerSettings::model_names)
    configured: BTreeMap<String, String>,
}

impl AbsentModels {
    pub(super) fn new(engines: Arc<Engines>, configured: BTreeMap<String, String>) -> Self {
        Self {
            engines,
            configured,
        }
    }

    /// Their own names, without aliases.
    pub(crate) fn all(&self) -> BTreeSet<String> {
        let away = self.engines.base_models_away();
        let mut names = BTreeSet::from_iter(away.iter().map(|name| self.own_name(name).to_owned()));
        names.extend(self.configured.values().cloned());
        names.retain(|name| self.contains(name));
        names
    }

    /// Whether the model is configured or has lately had engines, and no engine would serve it.
    pub(crate) fn contains(&self, name: &str) -> bool {
        let Some(model) = self.configured.get(name) else {
            return self.engines.away(name) == Some(true);
        };

        let roster = self.engines.current();
        let mut engines = roster.engines.iter();
        self.engines.away(name) == Some(true) || engines.all(|engine| self.is_other(engine, model))
    }

    /// The model's own name, if `name` is one of its aliases or adapters.
    pub(crate) fn own_name<'a>(&'a self, name: &'a str) -> &'a str {
        self.configured.get(name).map_or(name, String::as_str)
    }

    /// Whether an engine surely has another model. Most kinds answer under any name, and may list their model
    /// by a path that the configuration does not know.
    fn is_other(&self, engine: &Engine, model: &str) -> bool {
        let names = || self.configured.iter();
        let mut own_names = names().filter(|(_, of)| *of == model);
        let lists_configured = || names().any(|(name, _)| engine.lists(name) == Some(true));

        own_names.all(|(name, _)| rules::lacks(engine, name))
            && (engine.kind() == Some(EngineKind::Vllm) || lists_configured())
    }
}
