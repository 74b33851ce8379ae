//! Calls between the nodes of a cluster.
//!
//! ```text
//!  sender     openraft ─▶ network ─▶ client
//!  receiver   admission ─▶ service ─▶ openraft
//! ```
//!
//! `wire` encodes the messages, and `addresses` follows members that have moved.

pub(crate) mod addresses;
pub(crate) mod admission;
pub(crate) mod client;
pub(crate) mod network;
pub(crate) mod service;
pub(crate) mod wire;
