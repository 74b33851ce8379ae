//! Builds a watch's messages: small revisions are merged, large ones are split.

use std::sync::Arc;

use proto_api::v1;
use proto_api::v1::watch_response::Item;
use proto_model::{Delta, Revision};

use crate::batch::delta_weight;
use crate::clocks::steady_ms;
use crate::seam::{Position, WatchItem};

/// Most revisions in one message, so that building a message never takes long.
const REVISIONS_MAX: usize = 256;

/// A message, and its approximate size in bytes.
pub(super) type SizedMessage = (v1::WatchResponse, usize);

/// Turns items into messages, in order.
///
/// A message has several whole revisions, or a part of one (`more` is set). After a
/// message without `more`, a reader has the whole revision that it names.
pub(super) struct MessageBuilder {
    pub(super) bytes_max: usize,
    /// Whole revisions collected for the next message.
    gathered: Option<v1::Changes>,
    gathered_bytes: usize,
    revisions: usize,
    /// A revision that is sent in parts.
    split: Option<SplitRevision>,
    /// A heartbeat or snapshot item, sent after `gathered` and `split`.
    last: Option<SizedMessage>,
}

struct SplitRevision {
    position: Position,
    applied_at_ms: u64,
    deltas: Arc<[Delta]>,
    sent: usize,
}

impl MessageBuilder {
    pub(super) fn new(bytes_max: usize) -> Self {
        Self {
            bytes_max,
            gathered: None,
            gathered_bytes: 0,
            revisions: 0,
            split: None,
            last: None,
        }
    }

    /// Whether another item may be pushed before the next message is taken.
    pub(super) fn has_capacity(&self) -> bool {
        self.split.is_none()
            && self.last.is_none()
            && self.revisions < REVISIONS_MAX
            && self.gathered_bytes < self.bytes_max
    }

    /// Call only if [`has_capacity`](Self::has_capacity).
    pub(super) fn push(&mut self, item: WatchItem) {
        let bytes = match item {
            WatchItem::Deltas {
                revision,
                applied_at_ms,
                deltas,
                fingerprint,
            } => {
                let position = Position {
                    revision,
                    fingerprint,
                };
                return self.push_revision(position, applied_at_ms, deltas);
            }
            WatchItem::Snapshot(ref deltas) => deltas.iter().map(wire_weight).sum(),
            _ => 0,
        };
        self.last = Some((item.into(), 16 + bytes));
    }

    fn push_revision(&mut self, position: Position, applied_at_ms: u64, deltas: Arc<[Delta]>) {
        let bytes = deltas.iter().map(wire_weight).sum::<usize>();
        if self.gathered_bytes + bytes > self.bytes_max {
            self.split = Some(SplitRevision {
                position,
                applied_at_ms,
                deltas,
                sent: 0,
            });
            return;
        }

        let changes = self.gathered.get_or_insert_default();
        changes.revision = position.revision.0;
        changes.applied_at_ms = applied_at_ms;
        changes.fingerprint = position.fingerprint.map(Into::into);
        changes.deltas.extend(deltas.iter().map(v1::Delta::from));
        self.gathered_bytes += bytes;
        self.revisions += 1;
    }

    /// The next message, if there is anything to send.
    pub(super) fn pop(&mut self) -> Option<SizedMessage> {
        if let Some(changes) = self.gathered.take() {
            let bytes = std::mem::take(&mut self.gathered_bytes);
            self.revisions = 0;
            return Some((message(Item::Changes(changes)), bytes));
        }

        if let Some(split) = &mut self.split {
            let part = split.next_part(self.bytes_max);
            if split.sent == split.deltas.len() {
                self.split = None;
            }
            return Some(part);
        }
        self.last.take()
    }
}

impl SplitRevision {
    fn next_part(&mut self, bytes_max: usize) -> SizedMessage {
        let rest = &self.deltas[self.sent..];
        let mut bytes = 0;
        let fits = |delta: &&Delta| {
            let before = bytes;
            bytes += wire_weight(delta);
            before == 0 || bytes <= bytes_max
        };
        let part: Vec<_> = rest.iter().take_while(fits).map(v1::Delta::from).collect();
        self.sent += part.len();

        let changes = v1::Changes {
            revision: self.position.revision.0,
            fingerprint: self.position.fingerprint.map(Into::into),
            applied_at_ms: self.applied_at_ms,
            deltas: part,
            more: self.sent < self.deltas.len(),
        };
        (message(Item::Changes(changes)), bytes)
    }
}

fn message(item: Item) -> v1::WatchResponse {
    v1::WatchResponse {
        item: Some(item),
        sent_at_ms: steady_ms(),
    }
}

