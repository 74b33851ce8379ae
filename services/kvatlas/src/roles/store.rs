//! A node of the replicated store as a role.
//!
//! ```text
//!  :7400 gRPC  ◀─ ingestors (append), scorers (watch)
//!              ◀─ other nodes (Raft), operators (membership)
//!  :7401 HTTP  ◀─ metrics, probes
//! ```

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use axum::http::StatusCode;
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{IntoResponse, Json, Response};
use axum::routing::get;
use axum::{Router, extract};
use common_server::access::AllowedClients;
use common_server::admin::ReadyGate;
use common_server::drain::Roles;
use common_server::listener::{BoundPort, Listener, ListenerSettings};
use common_server::telemetry::TraceRequests;
use indexer_store::grpc::{StoreService, StoreServiceSettings};
use indexer_store_raft::{
    AdminClient, AdminError, NodeStatus, RaftSettings, RaftStore, RefusalReason,
};
use tokio_util::sync::CancellationToken;
use tonic::service::LayerExt;

use super::backend::backup_route;
use super::port::{allowed_clients, bind_http, bound_url};
use super::store_nodes::examine_peers;
use super::{Process, load};
use crate::config::Config;
use crate::config::wiring::stores;

const READINESS_TICK: Duration = Duration::from_millis(100);
/// Connections that are still open this long after the stop are closed.
const CLOSE_AFTER: Duration = Duration::from_secs(3);
/// The interval between attempts to create the cluster while peers are unreachable.
const BOOTSTRAP_RETRY: Duration = Duration::from_secs(1);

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
    let options = stores::raft(config)?;
    let tls = stores::server_tls(&config.store.tls)?;
    let access = allowed_clients(config).await?;
    let grpc = BoundPort::bind(&config.store.listen, &["h2"], &tls, access.clone()).await?;
    let http = bind_http(config, &config.store.http).await?;
    let urls = (grpc.address()?.to_string(), bound_url(&http)?);
    let progress = options.disk.progress.clone();
    let (http, node) = load(http, process.routes(), &gate, &progress, open(&options)).await?;
    let service = StoreService::new(
        Arc::clone(&node) as _,
        Arc::clone(&node) as _,
        StoreServiceSettings::default(),
    );
    process.metrics.register(|registry| {
        node.register(registry);
        service.register(registry);
    });
    let backed_up = Arc::clone(&node);
    let backup = backup_route(move || backed_up.backup());
    let backup = backup.route_layer(from_fn_with_state(Arc::clone(&node), only_when_ready));
    process.serve_http(http, status_route(&node).merge(backup));
    let roles = &mut process.roles;
    let stop = roles.stop();
    roles.spawn(
        "readiness",
        report_readiness(gate, Arc::clone(&node), stop.clone()),
    );
    let connections = ListenerSettings {
        // No limit of our own: every scorer and ingestor keeps connections open.
        connections_max: usize::MAX,
        ..Default::default()
    };
    let grpc = grpc.listen(connections, stop.clone());
    let (served, calls) = (Arc::clone(&node), service.clone());
    roles.spawn("gRPC", serve(grpc, access, served, calls, stop.clone()));
    let (examined, until) = (examine_peers(Arc::clone(&node)), stop.clone());
    roles.spawn("findings", async move {
        until.run_until_cancelled(examined).await;
    });
    roles.spawn("node", supervise(Arc::clone(&node), stop));
    spawn_bootstrap(config, &options, &node, roles);
    let limit = config.drain_timeout.duration() / 2;
    process.stop_after_drain(async move {
        node.drain(limit).await;
        service.drain();
    });
    tracing::info!(
        grpc = urls.0,
        http = urls.1,
        node = options.node_id,
        "store is up"
    );
    Ok(())
}

async fn open(options: &RaftSettings) -> Result<Arc<RaftStore>> {
    let opened = Box::pin(RaftStore::start(options.clone())).await;
    opened.with_context(|| format!("store.data {}", options.data.display()))
}

