//! The replicated store: openraft on sled.
//!
//! [`RaftStore`] is a node. It implements the traits of `indexer-store`: appends go to the leader,
//! watches to any node. Nodes talk to each other over [`RaftStore::services`]; [`AdminClient`]
//! forms and changes their cluster. Modules, from the lowest layer:
//!
//! ```text
//!  types ─ disk ─ health ─ peers ─ network, state_machine                    what openraft needs
//!  cluster ─ proposals, elections, leadership_transfer, membership, watch    what a node does
//!  node ─ tasks, addresses, service, admission, admin ─ store                wiring and gRPC
//!  recovery                                                                  one node, a new cluster
//! ```
//!
//! How it works is in `docs/state.md`, what operators can rely on in `docs/store.md`.

mod addresses;
mod admin;
mod admission;
mod cluster;
pub mod disk;
mod elections;
#[cfg(test)]
mod golden;
mod health;
mod leadership_transfer;
mod membership;
mod metrics;
mod network;
mod node;
mod peers;
mod proposals;
mod recovery;
mod service;
mod settings;
mod state_machine;
mod status;
mod store;
mod tasks;
pub mod types;
mod watch;
mod wire;

pub use admin::{AdminClient, AdminError, ClusterStatus, MemberStatus, RefusalReason};
pub use peers::server;
pub use recovery::{Recovered, recover};
pub use settings::{ElectionSettings, RaftSettings};
pub use status::{NodeStatus, Role};
pub use store::{RaftStore, StartError};
pub use types::NodeId;