impl From<WatchItem> for v1::WatchResponse {
    fn from(item: WatchItem) -> Self {
        let wire = |deltas: &[Delta]| deltas.iter().map(v1::Delta::from).collect();
        let position = item.position().unwrap_or_else(|| Revision(0).into());
        let revision = position.revision.0;
        let fingerprint = position.fingerprint.map(Into::into);

        message(match item {
            WatchItem::SnapshotBegin => Item::SnapshotBegin(v1::SnapshotBegin {}),
            WatchItem::Snapshot(deltas) => Item::Snapshot(v1::SnapshotPiece {
                deltas: wire(&deltas),
            }),
            WatchItem::SnapshotEnd { at_ms, .. } => Item::SnapshotEnd(v1::SnapshotEnd {
                at_ms,
                revision,
                fingerprint,
            }),
            WatchItem::Deltas {
                applied_at_ms,
                deltas,
                ..
            } => Item::Changes(v1::Changes {
                revision,
                applied_at_ms,
                deltas: wire(&deltas),
                more: false,
                fingerprint,
            }),
            WatchItem::Heartbeat { at_ms, .. } => Item::Heartbeat(v1::Heartbeat {
                revision,
                at_ms,
                fingerprint,
            }),
        })
    }
}

impl Position {
    /// Where the caller of a watch resumes.
    pub(crate) fn requested(request: &v1::WatchRequest) -> Option<Self> {
        Some(Self {
            revision: Revision(request.after?),
            fingerprint: request.fingerprint.map(Into::into),
        })
    }
}

/// Approximate size of a delta on the wire, in bytes.
fn wire_weight(delta: &Delta) -> usize {
    /// Upper bound of a delta's numbers, tags and lengths.
    const FIXED: usize = 64;
    FIXED + delta_weight(delta)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proto_model::{BlockKey, Holder, Medium};

    fn stored(keys: std::ops::Range<u64>) -> Delta {
        Delta::Stored {
            holder: Holder(1),
            medium: Medium::Gpu,
            keys: keys.map(BlockKey).collect(),
        }
    }

    fn changes(revision: u64, deltas: Vec<Delta>) -> WatchItem {
        WatchItem::Deltas {
            revision: Revision(revision),
            applied_at_ms: revision,
            deltas: deltas.into(),
            fingerprint: None,
        }
    }

    /// Revision, number of deltas, and whether there is more.
    fn pop(messages: &mut MessageBuilder) -> Option<(u64, usize, bool)> {
        let (message, _) = messages.pop()?;
        let Some(Item::Changes(changes)) = message.item else {
            panic!("changes were put in");
        };
        Some((changes.revision, changes.deltas.len(), changes.more))
    }

    #[test]
    fn small_revisions_are_batched_ahead_of_a_heartbeat() {
        let mut messages = MessageBuilder::new(1 << 16);
        for revision in 1..=3 {
            assert!(messages.has_capacity());
            messages.push(changes(revision, vec![stored(0..2)]));
        }

        messages.push(WatchItem::Heartbeat {
            revision: Revision(3),
            at_ms: 9,
            fingerprint: None,
        });
        assert!(
            !messages.has_capacity(),
            "nothing may overtake the heartbeat"
        );

        assert_eq!(pop(&mut messages), Some((3, 3, false)));
        let (last, _) = messages.pop().expect("the heartbeat");
        assert!(matches!(last.item, Some(Item::Heartbeat(_))));
        assert!(messages.pop().is_none());
    }

    #[test]
    fn large_revision_is_split_and_keeps_its_order() {
        let mut messages = MessageBuilder::new(1000);

        messages.push(changes(1, vec![stored(0..2)]));
        messages.push(changes(2, (0..5).map(|_| stored(0..50)).collect()));

        assert!(!messages.has_capacity());
        assert_eq!(pop(&mut messages), Some((1, 1, false)));
        assert_eq!(pop(&mut messages), Some((2, 2, true)));
        assert_eq!(pop(&mut messages), Some((2, 2, true)));
        assert_eq!(pop(&mut messages), Some((2, 1, false)));
        assert!(messages.pop().is_none());
        assert!(messages.has_capacity());
    }

    #[test]
    fn oversized_delta_is_sent_in_its_own_message() {
        let mut messages = MessageBuilder::new(10);
        messages.push(changes(1, vec![stored(0..500), stored(0..1)]));
        assert_eq!(pop(&mut messages), Some((1, 1, true)));
        assert_eq!(pop(&mut messages), Some((1, 1, false)));
        messages.push(changes(2, vec![]));
        assert_eq!(pop(&mut messages), Some((2, 0, false)));
    }

    #[test]
    fn empty_revisions_per_message_are_bounded() {
        let mut messages = MessageBuilder::new(1 << 20);
        let mut revision = 0;
        while messages.has_capacity() {
            revision += 1;
            messages.push(changes(revision, vec![]));
        }
        assert_eq!(revision, REVISIONS_MAX as u64);
    }
}
