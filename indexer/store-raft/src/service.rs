//! The calls that a node serves.
//!
//! ```text
//!  other nodes   admission ─▶ raft ─▶ openraft
//!  operators     store_guard ─▶ admin ─▶ membership
//!  clients       store_guard ─▶ appends and watches
//! ```

pub(crate) mod admin;
pub(crate) mod admission;
pub(crate) mod raft;
pub(crate) mod store_guard;
