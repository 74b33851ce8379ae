//! Sends a reader only the kinds of deltas that its `WatchRequest.rules` cover. It may end its watch
//! at the first unknown kind.

use std::sync::Arc;

use futures::{StreamExt, TryStreamExt};
use proto_api::v1;
use proto_model::{Delta, Rules};

use crate::seam::{IndexWatch, Position, WatchItem, WatchStream};

/// The watch that a caller over gRPC asks for. Revisions and fingerprints are the same for all
/// readers, because no reader computes a fingerprint.
pub fn requested_watch(store: &dyn IndexWatch, request: &v1::WatchRequest) -> WatchStream {
    let items = store.watch_from(Position::requested(request));
    let known = Rules(request.rules).max(Rules::SECOND);
    if known >= Rules::NEWEST {
        return items;
    }

    let filtered = items.map_ok(move |mut item| {
        if let WatchItem::Snapshot(deltas) | WatchItem::Deltas { deltas, .. } = &mut item {
            retain_known(deltas, known);
        }
        item
    });
    filtered.boxed()
}

fn retain_known(deltas: &mut Arc<[Delta]>, known: Rules) {
    let is_known = |delta: &Delta| delta.rules_needed() <= known;
    if !deltas.iter().all(is_known) {
        let kept = deltas.iter().filter(|delta| is_known(delta));
        *deltas = kept.cloned().collect();
    }
}
