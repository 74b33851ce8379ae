//! Calls to the other nodes of a Raft cluster, whose `service` receives them.
//!
//! ```text
//!  openraft ─▶ network ─▶ client
//! ```
//!
//! `wire` encodes the messages, and `message_limit` fits their size to the link.

pub(crate) mod client;
mod message_limit;
pub(crate) mod network;
pub(crate) mod wire;
