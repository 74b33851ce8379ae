//! The calls that a node serves.
//!
//! ```text
//!  other nodes   admission ─▶ raft ─▶ openraft
//!  operators     admin ─▶ membership
//! ```

pub(crate) mod admin;
pub(crate) mod admission;
pub(crate) mod raft;
