//! Tells an engine's present events from a replay of its earlier ones.

use std::time::{Duration, Instant};

use proto_model::Cursor;

/// A stream is live once its messages are fresher than the first of these, and until they are older
/// than the second.
const CAUGHT_UP_MS: u64 = 1_000;
const BEHIND_MS: u64 = 10_000;

/// A replicated store dates a batch by its last confirmation, which may be this long before the events.
const BACKDATED_MS: i64 = 5_000;

/// A delay that stays the same for this long comes from the engine's clock, not from a replay.
const STEADY: Duration = Duration::from_secs(30);

/// A batch of more messages may begin in the past although it ends at the present.
const LIVE_MESSAGES: u64 = 8;

/// Follows the batches of one holder.
#[derive(Debug, Default)]
pub(super) struct ReplayDetector {
    /// False at first for a holder of a snapshot, whose past is no part of the deltas.
    is_behind: bool,
    /// The sequence number of the next message.
    next: u64,
    /// A delay in milliseconds, and since when the messages have had about that delay.
    delay: Option<(i64, Instant)>,
}

impl ReplayDetector {
    /// Expects a replay, because the holder has just begun.
    pub(super) fn expect(&mut self) {
        self.is_behind = true;
    }

    /// Whether the batch that ends at `cursor` is of the present. Call it once for each batch.
    pub(super) fn is_live(&mut self, cursor: &Cursor, applied_at_ms: u64, now: Instant) -> bool {
        let delay_ms = match cursor.timestamp.0 {
            0 => 0,
            micros => applied_at_ms.wrapping_sub(micros / 1000).cast_signed(),
        };
        let steady_since = match self.delay {
            Some((known_ms, since)) if known_ms.abs_diff(delay_ms) < CAUGHT_UP_MS => since,
            _ => {
                self.delay = Some((delay_ms, now));
                now
            }
        };

        let was_behind = self.is_behind;
        let limit_ms = if was_behind { CAUGHT_UP_MS } else { BEHIND_MS };
        let is_recent =
            delay_ms.unsigned_abs() < limit_ms || (-BACKDATED_MS..0).contains(&delay_ms);
        let ends_at_present = is_recent || now - steady_since >= STEADY;
        let is_short = cursor.next.saturating_sub(self.next) <= LIVE_MESSAGES;

        self.is_behind = !ends_at_present;
        self.next = cursor.next;
        ends_at_present && (is_short || !was_behind)
    }
}
