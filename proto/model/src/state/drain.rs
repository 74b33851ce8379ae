//! The drains that operators have ordered, as a store keeps them.
//!
//! A store does not interpret a record. Pickers decide which endpoints it covers.

use serde::{Deserialize, Serialize};

use crate::Timestamp;

/// A random number that names one drain, and is never used for another.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct DrainId(pub u64);

/// Says that an endpoint of one pool gets no new requests. Records are stored, so their fields must
/// never change.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DrainRecord {
    pub id: DrainId,
    /// By the store's clock. [`RouteRecorded::BY_STORE`](crate::RouteRecorded::BY_STORE) means now.
    pub began_at: Timestamp,
    /// The pool's cluster as its pickers name it, which may be empty.
    pub cluster: String,
    /// `namespace/name`.
    pub pool: String,
    pub endpoint: DrainedEndpoint,
}

/// An endpoint as a picker listed it when its drain began.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DrainedEndpoint {
    pub name: String,
    pub url: String,
    /// `ip:port`. Empty if the drain covers every address of the URL's host.
    pub address: String,
    /// Kubernetes' UID of the pod; empty if there is none.
    pub pod_uid: String,
    /// The source that listed the endpoint, such as `pool` or `operator`.
    pub listed_by: String,
}

/// Ends some drains and then begins others. A drain that has ended does not begin again.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DrainChange {
    pub ended: Vec<DrainId>,
    pub begun: Vec<DrainRecord>,
}

impl DrainRecord {
    /// The limit on [`text_bytes`](Self::text_bytes). A store ignores a larger record.
    pub const TEXT_BYTES_MAX: usize = 1024;
    /// A store ignores a record beyond this many of one pool.
    pub const PER_POOL_MAX: usize = 1024;
    /// A store ignores a record beyond this many of all pools.
    pub const PER_STORE_MAX: usize = 3072;

    #[must_use]
    pub fn texts(&self) -> [&str; 7] {
        [
            &self.cluster,
            &self.pool,
            &self.endpoint.name,
            &self.endpoint.url,
            &self.endpoint.address,
            &self.endpoint.pod_uid,
            &self.endpoint.listed_by,
        ]
    }

    #[must_use]
    pub fn text_bytes(&self) -> usize {
        self.texts().iter().map(|text| text.len()).sum()
    }
}
