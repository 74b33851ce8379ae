//! The head: the root record, which refers to everything else in the database.
//!
//! The head is the last record of every write, so everything that it refers to exists. Anything
//! else in the database was never acknowledged. [`DurableLogView`] is the readers' view.

use proto_model::Revision;
use serde::{Deserialize, Serialize};

use super::index::LogEntryIndex;
use super::record::{checked, record};
use crate::types::{ClusterId, DirectoryId, LogId, NodeId, SnapshotMeta, Vote, random_id};

const SEED: u64 = 0x6b76_7261_6865_6164;

/// The head's key in the tree `node`.
pub(super) const KEY: &[u8] = b"head";

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Head {
    pub(super) node: NodeId,
    pub(super) identity: DirectoryId,
    pub(super) cluster: Option<ClusterId>,
    /// Counts the writes. The marker has the last one acknowledged.
    pub(super) write: u64,
    pub(super) vote: Option<Vote>,
    /// The last entry purged because a snapshot covers it.
    pub(super) purged: Option<LogId>,
    /// The index of the first entry, if there are any.
    pub(super) first: u64,
    /// The last entry, or `purged` if there is none.
    pub(super) last: Option<LogId>,
    /// An entry known to be committed; there may be later ones.
    pub(super) committed: Option<LogId>,
    pub(super) snapshot: Option<StoredSnapshot>,
}

/// The active snapshot on disk.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredSnapshot {
    /// The log entry that the snapshot follows, and the members at that entry.
    pub meta: SnapshotMeta,
    pub(super) cluster: Option<ClusterId>,
    pub(super) revision: Revision,
    pub(super) bytes: u64,
    /// Increases with each snapshot, and names its file or its tree.
    pub(super) generation: u64,
    /// Its chunks in the database, or 0 if it is a file.
    pub(super) chunks: u32,
}

impl StoredSnapshot {
    /// The generation of its file, if it is one.
    pub(super) fn file(&self) -> Option<u64> {
        (self.chunks == 0).then_some(self.generation)
    }
}

impl Head {
    pub(super) fn of(node: NodeId) -> Self {
        Self {
            node,
            identity: DirectoryId(random_id()),
            cluster: None,
            write: 0,
            vote: None,
            purged: None,
            first: 0,
            last: None,
            committed: None,
            snapshot: None,
        }
    }

    pub(super) fn encode(&self) -> Result<Vec<u8>, impl std::error::Error + use<>> {
        postcard::to_vec(self).map(|bytes| record(SEED, &[&bytes]))
    }

    /// `None` if these are not the bytes of a head.
    pub(super) fn decode(bytes: &[u8]) -> Option<Self> {
        postcard::from_bytes(checked(SEED, bytes)?).ok()
    }
}

/// The readers' view of the durable data.
#[derive(Debug)]
pub(super) struct DurableLogView {
    pub(super) head: Head,
    /// The last entry that openraft has reported as committed.
    pub(super) committed: Option<LogId>,
    pub(super) index: LogEntryIndex,
}

#[cfg(test)]
mod tests {
    use openraft::vote::RaftLeaderId;

    use super::*;
    use crate::golden;
    use crate::types::LeaderId;

    #[test]
    fn head_encoding_matches_format_3() {
        let head = Head {
            identity: DirectoryId(5),
            cluster: Some(ClusterId(7)),
            write: 9,
            vote: Some(Vote::new(2, 1)),
            first: 4,
            last: Some(LogId::new(LeaderId::new(2, 1), 6)),
            ..Head::of(3)
        };

        let bytes = head.encode().expect("plain data");

        let expected = [3, 5, 1, 7, 9, 1, 2, 1, 0, 0, 4, 1, 2, 1, 6, 0, 0];
        assert_eq!(bytes[8..], expected);
        assert_eq!(Head::decode(&bytes), Some(head));
    }

    #[test]
    fn head_encoding_with_snapshot_matches_format_3() {
        let (meta, meta_bytes) = golden::snapshot_meta();
        let head = Head {
            identity: DirectoryId(5),
            purged: Some(golden::log_id(4)),
            committed: Some(golden::log_id(8)),
            snapshot: Some(StoredSnapshot {
                meta,
                cluster: Some(ClusterId(7)),
                revision: Revision(20),
                bytes: 21,
                generation: 22,
                chunks: 23,
            }),
            ..Head::of(3)
        };

        let bytes = head.encode().expect("plain data");

        let expected = [
            &[3, 5, 0, 0, 0, 1, 3, 2, 4, 0, 0, 1, 3, 2, 8, 1],
            &meta_bytes[..],
            &[1, 7, 20, 21, 22, 23],
        ];
        assert_eq!(bytes[8..], expected.concat());
        assert_eq!(Head::decode(&bytes), Some(head));
    }
}
