//! Errors of a node's storage.

use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use indexer_state::RestoreError;

use crate::types::{ClusterId, NodeId};

/// Why a directory cannot be a node's storage. Damage is never repaired. After an error of the system,
/// the data is as it was, and a later attempt may succeed.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    #[error("cannot {what} {path}")]
    Io {
        what: &'static str,
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error("cannot copy {from} to {to}")]
    Copy {
        from: PathBuf,
        to: PathBuf,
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
    Full {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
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

/// Why an access to the database failed.
#[derive(Debug)]
pub(super) enum DatabaseError {
    /// Says nothing about the data.
    System(io::Error),
    /// A check of the content failed.
    Damaged(String),
}

impl DatabaseError {
    /// `action` is the verb for what was tried with `path`.
    pub(super) fn at(self, action: &'static str, path: &Path, node: NodeId) -> OpenError {
        match self {
            Self::System(source) => io_error(action, path)(source),
            Self::Damaged(what) => OpenError::Damaged {
                path: path.to_owned(),
                what,
                node,
            },
        }
    }
}

impl From<String> for DatabaseError {
    fn from(what: String) -> Self {
        Self::Damaged(what)
    }
}

pub(super) fn io_error(what: &'static str, path: &Path) -> impl FnOnce(io::Error) -> OpenError {
    let path = path.to_owned();
    move |source| match source.kind() {
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => {
            OpenError::Full { path, source }
        }
        _ => OpenError::Io { what, path, source },
    }
}
