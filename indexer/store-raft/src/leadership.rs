//! How a node becomes the leader, and how a leader steps down.

pub(crate) mod elections;
pub(crate) mod keep_alive;
pub(crate) mod resignation;
pub(crate) mod slow_leader;
pub(crate) mod transfer;
