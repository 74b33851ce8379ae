//! One node's disk, and clusters of nodes.

mod disk;
mod raft;
