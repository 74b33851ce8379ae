//! The state at one revision, given to watchers in pieces.

use std::sync::Arc;

use indexer_state::State;
use proto_model::{BlockKey, Delta, Publisher, Revision};

use crate::batch::delta_weight;

/// Keys after which a piece is closed.
const PIECE_KEYS: usize = 4096;

/// Deltas after which a piece is closed.
const PIECE_DELTAS: usize = 512;

/// Shared by all watchers that start while it is pinned.
#[derive(Debug)]
pub(crate) struct PinnedSnapshot {
    pub(crate) state: State,
    pub(crate) revision: Revision,
    pub(crate) at_ms: u64,
}

/// Some pieces of a snapshot, and where the next ones begin.
#[derive(Debug)]
pub(crate) struct SnapshotPieces {
    pub(crate) pieces: Vec<Arc<[Delta]>>,
    /// The last publisher in them; `None` if the snapshot is complete.
    pub(crate) last: Option<Publisher>,
}

impl PinnedSnapshot {
    /// The pieces that follow `after`: those of one large publisher, or one piece
    /// with many small ones. Drains and leases come before the first publisher.
    pub(crate) fn pieces(&self, after: Option<&Publisher>) -> SnapshotPieces {
        let mut piece = PieceBuilder::default();
        if after.is_none() {
            for delta in self.state.view_of_drains_and_leases() {
                piece.push(delta);
            }
        }

        // `None` as the last publisher would say that the snapshot is complete.
        let mut last = after;
        while piece.done.is_empty() || last.is_none() {
            let Some(publisher) = self.state.next_publisher(last) else {
                return SnapshotPieces {
                    pieces: piece.finish(),
                    last: None,
                };
            };
            for delta in self.state.view_of(publisher) {
                piece.push(delta);
            }
            last = Some(publisher);
        }
        SnapshotPieces {
            pieces: piece.finish(),
            last: last.cloned(),
        }
    }
}

#[derive(Default)]
struct PieceBuilder {
    open: Vec<Delta>,
    keys: usize,
    done: Vec<Arc<[Delta]>>,
}

impl PieceBuilder {
    fn push(&mut self, delta: Delta) {
        self.keys += match &delta {
            Delta::Stored { keys, .. } => keys.len(),
            Delta::LeaseRenewed { .. } | Delta::Space(_) | Delta::QuestionAsked(_) => {
                delta_weight(&delta) / size_of::<BlockKey>()
            }
            _ => 0,
        };
        self.open.push(delta);
        if self.keys >= PIECE_KEYS || self.open.len() >= PIECE_DELTAS {
            self.close();
        }
    }

    fn close(&mut self) {
        if !self.open.is_empty() {
            self.done.push(std::mem::take(&mut self.open).into());
            self.keys = 0;
        }
    }

    fn finish(mut self) -> Vec<Arc<[Delta]>> {
        self.close();
        self.done
    }
}
