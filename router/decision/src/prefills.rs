//! The prompts that one endpoint has been sent and has yet to compute.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// The longest time for which one prompt token counts as pending: 2,000 tokens per second, slower
/// than engines compute. The first token normally ends the prefill. An unstreamed response shows it
/// only at its end, and the endpoint would look overloaded while it decodes.
const TIME_PER_TOKEN: Duration = Duration::from_micros(500);

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct PrefillId {
    deadline: Instant,
    /// Distinguishes equal deadlines.
    number: u64,
}

#[derive(Debug, Default)]
pub(crate) struct Prefills {
    /// The tokens of each.
    pending: BTreeMap<PrefillId, u64>,
    tokens: u64,
    /// When the first pending one started.
    since: Option<Instant>,
    last_number: u64,
}

impl Prefills {
    /// Adds a prefill, which the endpoint computes after the pending ones.
    pub(crate) fn begin(&mut self, tokens: u64, now: Instant) -> PrefillId {
        let before = self.pending_tokens(now);
        if before == 0 {
            self.since = Some(now);
        }
        let work = u32::try_from(before.saturating_add(tokens)).unwrap_or(u32::MAX);
        self.last_number += 1;
        let id = PrefillId {
            deadline: now.checked_add(TIME_PER_TOKEN * work).unwrap_or(now),
            number: self.last_number,
        };
        self.pending.insert(id, tokens);
        self.tokens = self.tokens.saturating_add(tokens);
        id
    }

    pub(crate) fn end(&mut self, id: PrefillId) {
        let tokens = self.pending.remove(&id).unwrap_or(0);
        self.tokens = self.tokens.saturating_sub(tokens);
        self.since = Some(Instant::now());
    }

    /// Drops expired prefills and returns the tokens of the others.
    pub(crate) fn pending_tokens(&mut self, now: Instant) -> u64 {
        while let Some(first) = self.pending.first_entry()
            && first.key().deadline <= now
        {
            self.tokens = self.tokens.saturating_sub(first.remove());
        }
        self.tokens
    }

    /// For how long the endpoint has computed the first pending one.
    pub(crate) fn running_for(&self, now: Instant) -> Duration {
        let since = self.since.filter(|_| self.tokens > 0);
        since.map_or(Duration::ZERO, |since| now.duration_since(since))
    }

    pub(crate) fn len(&self) -> usize {
        self.pending.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_prompt_without_a_first_token_counts_for_a_bounded_time() {
        let now = Instant::now();
        let after = |millis| now + Duration::from_millis(millis);
        let mut prefills = Prefills::default();
        let first = prefills.begin(6_000, now);
        let second = prefills.begin(2_000, now);
        assert_eq!(prefills.pending_tokens(after(2_999)), 8_000);
        assert_eq!(prefills.pending_tokens(after(3_000)), 2_000);
        // The second is computed after the first.
        assert_eq!(prefills.pending_tokens(after(3_999)), 2_000);
        prefills.end(first);
        assert_eq!(prefills.pending_tokens(after(3_999)), 2_000);
        assert_eq!(prefills.pending_tokens(after(4_000)), 0);
        prefills.end(second);
        assert_eq!(prefills.pending_tokens(after(4_000)), 0);
        assert_eq!(prefills.len(), 0);
    }
}
