//! The replicated store: openraft on sled.
//!
//! [`RaftStore`] is a node. It implements the traits of `indexer-store`: appends go to the leader,
//! watches to any node. Nodes talk to each other over [`RaftStore::services`]; [`AdminClient`]
//! forms and changes their cluster. Modules, from the lowest layer:
//!
//! ```text
//!  host ─ types ─ disk ─ health ─ peers ─ network, position, state_machine   what openraft needs
//!  cluster ─ proposals, elections, leadership_transfer, membership, watch    what a node does
//!  node ─ tasks, addresses, service, admission, admin ─ enrolment ─ store    wiring and gRPC
//!  recovery                                                                  one node, a new cluster
//! ```
//!
//! The first entry draws the cluster's number and the first revision. A node that needs entries which
//! a snapshot has replaced gets the leader's current state, and drops its own log only when that
//! state is on its disk. `docs/store.md` says what operators can rely on.

mod addresses;
mod admin;
mod admin_service;
mod admission;
mod agreement;
mod client;
mod cluster;
mod compat;
pub mod disk;
mod elections;
mod enrolment;
#[cfg(test)]
mod golden;
mod health;
#[cfg(not(test))]
mod host;
mod leadership_transfer;
mod membership;
mod metrics;
mod network;
mod node;
mod position;
mod proposals;
mod recovery;
mod repair;
mod service;
mod settings;
#[cfg(test)]
mod simulation;
mod state_machine;
mod status;
mod store;
mod tasks;
pub mod types;
mod watch;
mod wire;

pub use admin::{AdminClient, AdminError, ClusterStatus, JointVoters, MemberStatus, RefusalReason};
pub use client::server;
pub use recovery::{BackupSummary, Recovered, check_backup, recover};
pub use settings::{RaftSettings, RaftTuning};
#[cfg(test)]
use simulation::host;
pub use status::{NodeStatus, Role};
pub use store::{RaftStore, StartError};
pub use types::NodeId;
