//! The store behind a role: embedded, or reached over the network.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use async_trait::async_trait;
use axum::Router;
use axum::body::Body;
use axum::http::header::CONTENT_DISPOSITION;
use axum::routing::get;
use futures::StreamExt;
use indexer_store::grpc::RemoteStore;
use indexer_store::{
    AppendError, Appended, Backup, EmbeddedStore, IndexWatch, IndexWriter, JournalSettings,
    LoadProgress, WatchError, WatchStream,
};
use indexer_store_redis::{ConnectError, RedisSettings, RedisStore};
use parking_lot::Mutex;
use prometheus_client::registry::Registry;
use proto_model::{Batch, Revision};
use services_edge::metrics::Metrics;
use services_edge::tls::watch_certificate;
use tokio::sync::mpsc;

use crate::config::{Backend, Config, SourceSection};
use crate::wiring::{self, stores};

/// Between two attempts.
const REDIS_RETRY: Duration = Duration::from_secs(1);

/// A store in use. Clones are the same one.
#[derive(Clone)]
pub(crate) struct OpenStore {
    /// The cluster that its endpoints are listed under; `None`: as they are named.
    pub(crate) cluster: Option<String>,
    pub(crate) writer: Arc<dyn IndexWriter>,
    pub(crate) watch: Arc<dyn IndexWatch>,
    /// If it is in this process, which no other can use.
    embedded: Option<Arc<EmbeddedStore>>,
}

impl OpenStore {
    fn new<S: IndexWriter + IndexWatch>(cluster: Option<String>, store: Arc<S>) -> Self {
        Self {
            cluster,
            writer: Arc::clone(&store) as _,
            watch: store,
            embedded: None,
        }
    }

    /// Opens the embedded store, in memory or on a disk. `progress` counts what it reads.
    pub(crate) async fn embedded(config: &Config, progress: LoadProgress) -> Result<Self> {
        let options = wiring::store(config);
        let store = match config.store.data.clone() {
            None => {
                tracing::info!(
                    "the index is in memory only: after a restart it knows what engines replay or \
                     store anew; --data DIR keeps it"
                );
                EmbeddedStore::in_memory(options)
            }
            Some(directory) => {
                let opened = tokio::task::spawn_blocking(move || {
                    let journal = JournalSettings {
                        progress,
                        ..JournalSettings::default()
                    };
                    EmbeddedStore::open(&directory, options, journal)
                });
                opened
                    .await
                    .context("opening the store")?
                    .context("store.data")?
            }
        };
        let store = Arc::new(store);
        Ok(Self {
            embedded: Some(Arc::clone(&store)),
            ..Self::new(None, store)
        })
    }

    /// Connects to a store in other processes. That they cannot be reached yet
    /// is no error.
    pub(crate) async fn remote(source: &SourceSection, metrics: &Metrics) -> Result<Self> {
        let cluster = source.cluster.clone();
        match source.backend {
            Backend::Embedded => bail!("an embedded store belongs to one process"),
            Backend::Raft => {
                let settings = stores::remote(source)?;
                if let Some(tls) = &settings.tls {
                    tls.check().await.context("store.tls")?;
                }
                let store = RemoteStore::connect(settings)?;
                if let Some(certificate) = &source.tls.certificate {
                    watch_certificate(certificate);
                }
                metrics.register(|registry| store.register(labelled(registry, cluster.as_deref())));
                Ok(Self::new(cluster, Arc::new(store)))
            }
            Backend::Redis => {
                if let Some(certificate) = &source.redis.certificate {
                    watch_certificate(certificate);
                }
                let (metrics, label) = (metrics.clone(), cluster.clone());
                let store = LateRedis::connect(stores::redis(source)?, move |store| {
                    metrics
                        .register(|registry| store.register(labelled(registry, label.as_deref())));
                });
                Ok(Self::new(cluster, store.await.context("store.redis")?))
            }
        }
    }

    /// Whether only this process uses it.
    pub(crate) fn is_own(&self) -> bool {
        self.embedded.is_some()
    }

    /// `GET /v1/store/backup`, if the index is in this process.
    pub(crate) fn routes(&self) -> Router {
        let embedded = self.embedded.clone();
        embedded.map_or_else(Router::new, |store| backup_route(move || store.backup()))
    }

