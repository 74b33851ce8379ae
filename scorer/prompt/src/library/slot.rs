//! One model's place: what is known of it, and who is finding out.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::{LibraryError, LoadedModel};

#[derive(Debug, Default)]
pub(super) struct ModelSlot {
    known: Mutex<Known>,
    /// Held while loading: whoever waits for the model waits for it here.
    loading: Mutex<()>,
    /// Whether a thread loads the model, or is about to.
    claimed: AtomicBool,
}

#[derive(Debug, Default)]
enum Known {
    #[default]
    Nothing,
    Loaded(LoadedModel),
    Failed {
        error: LibraryError,
        until: Instant,
    },
}

/// The right to load a slot's model in the background, until it is dropped.
pub(super) struct Claim(Arc<ModelSlot>);

impl Drop for Claim {
    fn drop(&mut self) {
        self.0.claimed.store(false, Ordering::Release);
    }
}

impl ModelSlot {
    /// `None` if somebody else has the right.
    pub(super) fn claim(self: Arc<Self>) -> Option<Claim> {
        let taken = self.claimed.swap(true, Ordering::Acquire);
        (!taken).then(|| Claim(self))
    }

    /// The model, or the failure of less than `failure_ttl` ago. Else it is loaded;
    /// `load` is told of the failure before.
    pub(super) fn get_or_load(
        &self,
        failure_ttl: Duration,
        now: fn() -> Instant,
        load: impl FnOnce(Option<LibraryError>) -> Result<LoadedModel, LibraryError>,
    ) -> Result<LoadedModel, LibraryError> {
        let _loading = self.loading.lock();
        let before = self.known();
        if let Some(known) = &before
            && !self.is_due(now())
        {
            return known.clone();
        }
        let result = load(before.and_then(Result::err));
        *self.known.lock() = match &result {
            Ok(loaded) => Known::Loaded(loaded.clone()),
            Err(error) => Known::Failed {
                error: error.clone(),
                until: now() + failure_ttl,
            },
        };
        result
    }

    /// The model, or the last failure, however long ago; never waits for loading.
    pub(super) fn known(&self) -> Option<Result<LoadedModel, LibraryError>> {
        match &*self.known.lock() {
            Known::Nothing => None,
            Known::Loaded(loaded) => Some(Ok(loaded.clone())),
            Known::Failed { error, .. } => Some(Err(error.clone())),
        }
    }

    pub(super) fn replace(&self, loaded: LoadedModel) {
        *self.known.lock() = Known::Loaded(loaded);
    }

    /// Whether the model should be loaded, or tried again.
    pub(super) fn is_due(&self, now: Instant) -> bool {
        match &*self.known.lock() {
            Known::Nothing => true,
            Known::Loaded(_) => false,
            Known::Failed { until, .. } => now >= *until,
        }
    }

    pub(super) fn is_loading(&self) -> bool {
        self.claimed.load(Ordering::Acquire) || self.loading.is_locked()
    }
}
