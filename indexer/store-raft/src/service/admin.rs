//! The service that operators and joining nodes call.

use std::sync::Arc;

use common_server::access::Caller;
use proto_api::v1::store_admin_server::StoreAdmin;
use proto_api::v1::{
    InitialiseStoreRequest, JoinStoreRequest, StoreAdminReply, StoreNodeRequest, StoreStatus,
    StoreStatusRequest, UpdateStoreRequest,
};
use tonic::{Request, Response, Status};

use crate::admin::RefusalReason;
use crate::membership::{Changed, JoinRequester};
use crate::node::Node;

pub(crate) struct AdminService {
    pub(crate) node: Arc<Node>,
}

fn reply(changed: Changed) -> Response<StoreAdminReply> {
    Response::new(StoreAdminReply {
        refusal: changed.err(),
    })
}

/// Replies, and writes the change to the audit log. A redirect to the leader is not audited.
fn audited(caller: &Caller, change: &str, changed: Changed) -> Response<StoreAdminReply> {
    let reason = changed.as_ref().err().map(|refusal| refusal.reason());
    if reason != Some(RefusalReason::NotLeader) {
        caller.audit(change, changed.is_ok());
    }
    reply(changed)
}

#[tonic::async_trait]
impl StoreAdmin for AdminService {
    async fn initialise(
        &self,
        request: Request<InitialiseStoreRequest>,
    ) -> Result<Response<StoreAdminReply>, Status> {
        let caller = Caller::of(request.extensions());
        let members = request.into_inner().members;
        let change = format!("store: initialise {} nodes", members.len().max(1));

        let changed = self.node.membership.initialise(members).await;
        // Refusals are not audited: with `store.bootstrap` a node calls this every second until all
        // others are up.
        if changed.is_ok() {
            caller.audit(&change, true);
        }
        Ok(reply(changed))
    }

    async fn join(
        &self,
        request: Request<JoinStoreRequest>,
    ) -> Result<Response<StoreAdminReply>, Status> {
        let caller = Caller::of(request.extensions());
        let member = request.into_inner().member.unwrap_or_default();
        let change = format!("store: join node {} at {}", member.node_id, member.address);
        let changed = self
            .node
            .membership
            .join(member, JoinRequester::Operator)
            .await;
        Ok(audited(&caller, &change, changed))
    }

    async fn update(
        &self,
        request: Request<UpdateStoreRequest>,
    ) -> Result<Response<StoreAdminReply>, Status> {
        let caller = Caller::of(request.extensions());
        let member = request.into_inner().member.unwrap_or_default();
        let change = format!("store: node {} is at {}", member.node_id, member.address);
        let changed = self.node.membership.update(member).await;
        Ok(audited(&caller, &change, changed))
    }

    async fn promote(
        &self,
        request: Request<StoreNodeRequest>,
    ) -> Result<Response<StoreAdminReply>, Status> {
        let caller = Caller::of(request.extensions());
        let id = request.into_inner().node_id;
        let changed = self.node.membership.promote(id).await;
        let change = format!("store: promote node {id}");
        Ok(audited(&caller, &change, changed))
    }

    async fn remove(
        &self,
        request: Request<StoreNodeRequest>,
    ) -> Result<Response<StoreAdminReply>, Status> {
        let caller = Caller::of(request.extensions());
        let id = request.into_inner().node_id;
        let changed = self.node.membership.remove(id).await;
        let change = format!("store: remove node {id}");
        Ok(audited(&caller, &change, changed))
    }

    async fn admit(
        &self,
        request: Request<JoinStoreRequest>,
    ) -> Result<Response<StoreAdminReply>, Status> {
        let caller = Caller::of(request.extensions());
        let member = request.into_inner().member.unwrap_or_default();
        let change = format!("store: admit node {} at {}", member.node_id, member.address);

        let before = self.node.cluster.membership();
        let changed = self.node.membership.join(member, JoinRequester::Node).await;
        // Only changes are audited: a node asks every second until it has joined.
        if changed.is_ok() && self.node.cluster.membership() != before {
            caller.audit(&change, true);
        }
        Ok(reply(changed))
    }

    async fn transfer(
        &self,
        request: Request<StoreNodeRequest>,
    ) -> Result<Response<StoreAdminReply>, Status> {
        let caller = Caller::of(request.extensions());
        let to = Some(request.into_inner().node_id).filter(|id| *id != 0);
        let changed = self.node.membership.transfer(to).await;

        let to = to.map_or_else(|| "another node".to_owned(), |id| format!("node {id}"));
        let change = format!("store: move the leadership to {to}");
        Ok(audited(&caller, &change, changed))
    }

    async fn status(
        &self,
        _: Request<StoreStatusRequest>,
    ) -> Result<Response<StoreStatus>, Status> {
        Ok(Response::new(self.node.cluster_status().await))
    }
}
