//! The replicated store: starts a node, and implements the store traits on it.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use async_trait::async_trait;
use common_server::metrics::Registry;
use futures::future::BoxFuture;
use indexer_state::State;
use indexer_store::{
    AppendError, Appended, Backup, IndexWatch, IndexWriter, Position, WatchStream, WatchedState,
    WatchedStateStats, register_state_metrics,
};
use openraft::storage::RaftLogStorage;
use openraft::{Config, Raft, SnapshotPolicy};
use parking_lot::Mutex;
use proto_api::v1::store_admin_server::StoreAdminServer;
use proto_model::{Batch, Cursor, Publisher, Revision};
use tokio::sync::{Notify, Semaphore};
use tokio::task::JoinSet;
use tonic::body::Body;
use tonic::codegen::http::Request;
use tonic::service::Routes;

use crate::admin::ClusterStatus;
use crate::cluster::RaftCluster;
use crate::disk::{BACKUP, DiskSettings, NodeDisk, OpenError, RECOVERED_FROM};
use crate::health::{NodeHealth, millis};
use crate::leadership::elections::campaign;
use crate::leadership::keep_alive::send_keep_alives;
use crate::leadership::resignation::check_quorum;
use crate::leadership::slow_leader::yield_to_faster_disks;
use crate::leadership::transfer::LeadershipTransfer;
use crate::membership::MembershipManager;
use crate::metrics::NodeMetrics;
use crate::node::Node;
use crate::node::split_brain::{SplitBrainDetector, watch_other_stores};
use crate::proposals::ProposalQueue;
use crate::replay::replay;
use crate::rpc::client::MemberClient;
use crate::rpc::network::RaftLinkFactory;
use crate::service::admin::AdminService;
use crate::service::admission::{AdmissionControlledRaftService, is_from_member};
use crate::service::store_guard::StoreIdCheckMiddleware;
use crate::settings::RaftSettings;
use crate::state_machine::StateMachine;
use crate::status::NodeStatus;
use crate::tasks::addresses::follow_addresses;
use crate::tasks::agreement::agree;
use crate::tasks::enrolment::enrol;
use crate::types::{NodeId, Snapshot, next_index};
use crate::watch::WatchServer;
use crate::{host, runtime, tasks};

/// A node of a replicated store.
///
/// The node takes part in its Raft cluster only while the caller serves [`services`](Self::services)
/// at the advertised address.
pub struct RaftStore {
    pub(crate) node: Arc<Node>,
    /// Aborted when the store is dropped.
    tasks: Mutex<JoinSet<()>>,
}

impl RaftStore {
    /// The services for other nodes and operators. Serve them at the advertised address, preferably
    /// with [`server`](crate::server). The server provides TLS, if any.
    #[must_use]
    pub fn services(&self) -> Routes {
        let raft = AdmissionControlledRaftService::new(&self.node);
        let admin = StoreAdminServer::new(AdminService {
            node: Arc::clone(&self.node),
        });
        Routes::new(raft).add_service(self.guarded(admin))
    }

    /// Whether this is one of Raft's own calls, from a member. The member may be at an address that
    /// this node does not know yet, because it has moved, or has joined while this node was down.
    #[must_use]
    pub fn is_from_member(&self, request: &Request<Body>) -> bool {
        is_from_member(&self.node, request)
    }

    /// Where the members are reached now.
    #[must_use]
    pub fn member_addresses(&self) -> Vec<String> {
        let cluster = &self.node.cluster;
        let current = |member| cluster.client.addresses.current(member);
        cluster.members().iter().map(current).collect()
    }

    /// Makes `service` refuse the calls that are meant for another store.
    #[must_use]
    pub fn guarded<S>(&self, service: S) -> StoreIdCheckMiddleware<S> {
        let health = Arc::clone(&self.node.cluster.health);
        StoreIdCheckMiddleware { service, health }
    }

    #[must_use]
    pub fn status(&self) -> NodeStatus {
        self.node.report().into()
    }

