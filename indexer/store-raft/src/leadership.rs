//! How a node becomes the leader, and how a leader steps down.

pub(crate) mod elections;
pub(crate) mod resignation;
pub(crate) mod transfer;
