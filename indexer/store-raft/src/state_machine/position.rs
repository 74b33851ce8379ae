//! A position in the log, with the members there and the ids of removed nodes.
//!
//! The removed ids follow from the memberships in the log. A snapshot keeps them in its id:
//!
//! ```text
//!  NODE-INDEX-REVISION[-removed-ID.ID...][-recovered-from-ORIGIN]
//! ```

use std::collections::BTreeSet;

use proto_model::Revision;

use crate::disk::RECOVERED_FROM;
use crate::types::{DirectoryId, LogId, NodeId, SnapshotMeta, StoredMembership};

const REMOVED: &str = "-removed-";

/// Beyond this many removed ids, the lowest is forgotten.
const REMOVED_MAX: usize = 256;

#[derive(Debug, Clone, Default)]
pub(crate) struct AppliedPosition {
    pub(crate) applied: Option<LogId>,
    pub(crate) membership: StoredMembership,
    /// Ids that left the membership, except in the course of a replacement.
    pub(crate) removed: BTreeSet<NodeId>,
}

impl AppliedPosition {
    pub(crate) fn change_members(&mut self, members: StoredMembership) {
        for (id, node) in self.membership.nodes() {
            let has_left = members.membership().get_node(id).is_none();
            if has_left && node.directory != DirectoryId::REPLACED {
                self.removed.insert(*id);
            }
        }

        // A removed id that has joined again counts as a member.
        self.removed
            .retain(|id| members.membership().get_node(id).is_none());
        while self.removed.len() > REMOVED_MAX {
            self.removed.pop_first();
        }

        self.membership = members;
    }

    pub(crate) fn snapshot_id(
        &self,
        node: NodeId,
        revision: Revision,
        origin: Option<String>,
    ) -> String {
        let index = self.applied.map_or(0, |applied| applied.index);
        let removed: Vec<_> = self.removed.iter().map(NodeId::to_string).collect();
        let removed = if removed.is_empty() {
            String::new()
        } else {
            format!("{REMOVED}{}", removed.join("."))
        };
        let origin = origin.map_or_else(String::new, |old| format!("-{RECOVERED_FROM}{old}"));

        format!("{node}-{index}-{}{removed}{origin}", revision.0)
    }
}

impl From<SnapshotMeta> for AppliedPosition {
    fn from(meta: SnapshotMeta) -> Self {
        let (_, rest) = meta.snapshot_id.split_once(REMOVED).unwrap_or_default();
        let ids = rest.split('-').next().unwrap_or_default().split('.');
        Self {
            applied: meta.last_log_id,
            removed: ids.filter_map(|id| id.parse().ok()).collect(),
            membership: meta.last_membership,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn removed_ids_are_kept_in_the_id_of_a_snapshot() {
        for (removed, origin, id) in [
            (vec![], None, "1-0-9"),
            (vec![], Some("0a"), "1-0-9-recovered-from-0a"),
            (vec![2, 15], None, "1-0-9-removed-2.15"),
            (vec![2], Some("07"), "1-0-9-removed-2-recovered-from-07"),
        ] {
            let at = AppliedPosition {
                removed: removed.into_iter().collect(),
                ..AppliedPosition::default()
            };

            let snapshot_id = at.snapshot_id(1, Revision(9), origin.map(str::to_owned));
            assert_eq!(snapshot_id, id);

            let meta = SnapshotMeta {
                snapshot_id,
                ..SnapshotMeta::default()
            };
            assert_eq!(AppliedPosition::from(meta).removed, at.removed);
        }
    }
}
