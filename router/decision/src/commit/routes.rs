//! Records in the index which engine a prompt was sent to, so that other pickers count it as cached there. Such
//! a record is a *route*.
//!
//! A speculative route has the hashes of the prompt's token blocks, and is recorded at once. An estimated route
//! has hashes of the prompt's text, and is recorded with the first token. An engine needs no estimated route if
//! its KV events will report the prompt.

use std::sync::Arc;

use common_openai::PromptHashes;
use proto_api::v1;

use crate::choose::{Assignment, Choice};
use crate::memory::Placement;
use crate::prefix::{Holdings, ScoredPrompt};
use crate::{DecisionMode, DecisionStats, PickerSettings, Scorers};

/// A route is truncated to this many keys.
const KEYS_MAX: usize = 65_536;

/// A route is skipped if at most one in this many blocks is unconfirmed, because it would change
/// no choice. This covers most later turns of a conversation.
const NEEDLESS_PART: usize = 8;

pub(super) struct RouteRecorder {
    scorers: Arc<Scorers>,
    stats: Arc<DecisionStats>,
    cluster: String,
    speculation_ms: u32,
}

impl RouteRecorder {
    pub(super) fn new(
        settings: &PickerSettings,
        scorers: &Arc<Scorers>,
        stats: &Arc<DecisionStats>,
    ) -> Self {
        Self {
            scorers: Arc::clone(scorers),
            stats: Arc::clone(stats),
            cluster: settings.cluster.clone().unwrap_or_default(),
            speculation_ms: u32::try_from(settings.speculation.as_millis()).unwrap_or(u32::MAX),
        }
    }

    /// Records the routes to the chosen engines.
    pub(super) fn record(&self, prompt: &ScoredPrompt, hashes: &PromptHashes, choice: &mut Choice) {
        if let Some(prefill) = &mut choice.prefill {
            self.record_to(prefill, prompt, hashes);
        }
        self.record_to(&mut choice.decode, prompt, hashes);
    }

    fn record_to(&self, assignment: &mut Assignment, prompt: &ScoredPrompt, hashes: &PromptHashes) {
        let placement = assignment.placement();

        if prompt.mode == DecisionMode::Tracking {
            let kind = v1::RouteKind::Speculative;
            let keys = token_keys(placement, &prompt.holdings);
            if let Some(mut route) = self.route(kind, placement, &prompt.holdings, keys) {
                route.lifetime_ms = self.speculation_ms;
                self.scorers.record(route);
            }
        }

        if let Some(text_match) = &prompt.text_match {
            let indexed = prompt.holdings.of(placement);
            let will_be_indexed = indexed.is_some_and(v1::EndpointScore::is_proven_complete)
                || assignment.engine().peer().is_some();
            let needless_at = (prompt.is_exact() && will_be_indexed).then_some(placement.engine);

            let kind = v1::RouteKind::Estimated;
            let keys: Vec<_> = hashes.keys().collect();
            if let Some(mut route) = self.route(kind, placement, &text_match.holdings, Some(&keys))
            {
                // The only rank of an engine need not be 0, and the route must end with that rank's cache.
                route.rank = indexed
                    .map(|score| score.rank)
                    .or_else(|| assignment.engine().only_rank())
                    .unwrap_or(route.rank);
                route.capacity = text_match.rules.capacity;
                assignment
                    .pending_prefix
                    .record_when_confirmed(route, needless_at);
            }
        }
    }

    /// `None` if the route is unknown, which is counted, or adds nothing to the index.
    fn route(
        &self,
        kind: v1::RouteKind,
        placement: Placement,
        holdings: &Holdings,
        keys: Option<&[u64]>,
    ) -> Option<v1::RecordRouteRequest> {
        let score = holdings.of(placement);
        let shares_address = placement.engine.url != 0;
        let Some(keys) = keys.filter(|_| !shares_address) else {
            self.stats.not_recorded.inc();
            return None;
        };
        let keys = &keys[..keys.len().min(KEYS_MAX)];

        let confirmed = match score {
            Some(score) if kind == v1::RouteKind::Speculative && score.speculative_tokens == 0 => {
                score.matched_blocks as usize
            }
            _ => 0,
        };
        let unconfirmed = keys.len().saturating_sub(confirmed);
        if unconfirmed * NEEDLESS_PART <= keys.len() {
            return None;
        }

        // The index may know the endpoint under another name than the pool does.
        let (cluster, address, rank) = match score {
            Some(score) => (score.cluster.clone(), score.address.clone(), score.rank),
            None => {
                let address = placement.engine.address.to_string();
                (self.cluster.clone(), address, placement.rank.unwrap_or(0))
            }
        };
        Some(v1::RecordRouteRequest {
            cluster,
            address,
            rank,
            kind: kind.into(),
            keys: keys.to_vec(),
            ..Default::default()
        })
    }
}

/// The prompt's keys for the endpoint's rendering, block size and profile. `None` if the endpoint's rank or
/// its list of keys is unknown.
fn token_keys(placement: Placement, holdings: &Holdings) -> Option<&[u64]> {
    if holdings.is_rank_unknown(placement) {
        return None;
    }
    if !holdings.has_keys() {
        return Some(&[]);
    }
    Some(&holdings.keys(placement)?.keys)
}
