//! The load state of one model.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::progress::{LoadProgress, LoadStallReason};
use super::{LibraryError, LoadedModel};

#[derive(Debug, Default)]
pub(super) struct ModelSlot {
    state: Mutex<LoadState>,
    /// Held during a load. Other callers wait on it.
    loading: Mutex<()>,
    /// Whether a background thread is loading the model, or is about to.
    claimed: AtomicBool,
    progress: Mutex<Option<LoadProgress>>,
}

#[derive(Debug, Default)]
enum LoadState {
    #[default]
    NotLoaded,
    Loaded(LoadedModel),
    Failed {
        error: LibraryError,
        until: Instant,
    },
}

/// The right to load a slot's model in the background, until it is dropped.
pub(super) struct ModelLoadPermit(Arc<ModelSlot>);

impl Drop for ModelLoadPermit {
    fn drop(&mut self) {
        self.0.claimed.store(false, Ordering::Release);
    }
}

impl ModelSlot {
    /// `None` if the slot is claimed already.
    pub(super) fn claim(self: Arc<Self>) -> Option<ModelLoadPermit> {
        let taken = self.claimed.swap(true, Ordering::Acquire);
        (!taken).then(|| ModelLoadPermit(self))
    }

    /// The model, or a failure younger than `failure_ttl`. Otherwise calls `load` with the previous
    /// failure, if any.
    pub(super) fn get_or_load(
        &self,
        failure_ttl: Duration,
        now: fn() -> Instant,
        load: impl FnOnce(Option<LibraryError>) -> Result<LoadedModel, LibraryError>,
    ) -> Result<LoadedModel, LibraryError> {
        let _loading = self.loading.lock();
        let previous = self.known();
        if let Some(known) = &previous
            && !self.is_due(now())
        {
            return known.clone();
        }

        *self.progress.lock() = Some(LoadProgress {
            began: now(),
            hub_heard_at: None,
        });
        let result = load(previous.and_then(Result::err));
        *self.state.lock() = match &result {
            Ok(loaded) => LoadState::Loaded(loaded.clone()),
            Err(error) => LoadState::Failed {
                error: error.clone(),
                until: now() + failure_ttl,
            },
        };
        *self.progress.lock() = None;
        result
    }

    /// The model, or the last failure, however long ago; never waits for loading.
    pub(super) fn known(&self) -> Option<Result<LoadedModel, LibraryError>> {
        match &*self.state.lock() {
            LoadState::NotLoaded => None,
            LoadState::Loaded(loaded) => Some(Ok(loaded.clone())),
            LoadState::Failed { error, .. } => Some(Err(error.clone())),
        }
    }

    /// See [`LoadProgress::hub_heard_at`].
    pub(super) fn set_hub_heard_at(&self, heard_at: Option<Instant>) {
        if let Some(progress) = &mut *self.progress.lock() {
            progress.hub_heard_at = heard_at;
        }
    }

    pub(super) fn stall(&self, now: Instant) -> Option<LoadStallReason> {
        self.progress
            .lock()
            .and_then(|progress| progress.stall(now))
    }

    /// Whether the model should be loaded, or tried again.
    pub(super) fn is_due(&self, now: Instant) -> bool {
        match &*self.state.lock() {
            LoadState::NotLoaded => true,
            LoadState::Loaded(_) => false,
            LoadState::Failed { until, .. } => now >= *until,
        }
    }

    pub(super) fn is_loading(&self) -> bool {
        self.claimed.load(Ordering::Acquire) || self.loading.is_locked()
    }
}
