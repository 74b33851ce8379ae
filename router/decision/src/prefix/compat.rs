//! What older scorers need. Those up to 0.1.0 (Raft 3) do not search a large pool for the best
//! holders.

use std::sync::atomic::{AtomicU32, Ordering::Relaxed};

use proto_api::v1;

/// After the answer of an older scorer, this many queries name all engines. The next one finds out
/// whether the scorers have been upgraded.
const WHOLE_QUERIES: u32 = 1_000;

#[derive(Default)]
pub(super) struct OlderScorerFallback {
    whole_queries_left: AtomicU32,
}

impl OlderScorerFallback {
    /// Whether the next query of a large pool must name all engines. Counts that query.
    pub(super) fn need_all_engines(&self) -> bool {
        let count_down = |left: u32| left.checked_sub(1);
        self.whole_queries_left
            .try_update(Relaxed, Relaxed, count_down)
            .is_ok()
    }

    /// Whether the scorer has ignored a query for the best holders.
    pub(super) fn have_answered(&self, response: &v1::ScoreResponse) -> bool {
        let is_older = response.unlisted_blocks.is_none();
        if is_older {
            self.whole_queries_left.store(WHOLE_QUERIES, Relaxed);
        }
        is_older
    }
}