    /// All nodes, as this one knows them, each with its own report.
    pub fn cluster_status(&self) -> BoxFuture<'_, ClusterStatus> {
        Box::pin(async move { self.node.cluster_status().await.into() })
    }

    /// Why readers should use another node; `None` if they are served here.
    #[must_use]
    pub fn unready(&self) -> Option<String> {
        self.node.unready()
    }

    /// Replaces [`RaftSettings::peers`]. Returns whether they have changed.
    pub fn set_peers(&self, peers: BTreeMap<NodeId, String>) -> bool {
        let mut current = self.node.cluster.peers.lock();
        let has_changed = *current != peers;
        *current = peers;
        has_changed
    }

    /// Waits until the node fails, because its disk failed or openraft stopped, and returns the
    /// reason. The process should then exit.
    pub fn failed(&self) -> impl Future<Output = String> + Send + 'static {
        let health = Arc::clone(&self.node.cluster.health);
        async move { health.failure().await }
    }

    /// Refuses new appends, finishes those in flight, and transfers the leadership, all
    /// within `limit`. Watches and votes continue.
    pub fn drain(&self, limit: Duration) -> BoxFuture<'_, ()> {
        Box::pin(self.node.transfer.drain(limit))
    }

    /// Ends the node and its watches, and closes the directory.
    pub fn shutdown(&self) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let health = &self.node.cluster.health;
            health.end("the store was shut down", false);
            self.tasks.lock().abort_all();
            // A panic of openraft's task was logged.
            let _ = Box::pin(self.node.cluster.raft.shutdown()).await;
            self.node.machine.watched.close("the store was shut down");
        })
    }

    pub fn register(&self, registry: &mut Registry) {
        let node = Arc::clone(&self.node);
        let status = move || (node.report().into(), node.machine.disk.stats());
        self.node.metrics.register(registry, status);
        self.node.cluster.fsyncs().register(registry);

        let watched = self.node.machine.watched.clone();
        register_state_metrics(registry, move || Some(watched.clone()));
    }

    /// A publisher's cursor; `None` if the publisher is not known.
    #[must_use]
    pub fn cursor(&self, publisher: &Publisher) -> Option<Cursor> {
        self.node.machine.watched.cursor(publisher)
    }

    /// A copy-on-write copy of this node's state.
    #[must_use]
    pub fn backup(&self) -> Backup {
        Backup::of(&self.node.machine.watched)
    }

    #[must_use]
    pub fn stats(&self) -> WatchedStateStats {
        self.node.machine.watched.stats()
    }

    /// Whether this node leads, as far as it knows.
    #[must_use]
    pub fn leads(&self) -> bool {
        self.node.cluster.leads()
    }

    /// The leader's address, as far as this node knows; `None` if no majority confirms the leader.
    #[must_use]
    pub fn leader(&self) -> Option<String> {
        let leader = self.node.cluster.member(self.node.leader_id()?)?;
        Some(leader.address)
    }
}

impl Drop for RaftStore {
    fn drop(&mut self) {
        self.node.machine.watched.close("the store was dropped");
    }
}

#[async_trait]
impl IndexWriter for RaftStore {
    async fn append(&self, batch: &Batch) -> Result<Appended, AppendError> {
        // A new store has no rules until it has negotiated.
        let has_waited = self.leads();
        if has_waited {
            self.node.proposals.negotiated().await;
        }

        if self.node.machine.watched.has_rules_for(batch) {
            return self.node.proposals.append(batch).await;
        }

        // A follower may not have applied the newest configuration yet.
        if has_waited && self.leads() {
            Err(AppendError::awaiting_rules())
        } else {
            let leader = self.leader();
            Err(AppendError::NotLeader { leader })
        }
    }
}

impl IndexWatch for RaftStore {
    fn watch_from(&self, after: Option<Position>) -> WatchStream {
        self.node.watches.watch(after)
    }
}

