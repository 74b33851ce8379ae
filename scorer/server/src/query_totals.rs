//! The sums of a scorer's queries, in a form that can be sent to other scorers and added up.

use std::net::IpAddr;
use std::time::Duration;

use common_server::failed_calls::{CANCELLED, CallOrigin, FailedCall};
use common_server::http::error_code;
use serde::{Deserialize, Serialize};

/// Bucket `n` of the latencies begins at 2^(n/4) times this.
const SHORTEST_S: f64 = 1e-5;
const BUCKETS_PER_DOUBLING: f64 = 4.0;
/// The last bucket begins at 35 s.
const BUCKETS: usize = 88;

/// A reason may quote a caller's text, such as the name of a model.
const REASON_CHARS_MAX: usize = 400;

/// What operators are told about failing calls.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TypicalFailure {
    pub status: u16,
    pub reason: String,
    pub caller: Option<IpAddr>,
}

impl TypicalFailure {
    fn of(call: FailedCall<'_>) -> Self {
        let code = error_code(call.status);
        Self {
            status: call.status,
            reason: format!("{code}: {:.REASON_CHARS_MAX$}", call.reason),
            caller: call.origin.address,
        }
    }
}

/// Keeps the last failure with the status that most recent failures have (Boyer and Moore's majority vote).
#[derive(Debug, Default)]
pub(crate) struct PrevailingFailure {
    pub(crate) last: Option<TypicalFailure>,
    lead: u32,
}

impl PrevailingFailure {
    /// So many failures with another status replace even a long-lasting one.
    const LEAD_MAX: u32 = 8;

    pub(crate) fn note(&mut self, call: FailedCall<'_>) {
        let is_other = self
            .last
            .as_ref()
            .is_some_and(|last| last.status != call.status);
        if is_other && self.lead > 0 {
            self.lead -= 1;
        } else {
            self.lead = Self::LEAD_MAX.min(self.lead + 1);
            self.last = Some(TypicalFailure::of(call));
        }
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct QueryTotals {
    pub calls: u64,
    /// Calls that the scorer could not answer, because it was busy, late, not ready or broken.
    pub failed: u64,
    /// The part of `failed` that the scorer was too busy for.
    pub refused: u64,
    /// Calls that would fail at any scorer, such as those for an unknown model or from an unknown client.
    pub rejected: u64,
    /// The part of `rejected` that is not the normal operation of a picker.
    pub rejected_unexpectedly: u64,
    /// Answered calls whose tokens end at a multimodal item.
    pub until_media: u64,
    /// Calls that were answered by estimates alone.
    pub without_tokens: u64,
    pub prompt_tokens: u64,
    /// The part of `prompt_tokens` that each prompt's best endpoint can reuse.
    pub matched_tokens: u64,
    /// A histogram of the answered calls, without its empty end.
    latencies: Vec<u64>,
}

impl QueryTotals {
    pub fn count_answer(&mut self, prompt_tokens: u32, matched_tokens: u32, elapsed: Duration) {
        self.calls += 1;
        self.prompt_tokens += u64::from(prompt_tokens);
        self.matched_tokens += u64::from(matched_tokens.min(prompt_tokens));

        let doublings = (elapsed.as_secs_f64() / SHORTEST_S).log2();
        let bucket = ((BUCKETS_PER_DOUBLING * doublings) as usize).min(BUCKETS - 1);
        if self.latencies.len() <= bucket {
            self.latencies.resize(bucket + 1, 0);
        }
        self.latencies[bucket] += 1;
    }

    /// Returns whether the call is one of the [`faults`](Self::faults).
    pub fn count_failure(&mut self, http_status: u16, origin: CallOrigin) -> bool {
        let faults_before = self.faults();

        self.calls += 1;
        match http_status {
            CANCELLED => {}
            429 => {
                self.failed += 1;
                self.refused += 1;
            }
            500.. => self.failed += 1,
            _ => {
                self.rejected += 1;
                if !origin.is_picker || matches!(http_status, 401 | 403) {
                    self.rejected_unexpectedly += 1;
                }
            }
        }
        self.faults() > faults_before
    }

    /// The calls that have failed for another reason than overload or a picker's normal operation.
    pub fn faults(&self) -> u64 {
        self.failed.saturating_sub(self.refused) + self.rejected_unexpectedly
    }

    #[must_use]
    pub fn plus(&self, other: &Self) -> Self {
        self.combine(other, u64::saturating_add)
    }

    #[must_use]
    pub fn since(&self, earlier: &Self) -> Self {
        self.combine(earlier, u64::saturating_sub)
    }

    /// The seconds within which this share of the answers came, to within a fifth.
    pub fn latency(&self, share: f64) -> Option<f64> {
        let counts = self.latencies.iter().map(|count| *count as f64);

        let mut left = share * counts.clone().sum::<f64>();
        for (bucket, count) in counts.enumerate() {
            if count > 0.0 && count >= left {
                let position = bucket as f64 + left / count;
                return Some(SHORTEST_S * (position / BUCKETS_PER_DOUBLING).exp2());
            }
            left -= count;
        }
        None
    }

    fn combine(&self, other: &Self, operation: fn(u64, u64) -> u64) -> Self {
        let buckets = self.latencies.len().max(other.latencies.len()).min(BUCKETS);
        let count =
            |totals: &Self, bucket: usize| totals.latencies.get(bucket).copied().unwrap_or(0);
        let latencies =
            (0..buckets).map(|bucket| operation(count(self, bucket), count(other, bucket)));

        Self {
            calls: operation(self.calls, other.calls),
            failed: operation(self.failed, other.failed),
            refused: operation(self.refused, other.refused),
            rejected: operation(self.rejected, other.rejected),
            rejected_unexpectedly: operation(
                self.rejected_unexpectedly,
                other.rejected_unexpectedly,
            ),
            until_media: operation(self.until_media, other.until_media),
            without_tokens: operation(self.without_tokens, other.without_tokens),
            prompt_tokens: operation(self.prompt_tokens, other.prompt_tokens),
            matched_tokens: operation(self.matched_tokens, other.matched_tokens),
            latencies: latencies.collect(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stray_failure_does_not_replace_the_prevailing_one() {
        let mut prevailing = PrevailingFailure::default();
        let mut status_after = |status, calls| {
            for _ in 0..calls {
                prevailing.note(FailedCall {
                    status,
                    reason: "",
                    origin: CallOrigin::OWN_PICKER,
                    elapsed: Duration::ZERO,
                });
            }
            prevailing.last.as_ref().unwrap().status
        };

        assert_eq!(status_after(401, 1_000), 401);
        assert_eq!(status_after(404, 1), 401);
        assert_eq!(status_after(404, PrevailingFailure::LEAD_MAX), 404);
    }
}
