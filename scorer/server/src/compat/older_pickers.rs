//! For pickers of 0.1.0 (Raft 5). They can name this cluster's engines as candidates of a request
//! that is confined to other regions, so their prompts go to no engine by default.

use std::sync::atomic::{AtomicBool, Ordering};

#[derive(Debug, Default)]
pub(crate) struct OlderPickerSeenFlag(AtomicBool);

impl OlderPickerSeenFlag {
    pub(crate) fn set(&self, exist: bool) {
        self.0.store(exist, Ordering::Relaxed);
    }

    pub(crate) fn exist(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }
}
