//! The engines whose block keys are hashes that the scorer cannot compute from tokens.

use std::collections::HashSet;
use std::sync::Arc;

use proto_model::Publisher;

use crate::view::DirectoryReadGuards;

#[derive(Debug, Default)]
pub(crate) struct EnginesWithUnknownHashes {
    pub(crate) publishers: HashSet<Arc<Publisher>>,
    /// The stored names of the publishers' models.
    pub(crate) models: HashSet<String>,
}

impl EnginesWithUnknownHashes {
    pub(super) fn new(
        names_in_store: &HashSet<String>,
        directories: &DirectoryReadGuards<'_>,
    ) -> Self {
        let mut found = Self::default();
        if names_in_store.is_empty() {
            return found;
        }

        for known in directories
            .iter()
            .flat_map(|directory| directory.publishers())
        {
            if names_in_store.contains(&known.name_in_store().to_string()) {
                found.publishers.insert(Arc::clone(&known.name));
                found.models.insert(known.model().to_owned());
            }
        }
        found
    }
}
