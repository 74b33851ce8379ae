//! The routes by which other pickers learn of a decision.

use proto_api::v1;

use crate::choose::ranks::Slot;
use crate::prefix::holdings::Holdings;
use crate::prefix::scored::ScoredPrompt;
use crate::{Decider, Mode};

/// A record is truncated to this many keys.
const KEYS_MAX: usize = 65_536;

/// A record is skipped if at most one in this many blocks is unconfirmed, because it would change
/// no pick. This covers most later turns of a conversation.
const NEEDLESS_PART: usize = 8;

/// The endpoint's rank or its list of keys is unknown.
struct Unknown;

impl Decider {
    /// Records the speculative route to `slot`, and returns the estimated one, which waits for the
    /// first token. Moves their keys out of `scored`.
    pub(crate) fn record(
        &self,
        scored: &mut ScoredPrompt,
        slot: Slot,
    ) -> Option<v1::RecordRouteRequest> {
        let route = |kind: v1::RouteKind, holdings: &mut Holdings| {
            let route = v1::RecordRouteRequest {
                cluster: self.settings.cluster.clone().unwrap_or_default(),
                address: slot.engine.address.to_string(),
                rank: slot.rank.unwrap_or(0),
                kind: kind.into(),
                ..Default::default()
            };
            with_keys(route, holdings, slot)
                .inspect_err(|_| _ = self.stats.not_recorded.inc())
                .ok()?
        };
        if scored.mode == Mode::Tracking
            && let Some(mut route) = route(v1::RouteKind::Speculative, &mut scored.holdings)
        {
            route.lifetime_ms =
                u32::try_from(self.settings.speculation.as_millis()).unwrap_or(u32::MAX);
            self.scorers.record(route);
        }
        let text_match = scored.text_match.as_mut()?;
        Some(v1::RecordRouteRequest {
            capacity: text_match.rules.capacity,
            ..route(v1::RouteKind::Estimated, &mut text_match.holdings)?
        })
    }
}

/// Adds the index's name for the endpoint, and the prompt's keys for its block size and profile.
/// `None` if the route adds nothing to the index.
fn with_keys(
    mut route: v1::RecordRouteRequest,
    holdings: &mut Holdings,
    slot: Slot,
) -> Result<Option<v1::RecordRouteRequest>, Unknown> {
    let speculative = route.kind() == v1::RouteKind::Speculative;
    let mut confirmed = 0;
    let mut list_at = (holdings.keys.len() == 1).then_some(0);
    // The engine chooses the rank, or the index cannot name the engine.
    let has_ranks = speculative && holdings.ranks(slot.engine).len() > 1;
    if (slot.rank.is_none() && has_ranks) || slot.engine.url != 0 {
        return Err(Unknown);
    }
    if let Some(row) = holdings.of(slot) {
        if speculative && row.speculative_tokens == 0 {
            confirmed = row.matched_blocks as usize;
        }
        let mut lists = holdings.keys.iter();
        list_at =
            lists.position(|keys| keys.profile == row.profile && keys.block_size == row.block_size);
        route.cluster.clone_from(&row.cluster);
        route.address.clone_from(&row.address);
        route.rank = row.rank;
    }
    let Some(list_at) = list_at else {
        // A prompt shorter than a block has no keys at all.
        return holdings.keys.is_empty().then_some(None).ok_or(Unknown);
    };
    route.keys = holdings.keys.swap_remove(list_at).keys;
    route.keys.truncate(KEYS_MAX);
    let new = route.keys.len().saturating_sub(confirmed);
    Ok((new * NEEDLESS_PART > route.keys.len()).then_some(route))
}
