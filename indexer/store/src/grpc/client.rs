//! The client: a store in other processes.

mod append;
mod clock;
mod connect;
mod diagnosis;
mod fault;
mod nodes;
mod position;
mod request;
mod settings;
mod slow_link;
mod watch;

use std::sync::Arc;

use async_trait::async_trait;
use common_server::channel::{ChannelPool, ReconnectingChannel};
use common_server::metrics::Registry;
use proto_model::Batch;

use self::diagnosis::ConnectionWarningReporter;
pub use self::diagnosis::call_failure;
use self::nodes::KnownStoreNodes;
pub use self::settings::RemoteSettings;
use self::slow_link::SlowLinkChannels;
use super::ExpectedStore;
use super::metrics::ClientMetrics;
use crate::batch::batch_weight;
use crate::seam::{AppendError, Appended, IndexWatch, IndexWriter, Position, WatchStream};
use crate::settings::InvalidSettings;

/// A store behind gRPC, on one node or several. Clones share one client.
///
/// - **Appends** go to the node believed to be the leader. Leader hints are
///   followed, also to addresses that are not in the list. The same bytes are sent
///   again until a node answers or the deadline passes; the store drops duplicates.
/// - **Watches** may be served by any node. When a node fails, falls silent or is
///   behind, the watch continues at another node and the reader does not notice.
///   A watch ends, with a retryable error, only if continuing needs a snapshot or no
///   node serves it for [`RemoteSettings::watch_patience`].
/// - **Times** of items are translated from the node's clock to this process's.
/// - **Revisions never go back**, neither before `after` nor before what was
///   delivered since.
///
/// Only a batch that is too large, malformed or [refused](AppendError::Refused) fails permanently.
///
/// Connections are made when they are needed. Use within a Tokio runtime.
#[derive(Debug, Clone)]
pub struct RemoteStore {
    shared: Arc<SharedStoreClient>,
}

#[derive(Debug)]
struct SharedStoreClient {
    settings: RemoteSettings,
    nodes: KnownStoreNodes,
    append_channels: ChannelPool<ReconnectingChannel>,
    slow_link: SlowLinkChannels,
    metrics: ClientMetrics,
    warnings: ConnectionWarningReporter,
}

impl RemoteStore {
    /// # Errors
    /// If the settings cannot work.
    pub fn connect(settings: RemoteSettings) -> Result<Self, InvalidSettings> {
        settings.validate()?;
        let shared = SharedStoreClient {
            nodes: KnownStoreNodes::new(settings.addresses.clone()),
            append_channels: ChannelPool::default(),
            slow_link: SlowLinkChannels::default(),
            settings,
            metrics: ClientMetrics::default(),
            warnings: ConnectionWarningReporter::default(),
        };
        Ok(Self {
            shared: Arc::new(shared),
        })
    }

    /// Names the store and its members, until the next call. Members are tried after the configured
    /// addresses. Appends and watches leave all other addresses, and other stores refuse them.
    pub fn learn_members(&self, cluster: Option<&str>, addresses: Vec<String>) {
        self.shared
            .nodes
            .learn(ExpectedStore::new(cluster), addresses);
    }

    /// Adds this client's metrics, named `kvatlas_store_client_*`.
    pub fn register(&self, registry: &mut Registry) {
        registry.include(&self.shared.metrics.registry);
    }
}

#[async_trait]
impl IndexWriter for RemoteStore {
    async fn append(&self, batch: &Batch) -> Result<Appended, AppendError> {
        let bytes = batch_weight(batch);
        let limit = self.shared.settings.batch_bytes_max;
        if bytes > limit {
            self.shared.metrics.append_ended("too_large");
            return Err(AppendError::TooLarge { bytes, limit });
        }
        append::append(&self.shared, batch).await
    }
}

impl IndexWatch for RemoteStore {
    fn watch_from(&self, after: Option<Position>) -> WatchStream {
        watch::watch(Arc::clone(&self.shared), after)
    }
}
