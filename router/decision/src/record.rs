//! Records a route in the index, so that the next decision sees it.

use std::time::Duration;

use proto_api::v1;

use crate::Mode;
use crate::holdings::Holdings;
use crate::ranks::Slot;
use crate::scored::ScoredPrompt;

/// A record is truncated to this many keys.
const KEYS_MAX: usize = 65_536;

/// A record is skipped if at most one in this many blocks is unconfirmed, because it would change
/// no pick. This covers most later turns of a conversation.
const NEEDLESS_PART: usize = 8;

#[derive(Debug)]
pub(crate) enum Record {
    /// To be sent.
    Route(v1::RecordRouteRequest),
    /// The route adds nothing to the index.
    Needless,
    /// The endpoint's rank or its list of keys is unknown.
    Unknown,
}

/// The records of a request that goes to `slot`. Moves their keys out of `scored`.
pub(crate) fn records_of(
    scored: &mut ScoredPrompt,
    slot: Slot,
    cluster: Option<&str>,
    speculation: Duration,
) -> impl Iterator<Item = Record> {
    let route_of = |kind: v1::RouteKind| v1::RecordRouteRequest {
        cluster: cluster.unwrap_or_default().to_owned(),
        address: slot.engine.address.to_string(),
        rank: slot.rank.unwrap_or(0),
        kind: kind.into(),
        ..Default::default()
    };
    let speculative = (scored.mode == Mode::Tracking).then(|| {
        let route = v1::RecordRouteRequest {
            lifetime_ms: u32::try_from(speculation.as_millis()).unwrap_or(u32::MAX),
            ..route_of(v1::RouteKind::Speculative)
        };
        with_keys(route, &mut scored.holdings, slot)
    });
    let estimated = scored.text_match.as_mut().map(|text_match| {
        let route = v1::RecordRouteRequest {
            capacity: text_match.rules.capacity,
            ..route_of(v1::RouteKind::Estimated)
        };
        with_keys(route, &mut text_match.holdings, slot)
    });
    speculative.into_iter().chain(estimated)
}

/// Adds the index's name for the endpoint, and the prompt's keys for its block size and profile.
fn with_keys(mut route: v1::RecordRouteRequest, holdings: &mut Holdings, slot: Slot) -> Record {
    let speculative = route.kind() == v1::RouteKind::Speculative;
    let mut confirmed = 0;
    let mut list_at = (holdings.keys.len() == 1).then_some(0);
    // The engine chooses the rank, or the index cannot name the engine.
    let has_ranks = speculative && holdings.ranks(slot.engine).len() > 1;
    if (slot.rank.is_none() && has_ranks) || slot.engine.url != 0 {
        return Record::Unknown;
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
        return if holdings.keys.is_empty() {
            Record::Needless
        } else {
            Record::Unknown
        };
    };
    route.keys = holdings.keys.swap_remove(list_at).keys;
    route.keys.truncate(KEYS_MAX);
    let new = route.keys.len().saturating_sub(confirmed);
    if new * NEEDLESS_PART <= route.keys.len() {
        return Record::Needless;
    }
    Record::Route(route)
}
