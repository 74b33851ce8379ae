//! Replaces the configured sources of a library that is in use.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::slot::ModelSlot;
use super::{LibraryError, ModelLibrary, ModelSource};
use crate::serving::ServingSettings;

#[derive(Debug, Default)]
pub struct ModelReloadReport {
    pub applied: BTreeSet<String>,
    /// These models keep their previous source, which is loaded.
    pub failed: Vec<(String, LibraryError)>,
}

impl ModelLibrary {
    /// Blocks while the successors of loaded models load, which keep answering until then. Other models load in
    /// the background.
    pub fn set_sources(
        self: &Arc<Self>,
        sources: &BTreeMap<String, ModelSource>,
    ) -> ModelReloadReport {
        let before = std::mem::replace(&mut *self.sources.write(), sources.clone());

        let mut changed: BTreeSet<_> = before.keys().chain(sources.keys()).cloned().collect();
        changed.retain(|name| match (before.get(name), sources.get(name)) {
            (Some(old), Some(new)) => !is_same_source(old, new),
            _ => true,
        });

        let mut changes = ModelReloadReport::default();
        for name in changed {
            let is_configured = sources.contains_key(&name);
            match self.loaded(&name).map(|_| self.replace_loaded(&name)) {
                Some(Ok(())) => {}
                Some(Err(error)) if is_configured => {
                    self.restore_source(&name, before.get(&name));
                    changes.failed.push((name, error));
                    continue;
                }
                _ => self.empty_slot(&name, is_configured),
            }
            changes.applied.insert(name);
        }

        self.resize_token_cache();
        changes
    }

    fn replace_loaded(&self, name: &str) -> Result<(), LibraryError> {
        let (location, options) = self.location(name)?;
        let slot = Arc::new(ModelSlot::default());
        let load = |_| self.load(name, &slot, location, options);
        slot.get_or_load(self.config.failure_ttl, self.config.now, load)?;

        if let Some(entry) = self.slots.lock().by_name.get_mut(name) {
            entry.slot = slot;
        }
        Ok(())
    }

    fn restore_source(&self, name: &str, source: Option<&ModelSource>) {
        let mut sources = self.sources.write();
        match source {
            Some(source) => sources.insert(name.to_owned(), source.clone()),
            None => sources.remove(name),
        };
    }

    /// A configured model starts to load, unless that would evict another.
    fn empty_slot(self: &Arc<Self>, name: &str, is_configured: bool) {
        let mut slots = self.slots.lock();
        slots.by_name.remove(name);
        let has_capacity = slots.by_name.len() < self.config.capacity;
        drop(slots);

        if is_configured && has_capacity {
            // The library logs the reason of a failure.
            let _ = self.try_get(name);
        }
    }
}

fn is_same_source(old: &ModelSource, new: &ModelSource) -> bool {
    let ServingSettings {
        engine,
        chat_template,
        content_format,
        template_variables,
        exclude_unused_tools,
        reasoning_efforts,
        max_model_len,
        render,
        clock: _,
    } = &old.options;
    let options = &new.options;

    old.location == new.location
        && *engine == options.engine
        && *chat_template == options.chat_template
        && *content_format == options.content_format
        && *template_variables == options.template_variables
        && *exclude_unused_tools == options.exclude_unused_tools
        && *reasoning_efforts == options.reasoning_efforts
        && *max_model_len == options.max_model_len
        && *render == options.render
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::library::{LibrarySettings, ModelLocation};

    const MODEL: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../testdata/vllm/model");

    fn sources(directory: &str, template: &str) -> BTreeMap<String, ModelSource> {
        let source = ModelSource {
            location: ModelLocation::Directory(directory.into()),
            options: ServingSettings {
                chat_template: Some(template.to_owned()),
                ..ServingSettings::default()
            },
        };
        BTreeMap::from([("m".to_owned(), source)])
    }

    #[test]
    fn reload_replaces_a_model_only_if_its_source_changed_and_loads() {
        let library = Arc::new(ModelLibrary::new(LibrarySettings {
            models: sources(MODEL, "a"),
            ..LibrarySettings::default()
        }));
        let first = library.get("m").unwrap();

        for (directory, template, failures, is_kept) in [
            ("missing", "a", 1, true),
            ("missing", "a", 1, true),
            (MODEL, "a", 0, true),
            (MODEL, "b", 0, false),
        ] {
            let changes = library.set_sources(&sources(directory, template));
            assert_eq!(changes.failed.len(), failures);
            assert_eq!(Arc::ptr_eq(&library.loaded("m").unwrap(), &first), is_kept);
        }

        library.set_sources(&BTreeMap::new());
        assert!(library.loaded("m").is_none());
    }
}
