//! The store behind a role: embedded, or reached over the network.

use std::sync::Arc;

use anyhow::{Context, Result, bail};
use axum::Router;
use axum::body::Body;
use axum::http::header::{CONTENT_DISPOSITION, CONTENT_TYPE};
use axum::routing::get;
use common_server::metrics::Metrics;
use common_server::tls::watch_certificate;
use indexer_store::grpc::RemoteStore;
use indexer_store::{
    Backend, Backup, EmbeddedStore, IndexWatch, IndexWriter, JournalSettings, LoadProgress,
    StoreSource,
};
use indexer_store_redis::LazyRedis;
use prometheus_client::registry::Registry;
use tokio::sync::mpsc;

use super::predecessor::copy_index;
use crate::config::Config;
use crate::config::wiring::{self, stores};

/// An open store. Clones share it.
#[derive(Clone)]
pub(crate) struct OpenStore {
    /// The label that replaces the cluster in its endpoints' names, if any.
    pub(crate) cluster: Option<String>,
    pub(crate) writer: Arc<dyn IndexWriter>,
    pub(crate) watch: Arc<dyn IndexWatch>,
    /// Set if the store is in this process. No other process can use it then.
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

    /// Opens the embedded store, in memory or on disk. `progress` counts the bytes loaded.
    pub(crate) async fn embedded(config: &Config, progress: LoadProgress) -> Result<Self> {
        if let (Some(url), Some(directory)) = (&config.store.copy_from, &config.store.data)
            && let Some(copy) = copy_index(&config.access.peer(url, None), directory).await
        {
            match Self::open_embedded(config, progress.clone()).await {
                // It may be of a newer release.
                Err(error) => {
                    let error = format!("{error:#}");
                    tracing::warn!(error, "the copied index cannot be used; starting with none");
                    std::fs::remove_file(copy).context("store.data")?;
                }
                opened => return opened,
            }
        }
        Self::open_embedded(config, progress).await
    }

    async fn open_embedded(config: &Config, progress: LoadProgress) -> Result<Self> {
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

    /// Connects to a store in other processes. Succeeds even if the store is not reachable yet.
    pub(crate) async fn remote(source: &StoreSource, metrics: &Metrics) -> Result<Self> {
        let cluster = source.cluster.clone();
        match source.backend {
            Backend::Embedded => bail!("an embedded store belongs to one process"),
            Backend::Raft => {
                let settings = stores::remote(source)?;
                if let Some(tls) = &settings.tls {
                    tls.check().await.context("store.tls")?;
                }
                let store = RemoteStore::connect(settings.clone())?;
                tokio::spawn(super::store_nodes::learn_members(store.clone(), settings));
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
                let store = LazyRedis::connect(stores::redis(source)?, move |store| {
                    metrics
                        .register(|registry| store.register(labelled(registry, label.as_deref())));
                });
                Ok(Self::new(cluster, store.await.context("store.redis")?))
            }
        }
    }

    pub(crate) fn is_embedded(&self) -> bool {
        self.embedded.is_some()
    }

    /// `GET /v1/store/backup`, if the index is in this process.
    pub(crate) fn routes(&self) -> Router {
        let embedded = self.embedded.clone();
        embedded.map_or_else(Router::new, |store| backup_route(move || store.backup()))
    }

    /// Why the embedded store has stopped accepting batches, if it has.
    pub(crate) fn failed(&self) -> Option<String> {
        self.embedded.as_ref()?.closed()
    }

    /// Closes the embedded store, which flushes all appended batches.
    pub(crate) async fn close(&self) {
        if let Some(store) = &self.embedded {
            store.close().await;
        }
    }
}

/// Pieces of a backup that are buffered ahead of the client, about a megabyte each.
const BACKUP_PIECES_AHEAD: usize = 4;

/// Serves a copy of the index, as the single file that a standalone's data directory needs.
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
        async move {
            (
                [(CONTENT_DISPOSITION, name)],
                [(CONTENT_TYPE, "application/octet-stream")],
                Body::from_stream(pieces),
            )
        }
    };
    Router::new().route("/v1/store/backup", get(answer))
}

/// The registry for a store's metrics, with the label `cluster` if the store has one.
fn labelled<'a>(registry: &'a mut Registry, cluster: Option<&str>) -> &'a mut Registry {
    match cluster.map(str::to_owned) {
        Some(cluster) => registry.sub_registry_with_label(("cluster".into(), cluster.into())),
        None => registry,
    }
}
