//! Tells operators whose engines publish no KV events whether more cache, or events, could help them.

use super::hits;
use super::reasons::CacheMissReason;
use super::shares::{REQUESTS_MIN, share};
use super::tally::{SavingsCounterKind, SavingsSums};

/// Less than one in so many prompt tokens is within the error of an estimate from the text.
const NOTABLE_PARTS: u64 = 50;

/// So are this many tokens of each request, because an engine reuses only whole blocks.
const PARTIAL_BLOCK_TOKENS: u64 = 32;

/// Other clients matter for routing if they send one in so many of the engines' prompt tokens.
const OTHER_CLIENTS_PARTS: u64 = 10;

const GAIN_UNKNOWN: &str = "The gain from a larger cache is unknown without KV events.";
const LITTLE_GAIN: &str = "More cache would gain little, because the engines reused nearly all \
    that they had been sent before.";

const EVENTS_FOR_OBSERVER: &str = "KV events would show how many of the computed tokens another \
    engine held or had evicted, and so what routing by prefix or more cache could save.";
const EVENTS_FOR_OTHER_CLIENTS: &str = "KV events may improve routing here. The engines also serve \
    other clients, and only events show what their requests add to the caches and evict.";
const EVENTS_FOR_MISSES: &str = "KV events would tell evictions from other misses, and how much \
    cache is enough. They bring back no evicted prefix, so expect few more hits from them.";
const EVENTS_GAIN_LITTLE: &str = "KV events would add few hits to this traffic.";
const EVENTS_ARE_PARTIAL: &str = "The figures from KV events leave out the engines that publish \
    none. `kvatlas endpoints` lists those with the trust `estimated`.";

/// What a larger cache could give, as far as the requests alone show it.
pub(super) fn more_cache_note(sums: &SavingsSums) -> String {
    if !are_misses_known(sums) {
        return GAIN_UNKNOWN.to_owned();
    }
    let missed = sent_and_missed(sums);
    if !is_notable(missed, sums) {
        return LITTLE_GAIN.to_owned();
    }

    // Other clients may have had all of these misses.
    if !is_notable(missed - sums[CacheMissReason::AmongOthers], sums) {
        return GAIN_UNKNOWN.to_owned();
    }

    let best = share(
        sums[SavingsCounterKind::Cached] + missed,
        sums[SavingsCounterKind::Prompt],
    )
    .unwrap_or(0.0);
    format!(
        "More cache could raise the hit rate to about {:.0}% at best, if the engines then reused \
         all {missed} tokens that they had been sent before.",
        100.0 * best
    )
}

/// What KV events would add. `has_events` says whether any engine publishes them.
pub(super) fn events_note(sums: &SavingsSums, has_events: bool) -> Option<&'static str> {
    if has_events {
        return is_notable(sums[CacheMissReason::NotReused], sums).then_some(EVENTS_ARE_PARTIAL);
    }

    let counters = sums.counters();
    if sums[SavingsCounterKind::Requests] == 0 {
        Some(EVENTS_FOR_OBSERVER)
    } else if !are_misses_known(sums) {
        None
    } else if counters.other_tokens() > counters.counted.prompt / OTHER_CLIENTS_PARTS {
        Some(EVENTS_FOR_OTHER_CLIENTS)
    } else if is_notable(sent_and_missed(sums), sums) {
        Some(EVENTS_FOR_MISSES)
    } else {
        Some(EVENTS_GAIN_LITTLE)
    }
}

/// Whether there are enough requests whose true hits are known, and whose prompts were compared.
fn are_misses_known(sums: &SavingsSums) -> bool {
    sums[SavingsCounterKind::Requests] >= REQUESTS_MIN
        && !hits::rest_on_estimates(sums)
        && sums[CacheMissReason::NotCompared] <= sums[SavingsCounterKind::Prompt] / NOTABLE_PARTS
}

/// The computed tokens that had been sent before, and for which no other cause is known.
fn sent_and_missed(sums: &SavingsSums) -> u64 {
    sums[CacheMissReason::NotReused]
        + sums[CacheMissReason::AmongOthers]
        + sums[CacheMissReason::NoEvents]
}

fn is_notable(tokens: u64, sums: &SavingsSums) -> bool {
    let error = (sums[SavingsCounterKind::Prompt] / NOTABLE_PARTS)
        .max(PARTIAL_BLOCK_TOKENS * sums[SavingsCounterKind::Requests]);
    tokens > error
}

/// Whether the tokens that engines have not reused are too few to act on.
pub(super) fn is_little_not_reused(sums: &SavingsSums) -> bool {
    !is_notable(sent_and_missed(sums), sums)
}
