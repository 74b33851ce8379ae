//! When a request ends without the cache hit that was expected, adds to its routing decision what
//! the index knows about the miss. The savings report derives its causes from these notes.

use std::time::{Duration, Instant};

use proto_api::v1::{Decision, DecisionResult};
use proto_model::{BlockKey, Source};
use scorer_replica::{KnownPublisher, PublisherDirectory, Replicas};

use crate::resolve::{ResolvedModelNames, ScoringContext};
use crate::upper_bound::UpperBoundScoreCheck;
use crate::view::IndexReadView;

/// A picker reports a request's end within this time.
const REPORT_DELAY: Duration = Duration::from_secs(1);

pub(crate) fn note_missed_hit(context: &ScoringContext, decision: &mut Decision) {
    let Some(result) = &decision.result else {
        return;
    };
    let trace = decision.prefix_trace();
    let Some(key) = trace.last_held_key.map(BlockKey) else {
        return;
    };
    let cached = decision.count_tokens().and_then(|tokens| tokens.cached);
    if cached.is_none_or(|cached| cached >= trace.held_tokens) {
        return;
    }

    // An engine may evict a prefix while the request for it waits in its queue.
    decision.held_prefix_removed =
        was_removed_within(&context.replicas, key, time_since_arrival(result));

    let view = IndexReadView::of(&context.replicas);
    let computing = decision.prefill.as_ref().unwrap_or(&result.served_by);
    decision.holders_ended =
        !decision.held_prefix_removed && have_holders_ended(&view, key, computing);

    let target = ResolvedModelNames::of_body(
        context,
        &view.directories(),
        &decision.model,
        None,
        false,
        None,
    );
    let bounds = target
        .ok()
        .map(|target| target.model_at(&context.engines, computing))
        .and_then(|model| UpperBoundScoreCheck::of(&context.engines, &model));
    decision.upper_bound = bounds.is_some_and(|bounds| bounds.applies_to(computing));
}

/// The longest time that can have passed since the arrival of a request whose end has just been reported.
pub(crate) fn time_since_arrival(result: &DecisionResult) -> Duration {
    Duration::from_micros(result.duration_us()) + REPORT_DELAY
}

/// Whether any engine has removed the block in the last `period`.
pub(crate) fn was_removed_within(replicas: &Replicas, key: BlockKey, period: Duration) -> bool {
    let now = Instant::now();
    let mut seen_by_store = replicas.seen_blocks();
    seen_by_store.any(|seen_blocks| seen_blocks.was_removed_within(key, period, now))
}

/// Whether other engines have this block, and no ingestor hears any of them. That proves nothing if none
/// hears the engine that has just computed the prompt either.
fn have_holders_ended(view: &IndexReadView, key: BlockKey, computing: &str) -> bool {
    let mut has_unheard_holder = false;

    for content in view.contents() {
        let holders = content.index().holders(key);
        let directory = content.directory();
        let own_ranks: Vec<_> = directory.at_address(computing).collect();
        if own_ranks.iter().any(|known| is_unheard(&directory, known)) {
            return false;
        }

        for (holder, _) in holders {
            let Some((known, Source::Confirmed)) = directory.holder(holder) else {
                continue;
            };

            // The computing engine has stored the block for this request.
            let is_own = own_ranks.iter().any(|own| own.slot == known.slot);
            if is_unheard(&directory, known) {
                has_unheard_holder = true;
            } else if !is_own {
                return false;
            }
        }
    }
    has_unheard_holder
}

fn is_unheard(directory: &PublisherDirectory, known: &KnownPublisher) -> bool {
    directory
        .unheard_for(known.slot, tokio::time::Instant::now())
        .is_some()
}
