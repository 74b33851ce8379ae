//! For pickers of release 110cea05. They can name this cluster's engines as candidates of a request
//! that is confined to other regions, so their prompts go to no engine by default.

use std::sync::atomic::{AtomicBool, Ordering};

use crate::scoring::Scoring;

#[derive(Debug, Default)]
pub(crate) struct OlderPickers(AtomicBool);

impl OlderPickers {
    pub(crate) fn exist(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }
}

impl Scoring {
    /// Says whether any picker's candidates may be outside a request's regions.
    pub fn set_older_pickers(&self, exist: bool) {
        let OlderPickers(flag) = &self.engines().older_pickers;
        flag.store(exist, Ordering::Relaxed);
    }
}
