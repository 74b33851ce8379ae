//! Why a watch leaves its node.

use std::time::Duration;

use proto_api::{InvalidResponse, StoreFailure};
use proto_model::Revision;

/// Why a watch cannot continue at its node.
#[derive(Debug, thiserror::Error)]
pub(super) enum NodeFault {
    #[error(transparent)]
    Failed(#[from] StoreFailure),
    #[error("silent for {0:?}")]
    Silent(Duration),
    #[error("the watch ended unexpectedly")]
    Finished,
    #[error("the node is not a member of the store")]
    NoMember,
    #[error("{0} came where none can be")]
    Unexpected(&'static str),
    #[error("the node stands at {found}, behind or beside the reader at {at}")]
    WrongRevision { found: u64, at: u64 },
    #[error("the snapshot is older than the reader")]
    OlderSnapshot { offered: Revision, at: Revision },
    #[error("a revision of more than {limit} bytes (revision_bytes_max)")]
    RevisionTooLarge { limit: usize },
    #[error(transparent)]
    Invalid(#[from] InvalidResponse),
}
