//! The data that goes with a request to a peer cluster, such as its tenant, priority and TTFT objective.
//!
//! The peer is told how much time remains of the objective, and refuses the request if it predicts
//! a longer wait.

use std::sync::Arc;

use common_openai::CLIENT_HEADER;
use pool_discovery::HOP_HEADER;
use pool_monitor::{Engine, Peer};

use crate::hash::TenantHash;
use crate::objective::TtftObjective;
use crate::{ClientOrigin, KnownClient, REGIONS_HEADER};

/// `true` if a request counts against a limit in the cluster where it entered. Only a peer's key is believed.
pub const LIMITED_HEADER: &str = "x-kvatlas-limited";

/// How the cluster where a request entered has kept it apart from other tenants.
pub const ISOLATION_HEADER: &str = "x-kvatlas-isolation";

/// The value of [`ISOLATION_HEADER`] for a request whose salt and ids are as its client sent them. It replaces
/// any value of the client, which the peer would believe because of the key.
const ISOLATION_OFF: &str = "off";

/// The values for a request that has been isolated, with and without a tenant's salt.
pub const ISOLATION_TENANT: &str = "tenant";
pub const ISOLATION_NO_TENANT: &str = "no-tenant";

#[derive(Debug, Clone)]
pub struct ClusterHop {
    pub(crate) tenant: TenantHash,
    pub(crate) is_limited: bool,
    pub(crate) priority: i32,
    /// The value of [`REGIONS_HEADER`]; `None` if any region will do.
    pub(crate) regions: Option<String>,
    /// An engine of this cluster, for a request whose best choices are all peers.
    pub(crate) local_fallback: Option<Arc<Engine>>,
    pub(crate) objective: Option<TtftObjective>,
    /// No engine of this cluster would meet the objective.
    pub is_late_here: bool,
}

impl ClusterHop {
    /// The headers for a peer. `reached` engines have had the request.
    #[must_use]
    pub fn headers(&self, peer: &Peer, reached: usize) -> Vec<(&'static str, String)> {
        let client = format!("{:x} {}", self.tenant.0, self.priority);
        let mut headers = vec![(HOP_HEADER, reached.to_string()), (CLIENT_HEADER, client)];
        headers.push((LIMITED_HEADER, self.is_limited.to_string()));
        headers.push((ISOLATION_HEADER, ISOLATION_OFF.to_owned()));
        headers.extend(self.objective.map(TtftObjective::header));

        // A peer that does not know its own region would refuse every confined request.
        if let Some(regions) = &self.regions
            && peer.reported_region().is_some()
        {
            headers.push((REGIONS_HEADER, regions.clone()));
        }

        if let Some(key) = peer.key() {
            let key = String::from_utf8_lossy(key.as_bytes());
            headers.push(("authorization", key.into_owned()));
        }
        headers
    }
}

impl KnownClient {
    /// The client that a peer with this key names in [`CLIENT_HEADER`]. The tenant's name stays in the
    /// cluster where the request entered.
    #[must_use]
    pub fn behind_peer(&self, value: &str, is_limited: bool) -> Option<Self> {
        let (tenant, priority) = value.split_once(' ')?;
        Some(Self {
            tenant: TenantHash(u64::from_str_radix(tenant, 16).ok()?),
            priority: Some(priority.parse().ok()?),
            tenant_name: None,
            origin: if is_limited {
                ClientOrigin::PeerWithLimit
            } else {
                ClientOrigin::Peer
            },
            ..self.clone()
        })
    }
}
