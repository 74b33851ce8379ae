//! Drains an engine at all pickers of its pool, so that it gets no new requests and can be shut down.
//! The store keeps the drains, and the scorers distribute them.
//!
//! ```text
//!  pool drain ─▶ any process ─▶ one scorer ─▶ store ─▶ every scorer ─▶ every picker
//!                     ▲                                   │   ▲             │
//!                     └──── who still uses the engine ────┘   └── report ───┘
//! ```
//!
//! | file | duty |
//! |---|---|
//! | `cluster` | any process writes drains, and tells how far they have got |
//! | `known_set` | which scorer's drains to believe |
//! | `pickers` | the pickers' reports, from all scorers |
//! | `follower` | a picker applies the drains of its pools, and reports |
//! | `ending` | when a drain ends because its engine has left |
//! | `memory` | a picker corrects the drains of a store that was restored or emptied |
//! | `without_picker` | the answers to `pool drain` and `pool add` of a process without a picker. A picker's are in `pool/drain.rs` |
//!
//! Pickers that use neither manifests nor Kubernetes count as one pool. A starting picker that gets
//! no list of drains within 2 s logs a warning, and uses all engines until the list arrives.
//!
//! `pool drain --wait` waits 5 s for a picker that was killed, and 5 min for one that is frozen or
//! unreachable. A restarted scorer knows only the pickers that have connected to it since the
//! restart.

mod cluster;
mod ending;
mod follower;
mod known_set;
mod memory;
mod pickers;
mod without_picker;

use pool_discovery::DrainTarget;
use proto_model::{DrainId, DrainRecord, Timestamp};

pub use self::follower::DrainFollower;
pub use self::without_picker::{PoolLister, drain_routes};

/// A pool as its pickers name it.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct PoolName {
    /// `epp.cluster`, or empty.
    pub(crate) cluster: String,
    /// `namespace/name`.
    pub(crate) name: String,
}

/// A drain that the store has.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct PoolDrain {
    id: DrainId,
    began_at: Timestamp,
    pool: PoolName,
    pub(crate) target: DrainTarget,
}

impl PoolDrain {
    /// `None` if the record's endpoint cannot be read.
    fn from_record(record: DrainRecord) -> Option<Self> {
        Some(Self {
            id: record.id,
            began_at: record.began_at,
            target: DrainTarget::from_record(&record.endpoint)?,
            pool: PoolName {
                cluster: record.cluster,
                name: record.pool,
            },
        })
    }

    fn to_record(&self) -> DrainRecord {
        DrainRecord {
            id: self.id,
            began_at: self.began_at,
            cluster: self.pool.cluster.clone(),
            pool: self.pool.name.clone(),
            endpoint: self.target.to_record(),
        }
    }

    /// Whether an operator means this drain by `id`, which has selected `endpoints`.
    pub(crate) fn is_meant_by(&self, id: &str, endpoints: &[DrainTarget]) -> bool {
        let covers = |endpoint| self.target.covers(endpoint);
        self.target.matches_id(id) || endpoints.iter().any(covers)
    }
}

/// What `pool add` says of a terminating pod.
pub(crate) fn stays_drained(id: &str) -> String {
    format!("{id} stays drained, because Kubernetes is ending its pod")
}
