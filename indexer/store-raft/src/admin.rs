//! The gRPC client with which operators create a Raft cluster, change its members and read its
//! status.

use std::sync::Arc;
use std::time::Duration;

use common_server::tls::TlsClient;
use indexer_store::grpc::{ExpectedStore, call_failure};
use proto_api::v1;
use proto_api::v1::store_admin_client::StoreAdminClient;
use proto_api::v1::{
    InitialiseStoreRequest, JoinStoreRequest, StoreAdminReply, StoreNodeRequest, StoreStatus,
    StoreStatusRequest, UpdateStoreRequest,
};
use serde::Serialize;
use tonic::service::interceptor::InterceptedService;
use tonic::{Code, Response, Status};

use crate::host::{self, Channel};
use crate::rpc::client::endpoint;
use crate::settings::RaftSettings;
use crate::status::NodeStatus;
use crate::types::NodeId;

pub use proto_api::v1::StoreRefusalReason as RefusalReason;

/// How long one call may take.
const CALL_TIMEOUT: Duration = Duration::from_secs(30);

/// Most nodes tried for one call while following leader hints.
const HOPS_MAX: usize = 8;

/// The wait when no leader is known.
const HOP_PAUSE: Duration = Duration::from_millis(250);

type Stub = StoreAdminClient<InterceptedService<Channel, ExpectedStore>>;

/// Administers a Raft cluster through any of its nodes.
#[derive(Debug, Clone)]
pub struct AdminClient {
    pub(crate) address: String,
    tls: Option<TlsClient>,
    /// The node that calls; `None` for an operator.
    caller: Option<Arc<RaftSettings>>,
}

#[derive(Debug, Clone, thiserror::Error)]
pub enum AdminError {
    #[error("{address}: {reason}")]
    Unreachable { address: String, reason: String },
    #[error("{message}")]
    Refused {
        reason: RefusalReason,
        message: String,
    },
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct ClusterStatus {
    /// The Raft cluster id in hexadecimal; `None` before the history has begun.
    pub cluster: Option<String>,
    /// The leader according to the queried node.
    pub leader_id: Option<NodeId>,
    pub nodes: Vec<MemberStatus>,
    /// Set while the voters change.
    pub joint: Option<JointVoters>,
}

/// A joint configuration. A majority of each set of voters must answer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct JointVoters {
    pub old_voters: Vec<NodeId>,
    pub new_voters: Vec<NodeId>,
}

impl ClusterStatus {
    /// Whether a node of another Raft cluster answers at this member's address.
    #[must_use]
    pub fn is_foreign(&self, member: &MemberStatus) -> bool {
        let theirs = member.node.as_ref().and_then(|node| node.cluster.as_ref());
        let clusters = self.cluster.as_ref().zip(theirs);
        clusters.is_some_and(|(ours, theirs)| ours != theirs)
    }
}

/// A member as the queried node sees it, with the member's own report.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct MemberStatus {
    pub node_id: NodeId,
    pub address: String,
    pub voter: bool,
    /// The node's own report; `None` if it did not answer.
    pub node: Option<NodeStatus>,
    pub unreachable: Option<String>,
    /// Log entries that the member has not acknowledged; `None` unless the queried node is the
    /// leader.
    pub lag: Option<u64>,
}

impl AdminClient {
    /// A client that first contacts the node at `address` (`host:port`).
    #[must_use]
    pub fn new(address: impl Into<String>, tls: Option<TlsClient>) -> Self {
        Self {
            address: address.into(),
            tls,
            caller: None,
        }
    }

    pub(crate) fn of_node(caller: &Arc<RaftSettings>, address: &str) -> Self {
        Self {
            caller: Some(Arc::clone(caller)),
            ..Self::new(address, caller.tls.clone())
        }
    }

    /// Creates a Raft cluster of `members`, or of the contacted node alone if the list is empty.
    /// That node must be a member. All members must be up and must never have been in a cluster.
    ///
    /// # Errors
    /// If the node cannot be reached or refuses.
    pub async fn init(&self, members: &[(NodeId, String)]) -> Result<(), AdminError> {
        let request = InitialiseStoreRequest {
            members: members.iter().map(member).collect(),
        };
        let mut client = self.client(&self.address, ExpectedStore::default())?;
        self.outcome(&self.address, client.initialise(request).await)
    }

    /// Adds a node as a learner. Succeeds if it is a member already.
    ///
    /// # Errors
    /// If no leader can be reached, or it refuses.
    pub async fn join(&self, id: NodeId, address: &str) -> Result<(), AdminError> {
        let request = JoinStoreRequest {
            member: Some(member(&(id, address.to_owned()))),
        };
        self.at_leader(|mut client| {
            let request = request.clone();
            async move { client.join(request).await }
        })
        .await
    }

    /// As [`join`](Self::join), asked by the node itself.
    pub(crate) async fn admit(&self, id: NodeId, address: &str) -> Result<(), AdminError> {
        self.at_leader(|mut client| async move {
            let member = Some(member(&(id, address.to_owned())));
            client.admit(JoinStoreRequest { member }).await
        })
        .await
    }

    /// Moves the leadership to the voter `to`, or to the one with the longest log.
    ///
    /// # Errors
    /// If no leader can be reached, or it refuses.
    pub async fn transfer(&self, to: Option<NodeId>) -> Result<(), AdminError> {
        let node_id = to.unwrap_or(0);
        let request = StoreNodeRequest { node_id };
        self.at_leader(|mut client| async move { client.transfer(request).await })
            .await
    }