/// Why a node did not start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    #[error(transparent)]
    Open(#[from] OpenError),
    #[error("the backup or the standalone's directory cannot be read")]
    Standalone(#[from] indexer_store::OpenError),
    #[error("the node's log or snapshot cannot be read: {reason}")]
    Recover { reason: String },
    #[error("this node's data is damaged: {what}; recover from another node, or from a backup")]
    DamagedSource { what: String },
    #[error("this is the directory of node {seen}, not {expected}; give --node-id {seen}")]
    OtherSource { seen: NodeId, expected: NodeId },
    #[error("the new store cannot be written to {path}: {reason}")]
    Target { path: PathBuf, reason: String },
    #[error("{path} has a node's data already; give an empty directory")]
    NotEmpty { path: PathBuf },
    #[error("{path} holds no {wanted}")]
    NoIndex { path: PathBuf, wanted: &'static str },
}

impl RaftStore {
    /// Opens the directory, restores the state, and joins the Raft cluster. Returns when the state
    /// has everything that is known to be committed. Readers are served once a leader has confirmed
    /// that nothing is missing.
    ///
    /// # Errors
    /// If the directory cannot be used.
    pub fn start(settings: RaftSettings) -> BoxFuture<'static, Result<Arc<Self>, StartError>> {
        Box::pin(start(settings))
    }
}

async fn start(settings: RaftSettings) -> Result<Arc<RaftStore>, StartError> {
    let settings = Arc::new(settings);
    let machine = open(&settings).await?;
    let shared = Arc::clone(&machine.shared);
    let mut disk = shared.disk.clone();
    let health = Arc::clone(&shared.health);
    warn_if_recovered(&disk);

    let committed = disk.read_committed().await.map_err(unreadable)?;
    let replayed = replay(&shared, next_index(committed.as_ref())).await;
    replayed.map_err(unreadable)?;

    let client = MemberClient::new(Arc::clone(&settings), disk.clone(), Arc::clone(&health));
    let client = Arc::new(client);
    let metrics = Arc::new(NodeMetrics::default());
    let links = RaftLinkFactory {
        client: Arc::clone(&client),
        metrics: Arc::clone(&metrics),
        log_keep_entries: settings.log_keep_entries,
        append_queues: Arc::default(),
    };
    let is_only_voter = shared.membership().voter_ids().eq([settings.node_id]);
    let config = Arc::new(config(&settings, is_only_voter)?);
    let raft = Raft::new(settings.node_id, config, links, disk, machine)
        .await
        .map_err(unreadable)?;
    shared.run();

    let cluster = RaftCluster {
        peers: Arc::new(Mutex::new(settings.peers.clone())),
        settings,
        raft,
        client,
        health,
    };
    let (proposals, proposer) = ProposalQueue::new(cluster.clone(), Arc::clone(&metrics));
    let proposals = Arc::new(proposals);
    let transfer = Arc::new(LeadershipTransfer {
        cluster: cluster.clone(),
        proposals: Arc::clone(&proposals),
    });
    let membership = MembershipManager {
        cluster: cluster.clone(),
        transfer: Arc::clone(&transfer),
        machine: Arc::clone(&shared),
        permit: Semaphore::new(1),
    };
    let watches = Arc::new(WatchServer {
        cluster: cluster.clone(),
        watched: shared.watched.clone(),
    });

    let node = Arc::new(Node {
        cluster,
        disk_bytes: AtomicU64::new(0),
        space_bytes: AtomicU64::new(0),
        machine: shared,
        transfer,
        membership,
        removal_notice: Notify::new(),
        not_admitted: Mutex::default(),
        split_brain: SplitBrainDetector::default(),
        proposals,
        watches,
        metrics,
    });

    let tasks = Mutex::new(spawn_tasks(&node, proposer));
    Ok(Arc::new(RaftStore { node, tasks }))
}

/// Warns at each start of a recovered node, until its first own snapshot.
fn warn_if_recovered(disk: &NodeDisk) {
    if let Some(saved) = disk.snapshot()
        && let Some(cluster) = saved.meta.snapshot_id.strip_prefix(RECOVERED_FROM)
        && cluster != BACKUP
    {
        tracing::warn!(
            cluster,
            "this node was recovered from one node of this cluster; what only the others had is lost"
        );
    }
}

fn spawn_tasks(
    node: &Arc<Node>,
    proposer: impl Future<Output = ()> + Send + 'static,
) -> JoinSet<()> {
    let mut running = JoinSet::new();
    running.spawn(proposer);
    running.spawn(campaign(node.cluster.clone()));
    running.spawn(check_quorum(node.cluster.clone()));
    running.spawn(send_keep_alives(node.cluster.clone()));
    running.spawn(yield_to_faster_disks(Arc::clone(&node.transfer)));
    running.spawn(tasks::follow_raft(Arc::clone(node)));
    running.spawn(tasks::follow_disk(Arc::clone(node)));
    running.spawn(tasks::begin_history(Arc::clone(node)));
    running.spawn(tasks::take_snapshots(Arc::clone(node)));
    running.spawn(tasks::measure_disk(Arc::clone(node)));
    running.spawn(tasks::detect_removal(Arc::clone(node)));
    running.spawn(tasks::complete_changes(Arc::clone(node)));
    running.spawn(agree(Arc::clone(node)));
    running.spawn(enrol(Arc::clone(node)));
    running.spawn(watch_other_stores(Arc::clone(node)));
    running.spawn(follow_addresses(Arc::clone(node)));
    running
}

/// Opens the directory of a node. The state is that of its snapshot, or empty.
pub(crate) async fn open(settings: &RaftSettings) -> Result<StateMachine, StartError> {
    let node = settings.clone();
    let disk = DiskSettings {
        limits: settings.state.limits.clone(),
        ..settings.disk.clone()
    };
    let opened = runtime::spawn_blocking(async move { host::open_disk(&node, disk) });
    let disk = opened.await.map_err(unreadable)??;

    let for_log = disk.clone();
    let for_snapshot = disk.clone();
    let (scanned, saved) = tokio::join!(
        runtime::spawn_blocking(async move { for_log.scan_log() }),
        runtime::spawn_blocking(async move { for_snapshot.load_snapshot() }),
    );
    scanned.map_err(unreadable)??;
    let saved = saved.map_err(unreadable)??;

    let (applied, revision, state) = match saved {
        Some(Snapshot { meta, snapshot }) => {
            let applied = meta.last_log_id.map(|last| last.index);
            (applied, snapshot.revision, snapshot.state)
        }
        None => {
            let empty = State::new(settings.state.limits.clone());
            (None, Revision(0), empty)
        }
    };
    let watched = WatchedState::replica(state, revision, settings.state.clone());

    // Without a snapshot the history has not begun, even if the head names a Raft cluster.
    let begun = if revision > Revision(0) {
        disk.cluster()
    } else {
        None
    };
    let health = Arc::new(NodeHealth::new(begun, applied));
    Ok(StateMachine::new(watched, health, disk))
}

pub(crate) fn unreadable(error: impl std::fmt::Display) -> StartError {
    StartError::Recover {
        reason: error.to_string(),
    }
}

fn config(settings: &RaftSettings, is_only_voter: bool) -> Result<Config, StartError> {
    let tuning = &settings.tuning;
    // How long openraft's voters refuse other candidates after they heard a leader, and how long a
    // leader takes writes after a majority has heard it.
    let lease = millis(tuning.election_timeout_min);

    let config = Config {
        cluster_name: "kvatlas".into(),
        heartbeat_interval: millis(tuning.heartbeat_interval),
        election_timeout_min: lease - 1,
        election_timeout_max: lease,
        // See `elections`.
        enable_elect: false,
        enable_pre_vote: Some(false),
        // A restarted leader would campaign without a pre-vote, and unseat its successor.
        enable_leader_restore: Some(is_only_voter),
        // An entry is replicated while the next one is written.
        broadcast_submitted_on_append: Some(true),
        // A node stores entries and votes also while it applies none, as during a repair. The queue
        // holds ranges of indexes, and openraft reads at most 1,024 entries ahead of those that it applies.
        enable_unbounded_state_machine_buffer: Some(true),
        snapshot_policy: SnapshotPolicy::Never,
        max_in_snapshot_log_to_keep: settings.log_keep_entries,
        max_payload_entries: settings.entries_per_message,
        ..Config::default()
    };
    config.validate().map_err(unreadable)
}
