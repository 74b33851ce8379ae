//! Tracks the revision that a watch has reached, so that no change is delivered twice or out of
//! order after a failover.

use std::sync::Arc;

use proto_api::v1::watch_response::Item;
use proto_api::{InvalidResponse, v1};
use proto_model::{Delta, Fingerprint, Revision};

use super::fault::NodeFault;
use crate::seam::{Position, WatchItem};

/// Validates what nodes send. Rejects anything that precedes the reader's position, was already
/// delivered, or follows a gap.
pub(super) struct ResumePosition {
    /// The revision that the reader resumed from, then the last one delivered.
    at: Option<Revision>,
    fingerprint: Option<Fingerprint>,
    /// Whether this watch has delivered anything.
    begun: bool,
    within_snapshot: bool,
    partial: PartialRevision,
    revision_bytes_max: usize,
}

#[derive(Debug)]
pub(super) enum MessageAction {
    Deliver(WatchItem),
    /// More parts of a revision must come first.
    Incomplete,
    /// The watch must end: a snapshot can come only at its beginning.
    NeedsSnapshot(Revision),
}

impl ResumePosition {
    pub(super) fn new(after: Option<Position>, revision_bytes_max: usize) -> Self {
        Self {
            at: after.map(|position| position.revision),
            fingerprint: after.and_then(|position| position.fingerprint),
            begun: false,
            within_snapshot: false,
            partial: PartialRevision::default(),
            revision_bytes_max,
        }
    }

    pub(super) fn at(&self) -> Option<Position> {
        Some(Position {
            revision: self.at?,
            fingerprint: self.fingerprint,
        })
    }

    pub(super) fn within_snapshot(&self) -> bool {
        self.within_snapshot
    }

    /// The next node sends the revision again from its first part.
    pub(super) fn drop_partial(&mut self) {
        self.partial = PartialRevision::default();
    }

    pub(super) fn take(&mut self, item: Item, bytes: usize) -> Result<MessageAction, NodeFault> {
        let action = match item {
            Item::SnapshotBegin(_) => self.snapshot_begin()?,
            Item::Snapshot(piece) if self.within_snapshot => {
                MessageAction::Deliver(WatchItem::Snapshot(deltas(piece.deltas)?))
            }
            Item::Snapshot(_) => return Err(NodeFault::Unexpected("a snapshot piece")),
            Item::SnapshotEnd(end) => self.snapshot_end(end)?,
            Item::Changes(changes) => self.changes(changes, bytes)?,
            Item::Heartbeat(heartbeat) => self.heartbeat(&heartbeat)?,
        };

        if let MessageAction::Deliver(item) = &action {
            self.begun = true;
            if let Some(position) = item.position() {
                self.fingerprint = position.fingerprint;
            }
        }
        Ok(action)
    }

    fn snapshot_begin(&mut self) -> Result<MessageAction, NodeFault> {
        if self.within_snapshot || self.partial.is_open() {
            return Err(NodeFault::Unexpected("the beginning of a snapshot"));
        }
        match self.at {
            Some(revision) if self.begun => Ok(MessageAction::NeedsSnapshot(revision)),
            _ => {
                self.within_snapshot = true;
                Ok(MessageAction::Deliver(WatchItem::SnapshotBegin))
            }
        }
    }

    fn snapshot_end(&mut self, end: v1::SnapshotEnd) -> Result<MessageAction, NodeFault> {
        let revision = Revision(end.revision);
        let fingerprint = end.fingerprint.map(Into::into);
        if !self.within_snapshot {
            return Err(NodeFault::Unexpected("the end of a snapshot"));
        }

        // The node is behind, or has another history. `within_snapshot` stays set, so
        // that the watch ends and the reader keeps what it had.
        if let Some(reached) = self.at
            && revision < reached
        {
            return Err(NodeFault::OlderSnapshot {
                offered: revision,
                at: reached,
            });
        }

        self.at = Some(revision);
        self.within_snapshot = false;
        Ok(MessageAction::Deliver(WatchItem::SnapshotEnd {
            revision,
            at_ms: end.at_ms,
            fingerprint,
        }))
    }

    /// The revision that changes and heartbeats continue from. `what` names the item for the fault.
    fn reached(&self, what: &'static str) -> Result<Revision, NodeFault> {
        match self.at {
            Some(revision) if !self.within_snapshot => Ok(revision),
            _ => Err(NodeFault::Unexpected(what)),
        }
    }

