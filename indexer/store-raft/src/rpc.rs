//! Calls to the other nodes of a Raft cluster, whose `service` receives them.
//!
//! ```text
//!  openraft ─▶ network ─▶ client
//! ```
//!
//! `wire` encodes the messages.

pub(crate) mod client;
pub(crate) mod network;
pub(crate) mod wire;
