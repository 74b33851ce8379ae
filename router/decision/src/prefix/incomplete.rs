//! Finds out whether the index may lack a prompt that an engine holds. The prompt is then also compared
//! with the estimated routes of all pickers.
//!
//! For token IDs in the Pick API, and for engines that have published no event, that comparison is a second
//! call to a scorer, with its own `epp.scorer_timeout`.

use std::sync::atomic::{AtomicU32, Ordering::Relaxed};

use proto_api::v1;

use super::Holdings;
use crate::filter::Shortlist;

/// An answer about a large pool shows only a few engines. So an incomplete index is assumed for this many
/// queries after one has shown it. Among 10,000 engines, each is drawn about six times meanwhile.
const ASSUMED_QUERIES: u32 = 4_096;

#[derive(Default)]
pub(super) struct IncompleteIndexes {
    queries_left: AtomicU32,
}

impl IncompleteIndexes {
    /// Whether some engine of the pool has events that the index has missed. Counts the query.
    pub(super) fn exist(&self, response: &v1::ScoreResponse, shortlist: &Shortlist<'_>) -> bool {
        let mut rows = response.endpoints.iter();
        if rows.any(v1::EndpointScore::has_incomplete_events) {
            self.queries_left.store(ASSUMED_QUERIES, Relaxed);
            return true;
        }

        let count_down = |left: u32| left.checked_sub(1);
        shortlist.is_partial()
            && self
                .queries_left
                .fetch_update(Relaxed, Relaxed, count_down)
                .is_ok()
    }
}

/// Whether an answer knows no events of some candidate, which may be a peer.
pub(super) fn has_candidate_without_events(response: &v1::ScoreResponse) -> bool {
    !response.unknown_candidates.is_empty() || response.endpoints.iter().any(is_routed_only)
}

/// Whether an engine that routes can name has published nothing. A warm engine begins like that too.
pub(super) fn has_engine_without_events(holdings: &Holdings, shortlist: &Shortlist<'_>) -> bool {
    shortlist
        .scored_engines()
        .into_iter()
        .filter(|engine| engine.peer().is_none() && engine.id.url == 0)
        .any(|engine| holdings.rows(engine.id).all(is_routed_only))
}

fn is_routed_only(row: &v1::EndpointScore) -> bool {
    row.trust() == v1::Trust::Estimated
}