    fn changes(&mut self, changes: v1::Changes, bytes: usize) -> Result<MessageAction, NodeFault> {
        let reached = self.reached("a change")?;
        if changes.revision <= reached.0 {
            return Err(NodeFault::WrongRevision {
                found: changes.revision,
                at: reached.0,
            });
        }

        let revision = Revision(changes.revision);
        let complete = self.partial.add(changes, bytes, self.revision_bytes_max)?;
        Ok(match complete {
            None => MessageAction::Incomplete,
            Some(item) => {
                self.at = Some(revision);
                MessageAction::Deliver(item)
            }
        })
    }

    fn heartbeat(&mut self, heartbeat: &v1::Heartbeat) -> Result<MessageAction, NodeFault> {
        let reached = self.reached("a heartbeat")?;

        // With a lower revision the node is behind. With a higher one a change was lost.
        if heartbeat.revision != reached.0 || self.partial.is_open() {
            return Err(NodeFault::WrongRevision {
                found: heartbeat.revision,
                at: reached.0,
            });
        }

        Ok(MessageAction::Deliver(WatchItem::Heartbeat {
            revision: reached,
            at_ms: heartbeat.at_ms,
            fingerprint: heartbeat.fingerprint.map(Into::into),
        }))
    }
}

/// The parts of one revision received so far.
#[derive(Debug, Default)]
struct PartialRevision {
    revision: u64,
    deltas: Vec<Delta>,
    bytes: usize,
}

impl PartialRevision {
    fn is_open(&self) -> bool {
        self.bytes > 0
    }

    /// Takes a message; returns the changes when they are complete.
    fn add(
        &mut self,
        changes: v1::Changes,
        bytes: usize,
        bytes_max: usize,
    ) -> Result<Option<WatchItem>, NodeFault> {
        let revision = changes.revision;
        let applied_at_ms = changes.applied_at_ms;
        let fingerprint = changes.fingerprint.map(Into::into);
        let complete = |deltas| WatchItem::Deltas {
            revision: Revision(revision),
            applied_at_ms,
            deltas,
            fingerprint,
        };
        if !changes.more && !self.is_open() {
            return Ok(Some(complete(deltas(changes.deltas)?)));
        }

        if self.is_open() && self.revision != revision {
            return Err(NodeFault::Unexpected("a part of another revision"));
        }
        self.bytes = self.bytes.saturating_add(bytes.max(1));
        if self.bytes > bytes_max {
            return Err(NodeFault::RevisionTooLarge { limit: bytes_max });
        }

        self.revision = revision;
        for delta in changes.deltas {
            self.deltas.push(delta.try_into()?);
        }
        if changes.more {
            return Ok(None);
        }
        Ok(Some(complete(std::mem::take(self).deltas.into())))
    }
}

fn deltas(wire: Vec<v1::Delta>) -> Result<Arc<[Delta]>, InvalidResponse> {
    wire.into_iter().map(Delta::try_from).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn part(revision: u64, more: bool) -> v1::Changes {
        let removed = v1::delta::Change::HolderEnded(v1::HolderEnded { holder: 1 });
        v1::Changes {
            revision,
            applied_at_ms: 5,
            deltas: vec![v1::Delta {
                change: Some(removed),
            }],
            more,
            fingerprint: None,
        }
    }

    fn deltas_of(item: Option<WatchItem>) -> Option<(u64, usize)> {
        match item? {
            WatchItem::Deltas {
                revision, deltas, ..
            } => Some((revision.0, deltas.len())),
            item => panic!("{item:?} is no change"),
        }
    }

    #[test]
    fn revision_parts_are_reassembled() {
        let mut parts = PartialRevision::default();
        for more in [true, true] {
            let item = parts.add(part(7, more), 10, 100).expect("in order");
            assert_eq!(deltas_of(item), None);
        }
        assert!(parts.is_open());

        let item = parts.add(part(7, false), 10, 100).expect("in order");
        assert_eq!(deltas_of(item), Some((7, 3)));
        assert!(!parts.is_open());

        let item = parts.add(part(8, false), 10, 100).expect("in order");
        assert_eq!(deltas_of(item), Some((8, 1)));
    }

    #[test]
    fn interleaved_or_oversized_revision_parts_are_refused() {
        let mut parts = PartialRevision::default();
        parts.add(part(7, true), 10, 100).expect("in order");
        let error = parts.add(part(8, false), 10, 100).expect_err("between");
        assert!(matches!(error, NodeFault::Unexpected(_)), "{error}");

        let mut parts = PartialRevision::default();
        parts.add(part(7, true), 60, 100).expect("in bounds");
        let error = parts.add(part(7, true), 60, 100).expect_err("too much");
        assert!(
            matches!(error, NodeFault::RevisionTooLarge { .. }),
            "{error}"
        );
    }
}
