//! Connects to Redis in the background, so that a process can start while Redis is down.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use async_trait::async_trait;
use futures::StreamExt;
use indexer_store::{
    AppendError, Appended, IndexWatch, IndexWriter, Position, WatchError, WatchStream,
};
use parking_lot::Mutex;
use proto_model::Batch;

use crate::error::ConnectError;
use crate::settings::RedisSettings;
use crate::store::RedisStore;

const RETRY: Duration = Duration::from_secs(1);

/// An index in Redis, unavailable until Redis has been reached once.
#[derive(Debug)]
pub struct LazyRedis {
    store: OnceLock<Arc<RedisStore>>,
    /// The last connection error.
    last_error: Mutex<String>,
}

impl LazyRedis {
    /// Connects, and retries in the background if Redis is unreachable. Calls `on_connect` once it
    /// has connected. Fails only with errors that a retry cannot fix.
    pub async fn connect(
        options: RedisSettings,
        on_connect: impl FnOnce(&RedisStore) + Send + 'static,
    ) -> Result<Arc<Self>, ConnectError> {
        let lazy = Arc::new(Self {
            store: OnceLock::new(),
            last_error: Mutex::default(),
        });

        match RedisStore::connect(options.clone()).await {
            Ok(store) => lazy.connected(store, on_connect),
            Err(error) if error.retryable() => {
                tracing::warn!(%error, "tried again until it is there");
                *lazy.last_error.lock() = error.to_string();
                tokio::spawn(Arc::clone(&lazy).keep_trying(options, on_connect));
            }
            Err(error) => return Err(error),
        }
        Ok(lazy)
    }

    async fn keep_trying(
        self: Arc<Self>,
        options: RedisSettings,
        on_connect: impl FnOnce(&RedisStore) + Send,
    ) {
        loop {
            tokio::time::sleep(RETRY).await;
            match RedisStore::connect(options.clone()).await {
                Ok(store) => {
                    tracing::info!("Redis is there");
                    return self.connected(store, on_connect);
                }
                Err(error) => *self.last_error.lock() = error.to_string(),
            }
        }
    }

    fn connected(&self, store: Arc<RedisStore>, on_connect: impl FnOnce(&RedisStore)) {
        on_connect(&store);
        // Only one task ever sets it.
        let _ = self.store.set(store);
    }
}

#[async_trait]
impl IndexWriter for LazyRedis {
    async fn append(&self, batch: &Batch) -> Result<Appended, AppendError> {
        match self.store.get() {
            Some(store) => store.append(batch).await,
            None => Err(AppendError::Unavailable {
                reason: self.last_error.lock().clone(),
            }),
        }
    }
}

impl IndexWatch for LazyRedis {
    fn watch_from(&self, after: Option<Position>) -> WatchStream {
        match self.store.get() {
            Some(store) => store.watch_from(after),
            None => {
                let reason = self.last_error.lock().clone();
                futures::stream::iter([Err(WatchError::Unavailable { reason })]).boxed()
            }
        }
    }

    fn is_loading(&self) -> bool {
        self.store.get().is_some_and(|store| store.is_loading())
    }
}