/// `GET /v1/store`: the node as it sees itself, and where the leader is.
fn status_route(node: &Arc<RaftStore>) -> Router {
    #[derive(serde::Serialize)]
    struct Status {
        leader: Option<String>,
        node: NodeStatus,
    }
    let status = |extract::State(node): extract::State<Arc<RaftStore>>| async move {
        Json(Status {
            leader: node.leader(),
            node: node.status(),
        })
    };
    Router::new()
        .route("/v1/store", get(status))
        .with_state(Arc::clone(node))
}

/// Refuses a backup of a state that may be stale, unless the query is `force=true`.
async fn only_when_ready(
    extract::State(node): extract::State<Arc<RaftStore>>,
    request: extract::Request,
    next: Next,
) -> Response {
    let forced = request.uri().query() == Some("force=true");
    let has_index = node.status().revision.is_some();
    let advice = match has_index {
        true => "ask another node, or add ?force=true for this node's stale index",
        false => "it has no index; ask another node",
    };
    match node.unready().filter(|_| !(forced && has_index)) {
        None => next.run(request).await,
        Some(reason) => {
            let text = format!("no backup, because this node is not ready ({reason}); {advice}\n");
            (StatusCode::SERVICE_UNAVAILABLE, text).into_response()
        }
    }
}

/// Serves nodes, operators, ingestors and scorers until `stop`.
async fn serve(
    listener: Listener,
    access: AllowedClients,
    node: Arc<RaftStore>,
    service: StoreService,
    stop: CancellationToken,
) -> Result<(), NodeError> {
    indexer_store_raft::server()
        .layer(access.grpc())
        .add_routes(
            node.services()
                .add_service(TraceRequests.named_layer(service)),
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

/// Reports readiness: a node is ready when it has caught up with the cluster and knows the leader.
/// Logs changes of the leader.
async fn report_readiness(gate: ReadyGate, node: Arc<RaftStore>, stop: CancellationToken) {
    let mut tick = tokio::time::interval(READINESS_TICK);
    let mut known = None;
    while stop.run_until_cancelled(tick.tick()).await.is_some() {
        let (leader, unready) = (node.leader(), node.unready());
        if leader != known {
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
        known = leader;
    }
}

/// Creates the cluster from the peer with the lowest id, if that peer has none yet.
///
/// No second cluster arises among the peers. A node that is in a cluster refuses, and a new node
/// refuses while any peer is unreachable or in a cluster.
fn spawn_bootstrap(
    config: &Config,
    options: &RaftSettings,
    node: &Arc<RaftStore>,
    roles: &mut Roles,
) {
    let peers: Vec<(u64, String)> = options.peers.clone().into_iter().collect();
    let lowest = peers.iter().map(|(id, _)| *id).min();
    if !config.store.bootstrap || lowest != Some(options.node_id) {
        return;
    }
    let client = AdminClient::new(&options.advertise, options.tls.clone());
    let (node, stop) = (Arc::clone(node), roles.stop());
    // A store of one may have grown. Its members call within an election timeout, which ends a
    // node that has lost its disk.
    let listen = match peers.len() {
        1 => options.tuning.election_timeout_max + options.tuning.heartbeat_interval,
        _ => Duration::ZERO,
    };
    roles.spawn("bootstrap", async move {
        stop.run_until_cancelled(tokio::time::sleep(listen)).await;
        stop.run_until_cancelled(make_cluster(client, &node, &peers))
            .await;
        // A role must run until `stop`.
        stop.cancelled().await;
    });
}

async fn make_cluster(client: AdminClient, node: &RaftStore, peers: &[(u64, String)]) {
    let mut logged = None;
    while node.status().last_log.is_none() {
        match client.init(peers).await {
            Ok(()) => tracing::info!(?peers, "made a new store of these nodes"),
            Err(error) => {
                let error = match error {
                    // Asked again, because the peers may be emptied too.
                    AdminError::Refused {
                        reason: RefusalReason::AlreadyInitialised,
                        ..
                    } => "a store exists; this node waits for its admission".to_owned(),
                    other => other.to_string(),
                };
                if logged.as_ref() != Some(&error) {
                    tracing::info!(error, "no store is made yet");
                    logged = Some(error);
                }
                tokio::time::sleep(BOOTSTRAP_RETRY).await;
            }
        }
    }
}
