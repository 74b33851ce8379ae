//! Admission control for calls between nodes, before the message body is read.
//!
//! An append may have tens of megabytes, and its sender is known only after it was read. So every
//! call carries the receiver's directory id, which only members know, in its metadata. A call
//! without it is refused unread. At most [`LARGE_MAX`] appends and snapshots are read at a time,
//! and [`SMALL_MAX`] other calls of up to [`SMALL_BYTES`].
//!
//! So outsiders can make a node hold 1 MiB with these calls, and members 320 MiB. The
//! number of connections is not limited here.

use std::convert::Infallible;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use proto_api::v1::store_raft_server::StoreRaftServer;
use tokio::sync::Semaphore;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::{Service, http};
use tonic::server::NamedService;

use crate::node::Node;
use crate::rpc::client::{CLUSTER, DIRECTORY, replaced};
use crate::rpc::wire::MESSAGE_BYTES_MAX;
use crate::service::raft::RaftService;
use crate::types::ClusterId;

/// Concurrent appends and snapshots. A leader sends one of each; a change of leader or connection
/// adds a few.
const LARGE_MAX: usize = 8;

/// Concurrent other calls of members. Status requests have a separate limit of the same size.
const SMALL_MAX: usize = 64;

/// The largest other message. A vote and a log position are far smaller.
const SMALL_BYTES: usize = 16 << 10;

/// How long a call may take, reading included. Senders give up sooner.
const CALL_TIMEOUT: Duration = Duration::from_secs(30);

/// The nodes' service behind admission control.
#[derive(Clone)]
pub(crate) struct AdmissionControlledRaftService {
    node: Arc<Node>,
    /// Appends and snapshots.
    large: ConcurrencyLimitedRaftService,
    /// Other calls of members.
    small: ConcurrencyLimitedRaftService,
    /// Calls that need no directory id.
    public: ConcurrencyLimitedRaftService,
}

/// Calls that share a size limit and permits.
#[derive(Clone)]
struct ConcurrencyLimitedRaftService {
    service: StoreRaftServer<RaftService>,
    permits: Arc<Semaphore>,
}

impl AdmissionControlledRaftService {
    pub(crate) fn new(node: &Arc<Node>) -> Self {
        let service = Arc::new(RaftService::new(Arc::clone(node)));
        let class = |bytes, calls| ConcurrencyLimitedRaftService {
            service: StoreRaftServer::from_arc(Arc::clone(&service))
                .max_decoding_message_size(bytes)
                .max_encoding_message_size(bytes),
            permits: Arc::new(Semaphore::new(calls)),
        };
        Self {
            node: Arc::clone(node),
            large: class(MESSAGE_BYTES_MAX, LARGE_MAX),
            small: class(SMALL_BYTES, SMALL_MAX),
            public: class(SMALL_BYTES, SMALL_MAX),
        }
    }

    /// Whether the caller knows this node's directory id. A new node admits every caller, because
    /// that is how it learns that the Raft cluster knows it under another directory.
    fn admits(&self, request: &http::Request<Body>) -> bool {
        is_from_member(&self.node, request) || self.node.is_new()
    }

    /// Why a caller is not admitted.
    fn refusal(&self, request: &http::Request<Body>) -> Status {
        let cluster = &self.node.cluster;
        let id = cluster.settings.node_id;
        let theirs = hex_header(request, CLUSTER).map(ClusterId);
        if let (Some(mine), Some(theirs)) = (cluster.health.cluster(), theirs)
            && self.node.replaces(theirs)
        {
            return replaced(theirs, mine, id);
        }

        Status::failed_precondition(format!(
            "this is node {id}, and the call is for another node, or for another directory \
             than the one that node {id} was added with; this ends by itself if DNS is only late \
             after a restart, and otherwise `kvatlas doctor` names the cause"
        ))
    }
}

/// Whether this is a call of Raft with the node's directory id, which only members know.
pub(crate) fn is_from_member(node: &Node, request: &http::Request<Body>) -> bool {
    let service = request.uri().path().split('/').nth(1);
    service == Some(AdmissionControlledRaftService::NAME)
        && hex_header(request, DIRECTORY) == Some(node.machine.disk.identity().0)
}

fn hex_header(request: &http::Request<Body>, key: &str) -> Option<u64> {
    let number = request.headers().get(key)?.to_str().ok()?;
    u64::from_str_radix(number, 16).ok()
}

impl NamedService for AdmissionControlledRaftService {
    const NAME: &'static str = StoreRaftServer::<RaftService>::NAME;
}

type HttpResult = Result<http::Response<Body>, Infallible>;

impl Service<http::Request<Body>> for AdmissionControlledRaftService {
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = Pin<Box<dyn Future<Output = HttpResult> + Send>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        let method = request.uri().path().rsplit('/').next().unwrap_or_default();
        let (class, limit) = match method {
            "Inspect" => (&self.public, Some(CALL_TIMEOUT)),
            "AppendEntries" | "FetchState" => (&self.large, Some(CALL_TIMEOUT)),
            // No time limit: a snapshot may take long, and keep-alives detect a dead sender.
            "InstallSnapshot" => (&self.large, None),
            _ => (&self.small, Some(CALL_TIMEOUT)),
        };

        if method != "Inspect" && !self.admits(&request) {
            return refuse(self.refusal(&request));
        }
        let Ok(permit) = Arc::clone(&class.permits).try_acquire_owned() else {
            return refuse(Status::resource_exhausted(
                "too many calls at a time; try again",
            ));
        };

        let answer = class.service.clone().call(request);
        Box::pin(async move {
            let _permit = permit;
            let Some(limit) = limit else {
                return answer.await;
            };
            match tokio::time::timeout(limit, answer).await {
                Ok(answer) => answer,
                Err(_) => refuse(Status::deadline_exceeded("the call took too long")).await,
            }
        })
    }
}

fn refuse(status: Status) -> Pin<Box<dyn Future<Output = HttpResult> + Send>> {
    Box::pin(std::future::ready(Ok(status.into_http())))
}
