//! Refreshes all engines' lists of models on demand, such as when a request names an unknown model.
//!
//! One task of the monitor makes these listings, one at a time and within a budget. A request only
//! asks for the next listing and waits for it. So neither many requests nor cancelled ones add to
//! the load on the engines.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use common_engine::EngineApiKey;
use futures::future::join_all;
use http::HeaderValue;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep_until, timeout};
use tokio_util::sync::CancellationToken;

use super::{GAP_MIN, GAP_PER_ENGINE};
use crate::{Engine, Engines, HealthTier};

/// How long a listing waits for slow engines.
const LISTING_TIMEOUT: Duration = Duration::from_secs(1);

/// Passes the wish for a listing from requests to the monitor's task.
#[derive(Default)]
pub(crate) struct RelistQueue {
    next: Mutex<Option<PendingModelListing>>,
    wanted: Notify,
}

/// A listing that has not begun yet. All requests that arrive until then share it.
#[derive(Default)]
struct PendingModelListing {
    /// The first key that one of these requests has brought.
    client_key: Option<HeaderValue>,
    ended: CancellationToken,
}

impl RelistQueue {
    /// The token is cancelled when the next listing has ended.
    fn join_next(&self, client_key: Option<&HeaderValue>) -> CancellationToken {
        let mut next = self.next.lock();
        let listing = next.get_or_insert_default();
        if listing.client_key.is_none() {
            listing.client_key = client_key.cloned();
        }

        self.wanted.notify_one();
        listing.ended.clone()
    }

    async fn take_next(&self) -> PendingModelListing {
        loop {
            if let Some(listing) = self.next.lock().take() {
                return listing;
            }
            self.wanted.notified().await;
        }
    }
}

impl Engines {
    /// Completes when the engines that answer have listed their models after this call. Concurrent
    /// calls share a listing, and a call may be cancelled at any time. `key` is a client's, for
    /// engines that want one where none is configured.
    ///
    /// The listing is made by [`run`](Self::run). If that has stopped, the call times out.
    pub async fn relist(&self, key: Option<&HeaderValue>) {
        let ended = self.relist_queue.join_next(key);

        // A listing may be under way. The gap and the wanted listing follow it.
        let longest_wait = LISTING_TIMEOUT + self.listing_gap() + LISTING_TIMEOUT;
        let _ = timeout(longest_wait, ended.cancelled()).await;
    }

    /// Whether an engine wants a key for its list of models, and none is configured. With
    /// `has_no_list`, only engines count that no client's key has opened since their start.
    pub fn lacks_key(&self, has_no_list: bool) -> bool {
        if self.shared.settings.has_key() || !self.shared.key_was_wanted.load(Relaxed) {
            return false;
        }

        let lacks_key = |engine: &Arc<Engine>| {
            let is_restarted =
                || engine.health_tier() < HealthTier::LastResort && engine.awaits_list();
            let counts = !has_no_list || engine.models.load().is_none() || is_restarted();
            counts && engine.process.lock().wants_key
        };
        self.current().engines.iter().any(lacks_key)
    }

    /// Makes the listings that requests ask for, until the future is dropped.
    pub(super) async fn serve_relists(&self) {
        loop {
            let listing = self.relist_queue.take_next().await;
            let began = Instant::now();

            self.list_all_models(listing.client_key).await;
            self.publish();
            listing.ended.cancel();

            sleep_until(began + self.listing_gap()).await;
        }
    }

    async fn list_all_models(&self, client_key: Option<HeaderValue>) {
        let client_key = if self.shared.settings.has_key() {
            None
        } else {
            client_key
        };
        let list_models = async |engine: &Engine| match &client_key {
            Some(key) => {
                let client = engine.client().with_key(EngineApiKey::Header(key.clone()));
                engine.list_models(&client).await
            }
            None => engine.list_models(engine.client()).await,
        };

        let snapshot = self.current();
        let mut listings = Vec::new();
        for engine in &snapshot.engines {
            if engine.health_tier() < HealthTier::LastResort {
                listings.push(list_models(engine));
            }
        }
        let _ = timeout(LISTING_TIMEOUT, join_all(listings)).await;
    }

    fn listing_gap(&self) -> Duration {
        let engines = self.current().engines.len() as u32;
        GAP_MIN.max(GAP_PER_ENGINE * engines)
    }
}
