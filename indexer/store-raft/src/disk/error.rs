//! Errors of a node's storage.

use std::io;
use std::path::PathBuf;
use std::time::Duration;

use indexer_state::RestoreError;

use crate::types::{ClusterId, NodeId};

/// Why a directory cannot be a node's storage. Nothing is repaired, so a retry fails the same way.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    #[error("cannot {what} {path}")]
    Io {
        what: &'static str,
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error(
        "{path} is not empty and holds no store node's data ({found}); \
         set store.data to an empty directory, or to the node's own"
    )]
    Foreign { path: PathBuf, found: String },
    #[error("{path} has format {seen}, this version reads {known}; use the version that wrote it")]
    Format {
        path: PathBuf,
        seen: u32,
        known: u32,
    },
    #[error(
        "{path} belongs to node {seen}, this is node {expected}; \
         correct store.node_id or store.data"
    )]
    Node {
        path: PathBuf,
        seen: NodeId,
        expected: NodeId,
    },
    #[error("{path} is in use by another process; stop that one (waited {waited:?})")]
    Locked { path: PathBuf, waited: Duration },
    #[error("the disk of {path} is full; make room and start again")]
    Full { path: PathBuf },
    #[error(
        "{path} ends at write {seen}, but write {acknowledged} was acknowledged: the end is lost; \
         start it with an empty directory. Without store.peers, also remove node {node} and join \
         it again (an older copy of this one would break what the node promised)"
    )]
    Behind {
        path: PathBuf,
        seen: u64,
        acknowledged: u64,
        node: NodeId,
    },
    #[error(
        "{path} is damaged: {what}; start it with an empty directory. Without store.peers, also \
         remove node {node} and join it again (an older copy of this one would break what the \
         node promised)"
    )]
    Damaged {
        path: PathBuf,
        what: String,
        node: NodeId,
    },
    #[error("the snapshot cannot be restored; use the version that wrote it")]
    Restore(#[source] RestoreError),
}

#[derive(Debug, Clone, thiserror::Error)]
pub enum DiskError {
    /// The disk failed. Neither pending nor later writes are acknowledged; the process must be
    /// restarted.
    #[error("the disk failed: {reason}")]
    Failed { reason: String },
    #[error(
        "this node's data belongs to cluster {mine}, not {other}; \
         a node that changes clusters needs an empty directory"
    )]
    Cluster { mine: ClusterId, other: ClusterId },
    #[error("stored data is damaged: {what}")]
    Damaged { what: String },
}

pub(super) fn io_error(
    what: &'static str,
    path: &std::path::Path,
) -> impl FnOnce(io::Error) -> OpenError {
    let path = path.to_owned();
    move |source| OpenError::Io { what, path, source }
}