    /// Why a store of this process takes nothing any more.
    pub(crate) fn failed(&self) -> Option<String> {
        self.embedded.as_ref()?.closed()
    }

    /// Ends its use: what was appended is where it belongs.
    pub(crate) async fn close(&self) {
        if let Some(store) = &self.embedded {
            store.close().await;
        }
    }
}

/// Pieces of a backup made ahead of the client. A piece is about a megabyte.
const BACKUP_PIECES_AHEAD: usize = 4;

/// Answers with a copy of the index, as the one file that a standalone's directory needs.
pub(super) fn backup_route(take: impl Fn() -> Backup + Clone + Send + Sync + 'static) -> Router {
    let answer = move || {
        let backup = take();
        let name = format!("attachment; filename=\"{}\"", backup.file_name());
        let (made, pieces) = mpsc::channel(BACKUP_PIECES_AHEAD);
        tokio::task::spawn_blocking(move || {
            for piece in backup.bytes() {
                if made.blocking_send(piece).is_err() {
                    return;
                }
            }
        });
        let pieces = futures::stream::unfold(pieces, |mut pieces| async move {
            let piece = pieces.recv().await?;
            Some((piece, pieces))
        });
        async move { ([(CONTENT_DISPOSITION, name)], Body::from_stream(pieces)) }
    };
    Router::new().route("/v1/store/backup", get(answer))
}

/// Where a store's metrics go: under its cluster, where it has a name.
fn labelled<'a>(registry: &'a mut Registry, cluster: Option<&str>) -> &'a mut Registry {
    match cluster.map(str::to_owned) {
        Some(cluster) => registry.sub_registry_with_label(("cluster".into(), cluster.into())),
        None => registry,
    }
}

/// An index in Redis, unavailable until Redis has been reached once.
struct LateRedis {
    store: OnceLock<Arc<RedisStore>>,
    /// Why it is not there.
    away: Mutex<String>,
}

impl LateRedis {
    /// Tries once, and goes on trying if Redis cannot be reached; calls `there`
    /// once it was.
    ///
    /// # Errors
    /// What trying again would not mend.
    async fn connect(
        options: RedisSettings,
        there: impl FnOnce(&RedisStore) + Send + 'static,
    ) -> Result<Arc<Self>, ConnectError> {
        let late = Arc::new(Self {
            store: OnceLock::new(),
            away: Mutex::default(),
        });
        match RedisStore::connect(options.clone()).await {
            Ok(store) => late.arrived(store, there),
            Err(error) if error.retryable() => {
                tracing::warn!(%error, "tried again until it is there");
                *late.away.lock() = error.to_string();
                tokio::spawn(Arc::clone(&late).keep_trying(options, there));
            }
            Err(error) => return Err(error),
        }
        Ok(late)
    }

    async fn keep_trying(
        self: Arc<Self>,
        options: RedisSettings,
        there: impl FnOnce(&RedisStore) + Send,
    ) {
        loop {
            tokio::time::sleep(REDIS_RETRY).await;
            match RedisStore::connect(options.clone()).await {
                Ok(store) => {
                    tracing::info!("Redis is there");
                    return self.arrived(store, there);
                }
                Err(error) => *self.away.lock() = error.to_string(),
            }
        }
    }

    fn arrived(&self, store: Arc<RedisStore>, there: impl FnOnce(&RedisStore)) {
        there(&store);
        // Only one task ever comes here.
        let _ = self.store.set(store);
    }
}

#[async_trait]
impl IndexWriter for LateRedis {
    async fn append(&self, batch: &Batch) -> Result<Appended, AppendError> {
        match self.store.get() {
            Some(store) => store.append(batch).await,
            None => Err(AppendError::Unavailable {
                reason: self.away.lock().clone(),
            }),
        }
    }
}

impl IndexWatch for LateRedis {
    fn watch(&self, after: Option<Revision>) -> WatchStream {
        match self.store.get() {
            Some(store) => store.watch(after),
            None => {
                let reason = self.away.lock().clone();
                futures::stream::iter([Err(WatchError::Unavailable { reason })]).boxed()
            }
        }
    }
}
