//! Where a model's files are and how it is rendered: as configured, or else as its engines say.

use std::path::Path;
use std::sync::Arc;

use super::{LibraryError, ModelLibrary, ModelLocation, UnlistedModelPolicy};
use crate::engine::Engine;
use crate::hub::HubModel;
use crate::model::{CONFIG_FILE, has_vocabulary};
use crate::serving::ServingSettings;

/// Beyond this many names, the descriptions of models that have no slot in the library are dropped.
/// Engines describe their models again, whereas a traffic policy assigns a location once, which stays.
const DESCRIBED_MAX: usize = 16_384;

/// A model as its engines and traffic policies describe it.
#[derive(Debug, Default)]
pub(super) struct ModelLocationHints {
    /// The directory or hub name from which an engine loaded the model.
    root: Option<String>,
    /// `None` if the root is not on this machine.
    location: Option<ModelLocation>,
    engine: Option<Engine>,
    /// The location that a traffic policy names. It takes precedence over `location`, and the model
    /// may be downloaded from there.
    assigned: Option<ModelLocation>,
}

impl ModelLibrary {
    /// Notes where an engine has a model's files from, and by whose rules to render it. A
    /// root is used if it is a directory here, or a name in the hub's cache.
    pub fn describe(&self, name: &str, root: Option<&str>, engine: Option<Engine>) {
        let mut all = self.described.lock();
        if all.len() >= DESCRIBED_MAX && !all.contains_key(name) {
            let slots = self.slots.lock();
            all.retain(|name, described| {
                described.assigned.is_some() || slots.by_name.contains_key(name)
            });
        }

        let described = all.entry(name.to_owned()).or_default();
        described.engine = engine.or(described.engine);
        let Some(root) = root.filter(|root| described.root.as_deref() != Some(root)) else {
            return;
        };
        described.root = Some(root.to_owned());
        drop(all);

        // The file system is searched without the lock.
        let location = self.find_root(root);
        let is_found = location.is_some();
        self.described
            .lock()
            .entry(name.to_owned())
            .or_default()
            .location = location;

        if is_found && !self.is_listed(name) {
            // The model or failure in this name's slot came from other files.
            self.slots.lock().by_name.remove(name);
        }
    }

    /// Loads a model from a source that became known after the start. A configured source stays.
    pub fn assign(self: &Arc<Self>, name: &str, location: ModelLocation) {
        let mut all = self.described.lock();
        let assigned = &mut all.entry(name.to_owned()).or_default().assigned;
        let is_new = assigned.replace(location.clone()) != Some(location);
        drop(all);

        if is_new && !self.is_configured(name) {
            self.slots.lock().by_name.remove(name);
            // The library logs the reason of a failure.
            let _ = self.try_get(name);
        }
    }

    /// Whether an operator has named the model's source.
    pub(super) fn is_listed(&self, name: &str) -> bool {
        let is_assigned = |described: &ModelLocationHints| described.assigned.is_some();
        self.is_configured(name) || self.described.lock().get(name).is_some_and(is_assigned)
    }

    fn is_configured(&self, name: &str) -> bool {
        self.sources.read().contains_key(name)
    }

    fn find_root(&self, root: &str) -> Option<ModelLocation> {
        // The engine's path may be an unrelated directory on this machine.
        let directory = Path::new(root);
        if has_vocabulary(directory) || directory.join(CONFIG_FILE).exists() {
            return Some(ModelLocation::Directory(root.into()));
        }
        let model = HubModel::named(root).ok()?;
        let is_cached = self.config.hub.cached(&model).is_ok();
        is_cached.then_some(ModelLocation::Hub(model))
    }

    /// The engine that the model's settings name.
    pub fn configured_engine(&self, name: &str) -> Engine {
        let sources = self.sources.read();
        sources
            .get(name)
            .map_or_else(Engine::default, |source| source.options.engine)
    }

    /// The engine by whose rules the model is rendered, unless a caller asks for another's.
    pub fn engine(&self, name: &str) -> Engine {
        let described = self
            .described
            .lock()
            .get(name)
            .and_then(|described| described.engine);
        described.unwrap_or_else(|| self.configured_engine(name))
    }

    pub(super) fn location(
        &self,
        name: &str,
    ) -> Result<(ModelLocation, ServingSettings), LibraryError> {
        let configured = self.sources.read().get(name).cloned();
        let (location, mut options) = match configured {
            Some(source) => (source.location, source.options),
            None => (self.unlisted_location(name)?, ServingSettings::default()),
        };
        options.engine = self.engine(name);
        Ok((location, options))
    }

    fn unlisted_location(&self, name: &str) -> Result<ModelLocation, LibraryError> {
        let described = self.described.lock().get(name).and_then(|described| {
            described
                .assigned
                .clone()
                .or_else(|| described.location.clone())
        });
        if let Some(location) = described {
            return Ok(location);
        }

        if self.config.unlisted != UnlistedModelPolicy::Refuse
            && let Ok(model) = HubModel::named(name)
        {
            return Ok(ModelLocation::Hub(model));
        }

        Err(LibraryError::Unknown {
            model: name.chars().take(128).collect(),
        })
    }
}
