//! The store behind a role: embedded, or reached over the network.

use std::sync::Arc;

use anyhow::{Context, Result, bail};
use axum::Router;
use common_server::metrics::{Metrics, Registry};
use indexer_store::grpc::RemoteStore;
use indexer_store::{
    Backend, EmbeddedStore, IndexWatch, IndexWriter, JournalSettings, LoadProgress, StoreSource,
    backup_route, copy_index,
};
use indexer_store_raft::{StatusClient, learn_members};
use indexer_store_redis::LazyRedis;
use proto_model::Revision;
use services_config::Config;
use services_overview::StoreNodeStatuses;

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

    /// The store of a scorer without engines.
    pub(crate) fn empty(config: &Config) -> Self {
        let store = EmbeddedStore::in_memory(services_config::embedded_settings(config));
        Self::new(None, Arc::new(store))
    }

    /// Opens the embedded store, in memory or on disk. `progress` counts the bytes loaded.
    pub(crate) async fn embedded(
        config: &Config,
        progress: LoadProgress,
        metrics: &Metrics,
    ) -> Result<Self> {
        let settings = services_config::embedded_settings(config);
        let store = match config.store.data.clone() {
            None => {
                tracing::info!(
                    "the index is in memory only: after a restart it has only the blocks that \
                     engines replay or cache afterwards; --data DIR persists it"
                );
                EmbeddedStore::in_memory(settings)
            }
            Some(directory) => {
                if let Some(url) = &config.store.copy_from {
                    let predecessor = config.access.client_for(url, None);
                    let copied = copy_index(&predecessor, &directory).await;
                    copied.context("store.data")?;
                }

                let journal = JournalSettings {
                    progress,
                    ..JournalSettings::default()
                };
                tokio::task::spawn_blocking(move || {
                    EmbeddedStore::open(&directory, settings, journal)
                })
                .await
                .context("opening the store")?
                .context("store.data")?
            }
        };

        metrics.register(|registry| store.register(registry));

        let store = Arc::new(store);
        Ok(Self {
            embedded: Some(Arc::clone(&store)),
            ..Self::new(None, store)
        })
    }

    /// Connects to a store in other processes. Succeeds even if the store is not reachable yet.
    pub(crate) async fn remote(source: &StoreSource, metrics: &Metrics) -> Result<Self> {
        match source.backend {
            Backend::Embedded => bail!("an embedded store belongs to one process"),
            Backend::Raft => Self::raft(source, metrics).await,
            Backend::Redis => Self::redis(source, metrics).await,
        }
    }

    async fn raft(source: &StoreSource, metrics: &Metrics) -> Result<Self> {
        let settings = services_config::remote_settings(source)?;
        if let Some(tls) = &settings.tls {
            tls.check().await.context("store.tls")?;
        }

        let store = RemoteStore::connect(settings.clone())?;
        tokio::spawn(learn_members(store.clone(), settings));

        metrics.register(|registry| store.register(labelled(registry, source.cluster.as_deref())));
        Ok(Self::new(source.cluster.clone(), Arc::new(store)))
    }

    async fn redis(source: &StoreSource, metrics: &Metrics) -> Result<Self> {
        tokio::spawn(source.client_tls().report_findings());

        let metrics = metrics.clone();
        let cluster = source.cluster.clone();
        let store = LazyRedis::connect(services_config::redis_settings(source)?, move |store| {
            metrics.register(|registry| store.register(labelled(registry, cluster.as_deref())));
        })
        .await
        .context("store.redis")?;

        Ok(Self::new(source.cluster.clone(), store))
    }

    /// `None` for a store in another process.
    pub(crate) fn revision(&self) -> Option<Revision> {
        self.embedded.as_ref().map(|store| store.revision())
    }

    pub(crate) fn is_embedded(&self) -> bool {
        self.embedded.is_some()
    }

    /// `GET /v1/store/backup`, if the index is in this process.
    pub(crate) fn routes(&self) -> Router {
        match self.embedded.clone() {
            Some(store) => backup_route(move || store.backup()),
            None => Router::new(),
        }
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

/// Periodically checks the members of a Raft store, for this process's findings and its page. Does
/// nothing for other stores.
pub(super) fn watch_members(source: &StoreSource, nodes: &Arc<StoreNodeStatuses>) -> Result<()> {
    if source.backend != Backend::Raft {
        return Ok(());
    }

    let tls = services_config::store_client_tls(&source.tls)?;
    let client = StatusClient::new(&source.addresses, tls.as_ref());
    Arc::clone(nodes).watch(source.cluster.clone(), source.addresses.clone(), client);
    Ok(())
}

/// The registry for a store's metrics, with the label `cluster` if the store has one.
fn labelled<'a>(registry: &'a mut Registry, cluster: Option<&str>) -> &'a mut Registry {
    if let Some(cluster) = cluster {
        registry.add_label("cluster", cluster);
    }
    registry
}