    /// Gives the contacted node a member's new address.
    ///
    /// # Errors
    /// If the node cannot be reached, or the member does not answer there.
    pub async fn update(&self, id: NodeId, address: &str) -> Result<(), AdminError> {
        let request = UpdateStoreRequest {
            member: Some(member(&(id, address.to_owned()))),
        };
        let mut client = self.client(&self.address, ExpectedStore::default())?;
        self.outcome(&self.address, client.update(request).await)
    }

    /// Promotes a learner that has caught up to a voter.
    ///
    /// # Errors
    /// If no leader can be reached, or it refuses.
    pub async fn promote(&self, id: NodeId) -> Result<(), AdminError> {
        let request = StoreNodeRequest { node_id: id };
        self.at_leader(|mut client| async move { client.promote(request).await })
            .await
    }

    /// Removes a node. A leader first transfers its leadership.
    ///
    /// # Errors
    /// If no leader can be reached, or it refuses.
    pub async fn remove(&self, id: NodeId) -> Result<(), AdminError> {
        let request = StoreNodeRequest { node_id: id };
        self.at_leader(|mut client| async move { client.remove(request).await })
            .await
    }

    /// The status of all nodes, from the leader if it is reachable, else from the contacted node.
    ///
    /// # Errors
    /// If the first node cannot be reached.
    pub async fn status(&self) -> Result<ClusterStatus, AdminError> {
        let contacted = self.status_at(&self.address).await?;

        let leader = contacted
            .nodes
            .iter()
            .find(|node| Some(node.node_id) == contacted.leader_id)
            .filter(|node| node.address != self.address);
        if let Some(leader) = leader
            && let Ok(from_leader) = self.status_at(&leader.address).await
            && (contacted.cluster.is_none() || from_leader.cluster == contacted.cluster)
        {
            return Ok(from_leader);
        }
        Ok(contacted)
    }

    async fn status_at(&self, address: &str) -> Result<ClusterStatus, AdminError> {
        let mut client = self.client(address, ExpectedStore::default())?;
        let status = client.status(StoreStatusRequest {}).await;
        let status = status.map_err(|status| self.unreachable(address, &status))?;
        Ok(status.into_inner().into())
    }

    /// Follows hints until a leader has answered. A hint never leads into another store.
    async fn at_leader<F>(&self, call: impl Fn(Stub) -> F) -> Result<(), AdminError>
    where
        F: Future<Output = Result<Response<StoreAdminReply>, Status>>,
    {
        let mut address = self.address.clone();
        let mut store = ExpectedStore::default();
        let mut hops = 0;
        loop {
            let client = self.client(&address, store.clone())?;
            let reply = call(client).await;
            hops += 1;
            if let Ok(reply) = &reply {
                store = ExpectedStore::from_response(reply.metadata());
            }

            let refusal = reply
                .as_ref()
                .ok()
                .and_then(|reply| reply.get_ref().refusal.as_ref());
            let not_leader =
                refusal.is_some_and(|refusal| refusal.reason() == RefusalReason::NotLeader);
            if !not_leader || hops == HOPS_MAX {
                return self.outcome(&address, reply);
            }

            match refusal.map(|refusal| refusal.leader.clone()) {
                Some(leader) if !leader.is_empty() && leader != address => address = leader,
                // An election is under way.
                _ => tokio::time::sleep(HOP_PAUSE).await,
            }
        }
    }

    fn client(&self, address: &str, store: ExpectedStore) -> Result<Stub, AdminError> {
        let endpoint = endpoint(address);
        let endpoint = endpoint.map_err(|status| self.unreachable(address, &status))?;
        let channel = host::connect(
            endpoint.timeout(CALL_TIMEOUT),
            self.tls.as_ref(),
            self.caller.as_deref(),
        );
        Ok(StoreAdminClient::with_interceptor(channel, store))
    }

    fn outcome(
        &self,
        address: &str,
        reply: Result<Response<StoreAdminReply>, Status>,
    ) -> Result<(), AdminError> {
        let reply = reply.map_err(|status| self.unreachable(address, &status))?;
        let Some(refusal) = reply.into_inner().refusal else {
            return Ok(());
        };
        Err(AdminError::Refused {
            reason: refusal.reason(),
            message: refusal.message,
        })
    }

    fn unreachable(&self, address: &str, status: &Status) -> AdminError {
        let reason = match status.code() {
            Code::Unimplemented => "it does not know this call; is it of an older release?".into(),
            _ => call_failure(status, self.tls.is_some()),
        };
        let address = address.to_owned();
        AdminError::Unreachable { address, reason }
    }
}

fn member((id, address): &(NodeId, String)) -> v1::StoreMember {
    v1::StoreMember {
        node_id: *id,
        address: address.clone(),
    }
}

impl From<StoreStatus> for ClusterStatus {
    fn from(status: StoreStatus) -> Self {
        let member = |node: v1::StoreNodeStatus| {
            let member = node.member.unwrap_or_default();
            MemberStatus {
                node_id: member.node_id,
                address: member.address,
                voter: node.voter,
                node: node.node.map(NodeStatus::from),
                unreachable: Some(node.unreachable).filter(|reason| !reason.is_empty()),
                lag: node.lag,
            }
        };

        Self {
            cluster: status.cluster.map(|cluster| format!("{cluster:016x}")),
            leader_id: status.leader_id,
            nodes: status.nodes.into_iter().map(member).collect(),
            joint: (!status.new_voters.is_empty()).then_some(JointVoters {
                old_voters: status.old_voters,
                new_voters: status.new_voters,
            }),
        }
    }
}
