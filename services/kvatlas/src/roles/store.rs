//! `kvatlas store`: a node of the replicated store.
//!
//! ```text
//!  :7400 gRPC  ◀─ ingestors (append), scorers (watch)
//!              ◀─ other nodes (Raft), operators (membership)
//!  :7401 HTTP  ◀─ metrics, probes
//! ```

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use common_server::access::{AllowedClients, StoreMemberMarker};
use common_server::admin::ReadinessConditionHandle;
use common_server::listener::{Listener, ListenerSettings};
use common_server::telemetry::TraceContextLayer;
use indexer_store::grpc::{StoreService, StoreServiceSettings};
use indexer_store_raft::{RaftSettings, RaftStore, bootstrap, check_members};
use services_config::{Config, Role};
use tokio_util::sync::CancellationToken;
use tonic::body::Body;
use tonic::codegen::http::Request;
use tonic::service::LayerExt;
use tower::util::MapRequestLayer;

use super::overview::{self, OverviewRoleHandles};
use super::process::READINESS_TICK;
use super::process::ports::{bind_http, bind_store, bound_url};
use super::{Process, ReloadedConfigReceiver};

/// Connections that are still open this long after the stop are closed.
const CLOSE_AFTER: Duration = Duration::from_secs(3);

/// Why a node ended before the stop.
#[derive(Debug, thiserror::Error)]
enum NodeError {
    /// The disk failed, or Raft detected a broken invariant.
    #[error("the node cannot go on: {0}")]
    Failed(String),
    #[error("gRPC server failed")]
    Transport(#[from] tonic::transport::Error),
}

pub(crate) async fn start(config: &Config, process: &mut Process) -> Result<()> {
    let gate = process.readiness.gate("node");
    let settings = services_config::raft_settings(config)?;

    let grpc = bind_store(config, process).await?;
    let access = grpc.access().clone();
    let http = bind_http(config, process, &config.store.http).await?;
    let grpc_address = grpc.address()?.to_string();
    let http_url = bound_url(&http)?;
    let http_port = http.address()?.port();
    let overview = overview::join(
        config,
        process,
        Role::Store,
        http_port,
        OverviewRoleHandles::default(),
    );

    let (http, node) = process
        .answer_probes_while(http, &gate, &settings.disk.progress, open(&settings))
        .await?;
    let service = StoreService::new(
        Arc::clone(&node) as _,
        Arc::clone(&node) as _,
        StoreServiceSettings::default(),
    );
    process.metrics.register(|registry| {
        node.register(registry);
        service.register(registry);
    });

    let member = Arc::clone(&node);
    process.admit_members(move || member.member_addresses());

    let page = overview::routes(config, process, &overview);
    process.serve_http(
        config,
        http,
        indexer_store_raft::http_routes(&node).merge(page),
    );
    process.spawn_until_stop("readiness", report_readiness(gate, Arc::clone(&node)));

    let stop = process.roles.stop();
    let connections = ListenerSettings {
        // Connections are not limited, because every scorer and ingestor keeps some open.
        connections_max: usize::MAX,
        ..Default::default()
    };
    let listener = grpc.listen(connections, stop.clone());
    let server = serve(
        listener,
        access,
        Arc::clone(&node),
        service.clone(),
        stop.clone(),
    );
    process.roles.spawn("gRPC", server);

    process.spawn_until_stop("findings", check_members(Arc::clone(&node)));
    process
        .roles
        .spawn("node", supervise(Arc::clone(&node), stop));
    let following = follow_peers(Arc::clone(&node), process.reloads());
    process.spawn_until_stop("store.peers", following);
    if config.store.bootstrap {
        process.spawn_until_stop("bootstrap", bootstrap(Arc::clone(&node), settings.clone()));
    }

    let drain_timeout = config.drain_timeout.duration() / 2;
    process.stop_after_drain(async move {
        node.drain(drain_timeout).await;
        service.drain();
    });
    tracing::info!(
        grpc = grpc_address,
        http = http_url,
        node = settings.node_id,
        "store is up"
    );
    Ok(())
}

async fn follow_peers(node: Arc<RaftStore>, mut reloads: ReloadedConfigReceiver) {
    loop {
        let config = reloads.next().await;
        if node.set_peers(config.store.members().collect()) {
            tracing::info!(peers = ?config.store.peers, "store.peers has changed");
        }
    }
}

fn free_bytes(folder: &Path) -> Option<u64> {
    let volume = rustix::fs::statvfs(folder).ok()?;
    Some(volume.f_bavail.saturating_mul(volume.f_frsize))
}

async fn open(settings: &RaftSettings) -> Result<Arc<RaftStore>> {
    let with_volume = RaftSettings {
        free_bytes,
        ..settings.clone()
    };
    RaftStore::start(with_volume)
        .await
        .with_context(|| format!("store.data {}", settings.data.display()))
}

/// Serves nodes, operators, ingestors and scorers until `stop`.
async fn serve(
    listener: Listener,
    access: AllowedClients,
    node: Arc<RaftStore>,
    service: StoreService,
    stop: CancellationToken,
) -> Result<(), NodeError> {
    let receiver = Arc::clone(&node);
    let mark_member = move |mut request: Request<Body>| {
        if receiver.is_from_member(&request) {
            request.extensions_mut().insert(StoreMemberMarker);
        }
        request
    };

    indexer_store_raft::server()
        .layer(MapRequestLayer::new(mark_member))
        .layer(access)
        .add_routes(
            node.services()
                .add_service(TraceContextLayer.named_layer(node.guarded(service))),
        )
        .serve_with_incoming_shutdown(listener.grpc(CLOSE_AFTER), stop.cancelled_owned())
        .await?;
    Ok(())
}

/// Shuts the node down at `stop`. If the node fails first, the error ends the process.
async fn supervise(node: Arc<RaftStore>, stop: CancellationToken) -> Result<(), NodeError> {
    tokio::select! {
        reason = node.failed() => return Err(NodeError::Failed(reason)),
        () = stop.cancelled() => {}
    }
    node.shutdown().await;
    Ok(())
}

/// Reports readiness: a node is ready when it has caught up with its Raft group and knows the leader.
/// Logs changes of the leader. Never returns.
async fn report_readiness(gate: ReadinessConditionHandle, node: Arc<RaftStore>) {
    let mut tick = tokio::time::interval(READINESS_TICK);
    let mut previous_leader = None;

    loop {
        tick.tick().await;
        let leader = node.leader();
        let unready = node.unready();

        if leader != previous_leader {
            match &leader {
                Some(leader) => tracing::info!(leader, own = node.leads(), "has a leader"),
                None => tracing::warn!(reason = unready, "has no leader"),
            }
        }

        match unready {
            Some(reason) => gate.not_ready(reason),
            None if leader.is_none() => gate.not_ready("no leader is known"),
            None => gate.ready(),
        }
        previous_leader = leader;
    }
}
