//! The interface for front ends. A front end hands a [`RouteRequest`] to [`Decide`], sends the request
//! as [`Routed`] says, and reports what becomes of it.

mod cluster_hop;
mod routed;

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
pub use cluster_hop::{
    ClusterHop, ISOLATION_HEADER, ISOLATION_NO_TENANT, ISOLATION_TENANT, LIMITED_HEADER,
};
use common_openai::{Refused, RefusedKind};
use pool_monitor::PickerSideClusterLoad;
pub(crate) use routed::host_of;
pub use routed::{
    KvTransferPlan, P2pSource, PREFILL_HEADER, RANK_HEADER, RANK_HEADERS, Routed, SOURCE_HEADER,
};

use crate::{FatalRequests, KnownClient, OtherPickerQueryClient, RouteRequest, ScoreError};

#[async_trait]
pub trait Decide: Send + Sync + 'static {
    /// Answers before [`RouteRequest::deadline`], with or without scores. While all endpoints are
    /// saturated it may wait longer, for as long as flow control allows. The future may be
    /// dropped at any time, as when the client has left.
    async fn decide(&self, request: RouteRequest) -> Result<Routed, Refused>;

    /// How long flow control may queue a request.
    fn queue_timeout(&self) -> Duration {
        Duration::ZERO
    }

    /// With flow control, queues a request while its `model` should have engines and has none. For a front end
    /// that must know the engines before it asks for a decision.
    async fn await_model(&self, _model: &str, _request: RouteRequest) -> Result<(), Refused> {
        Ok(())
    }

    /// The models that clients may ask for although no engine lists them.
    fn unlisted_models(&self) -> Vec<String> {
        Vec::new()
    }

    /// Whether `name` belongs to a configured model that no engine lists, so that a client should try again.
    fn expects_model(&self, _name: &str) -> bool {
        false
    }

    /// Reports a request that the front end has refused without asking.
    fn refused(&self, _request_id: &str, _client: Option<&KnownClient>, _kind: RefusedKind) {}

    /// `None` if there can be no other pickers.
    fn other_pickers(&self) -> Option<&OtherPickerQueryClient> {
        None
    }

    /// For a front end that makes a request's attempts itself.
    fn fatal_requests(&self) -> Option<&Arc<FatalRequests>> {
        None
    }

    /// What the pickers add to the load that a gateway reports for its cluster.
    fn picker_load(&self) -> PickerSideClusterLoad {
        PickerSideClusterLoad::default()
    }

    /// [`Scorers::sample_keys`](crate::Scorers::sample_keys), for a gateway's peers.
    async fn sample_keys(&self, _after: u64) -> Result<Bytes, ScoreError> {
        Err(ScoreError::NoScorer)
    }
}
