//! The index store that is replicated by Raft, for high availability. It uses openraft, and keeps
//! its log in sled.
//!
//! [`RaftStore`] is a node. It implements the traits of `indexer-store`: appends go to the leader,
//! watches to any node. Nodes talk to each other over [`RaftStore::services`]; [`AdminClient`] forms
//! and changes their Raft cluster. Modules, from the lowest layer:
//!
//! ```text
//!  runtime, types                              what openraft is instantiated with
//!  disk, settings, host                        a node's machine and directory
//!  health, status, metrics                     what is known of a node
//!  state_machine, rpc                          what openraft needs besides the disk
//!  replay                                      from the snapshot to the end of the log
//!  cluster                                     the members and the leader, as a node sees them
//!  proposals, watch, leadership, membership    the parts of a node
//!  admin                                       the operators' client
//!  node                                        holds the parts
//!  service, tasks                              the calls that a node serves; its background work
//!  store                                       starts and stops a node
//!  bootstrap, http, member_findings,           what the program runs beside a node,
//!  remote_status, followed_store               or beside a client
//!  recovery                                    a new cluster from one node's data
//! ```
//!
//! The first log entry sets the Raft cluster's random id and the first revision. A node that is too
//! far behind for the log gets the leader's current state as a snapshot. It drops its own log only
//! when that snapshot is on its disk. `docs/guides/operate/store.md` says what operators can rely
//! on.

mod admin;
mod bootstrap;
mod cluster;
pub mod disk;
mod followed_store;
#[cfg(test)]
mod golden;
mod health;
#[cfg(not(test))]
mod host;
mod http;
mod leadership;
mod member_findings;
mod membership;
mod metrics;
mod node;
mod proposals;
mod recovery;
mod remote_status;
mod replay;
mod rpc;
#[cfg(not(test))]
mod runtime;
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

pub use admin::{AdminClient, AdminError, ClusterStatus, JointVoters, MemberStatus, RefusalReason};
pub use bootstrap::bootstrap;
pub use followed_store::learn_members;
pub use http::http_routes;
pub use member_findings::{MemberFindings, check_members, expired_lease, member_state};
pub use recovery::{BackupSummary, RecoverySummary, check_backup, recover};
pub use remote_status::StatusClient;
pub use rpc::client::server;
pub use service::store_guard::StoreIdCheckMiddleware;
pub use settings::{MemberPattern, RaftSettings, RaftTuning};
#[cfg(test)]
use simulation::{host, host as runtime};
pub use status::{NodeStatus, Role};
pub use store::{RaftStore, StartError};
pub use types::NodeId;
