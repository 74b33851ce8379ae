//! How a node becomes the leader, and how a leader steps down.

pub(crate) mod elections;
pub(crate) mod transfer;
