//! Replaces this node's state by the leader's, when the two have diverged.
//!
//! openraft ignores a snapshot of entries that the node has committed, so the state is swapped
//! behind it. The log is equal on all nodes, and so are the revisions. The node stops applying while
//! the leader's state arrives, then applies up to that state's revision, and swaps there. It goes on
//! storing entries and voting meanwhile.

use proto_model::Revision;
use tonic::Status;

use crate::node::Node;
use crate::rpc::client::{ConnectionPurpose, Member};
use crate::rpc::network::receive_state;
use crate::rpc::wire;

pub(crate) async fn repair(node: &Node, leader: &Member) -> Result<(), Status> {
    let machine = &node.machine;
    let client = &node.cluster.client;
    let _paused = machine.applying.acquire().await;

    let (_, call) = client.call(leader, bytes::Bytes::new())?;
    let mut stub = client.stub(leader, ConnectionPurpose::Snapshot)?;
    let mut pieces = stub.fetch_state(call).await?.into_inner();

    let head = pieces.message().await?;
    let head = head.ok_or_else(|| Status::data_loss("no pieces came"))?;
    let revision: Revision = wire::decode(&head.payload)?;
    if revision < machine.watched.revision() {
        return Err(Status::unavailable("it is older than this node's"));
    }

    machine.watched.shrink();
    let state = receive_state(machine.disk.settings().limits.clone(), pieces).await?;
    machine.replace_at(revision, state);
    Ok(())
}
