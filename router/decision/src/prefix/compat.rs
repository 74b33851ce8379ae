//! What scorers of the releases b1fa6af and 3e1403b need. They do not search a large pool for the best
//! holders, and they do not fall back from tokens to text within one query.

use std::sync::atomic::{AtomicU32, Ordering::Relaxed};

use proto_api::v1;
use proto_api::v1::score_request::Input;
use router_discovery::EstimatedRouting;

use super::query::Query;
use super::scored::TextMatch;
use crate::ScoreError;

/// After the answer of an older scorer, this many queries name all engines. The next one finds out
/// whether the scorers have been upgraded.
const WHOLE_QUERIES: u32 = 1_000;

#[derive(Default)]
pub(super) struct OlderScorers {
    whole_queries_left: AtomicU32,
}

impl OlderScorers {
    /// Whether the next query of a large pool must name all engines. Counts that query.
    pub(super) fn need_all_engines(&self) -> bool {
        let count_down = |left: u32| left.checked_sub(1);
        self.whole_queries_left
            .fetch_update(Relaxed, Relaxed, count_down)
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

/// The second query, for the match by text that a newer scorer would have put into its first answer.
pub(super) async fn ask_again_by_text(
    query: &mut Query<'_, '_>,
    input: Input,
    rules: &EstimatedRouting,
) -> Result<TextMatch, ScoreError> {
    query.by_text(input, rules).await
}
