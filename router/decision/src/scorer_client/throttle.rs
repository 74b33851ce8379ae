//! Client-side throttling of the queries to a scorer that refuses some.
//!
//! A refusal costs the scorer CPU time too. So a refused picker sends only a little more than the scorer
//! accepts: each query takes a token from a bucket, and each accepted one returns more than a token. The
//! surplus keeps the scorer busy, finds capacity that has become free, and shows the scorer its overload.

use std::time::Duration;

use proto_api::{SIZE_CLASSES, size_class};
use tokio::time::Instant;

/// Throttling ends this long after the last query that was refused or held back. A scorer takes a burst
/// for a second without refusing, so a second without refusals alone proves nothing.
const THROTTLED_FOR: Duration = Duration::from_secs(1);

/// Without a further refusal it ends after this long, because batches can empty any bucket.
const THROTTLED_FOR_MAX: Duration = Duration::from_secs(2);

/// Under a lasting overload, the scorer refuses about one query in six.
const TOKENS_PER_ACCEPTED: f64 = 1.2;

/// The queries that a scorer gets even if it refuses all.
const TOKENS_PER_SECOND: f64 = 10.0;

/// A new bucket is full, so that a single refusal holds back no ordinary traffic.
const TOKENS_MAX: f64 = 32.0;

const SLOW_START_TOKENS: f64 = 4.0;

/// The caller supplies the time. `bytes` is a prompt's size.
#[derive(Debug, Default)]
pub(super) struct Throttle {
    /// By size class.
    buckets: [Option<Bucket>; SIZE_CLASSES],
    refused_at: Option<Instant>,
    accepted_at: Option<Instant>,
}

#[derive(Debug, Clone, Copy)]
struct Bucket {
    tokens: f64,
    refilled_at: Instant,
    expires_at: Instant,
    expires_at_latest: Instant,
}

impl Throttle {
    /// Small prompts do not wait behind large ones, so refusals of larger prompts do not count.
    pub(super) fn is_active(&self, bytes: usize, now: Instant) -> bool {
        let mut buckets = self.buckets[..=size_class(bytes)].iter().flatten();
        buckets.any(|bucket| now < bucket.expires_at)
    }

    pub(super) fn was_just_refused(&self, now: Instant) -> bool {
        self.refused_at
            .is_some_and(|refused_at| now < refused_at + THROTTLED_FOR)
    }

    /// Whether one more query may be sent.
    pub(super) fn try_acquire(&mut self, bytes: usize, now: Instant) -> bool {
        let Some(bucket) = self.bucket(bytes, now) else {
            return true;
        };

        let elapsed = now.saturating_duration_since(bucket.refilled_at);
        bucket.add(TOKENS_PER_SECOND * elapsed.as_secs_f64());
        bucket.refilled_at = now;

        let has_token = bucket.tokens >= 1.0;
        if has_token {
            bucket.tokens -= 1.0;
        } else {
            bucket.expires_at = bucket.expires_at_latest.min(now + THROTTLED_FOR);
        }
        has_token
    }

    pub(super) fn accepted(&mut self, bytes: usize, now: Instant) {
        self.accepted_at = Some(now);
        if let Some(bucket) = self.bucket(bytes, now) {
            bucket.add(TOKENS_PER_ACCEPTED);
        }
    }

    pub(super) fn refused(&mut self, bytes: usize, now: Instant) {
        self.refused_at = Some(now);

        let full = Bucket::new(TOKENS_MAX, now);
        let bucket = self.bucket(bytes, now).get_or_insert(full);
        bucket.expires_at = full.expires_at;
        bucket.expires_at_latest = full.expires_at_latest;
    }

    /// A timeout counts as a refusal if the scorer has answered others in the second half of the wait.
    /// Such a scorer is behind, and not frozen.
    pub(super) fn timed_out(&mut self, bytes: usize, asked_at: Instant, now: Instant) {
        let halfway = asked_at + (now - asked_at) / 2;
        if self
            .accepted_at
            .is_some_and(|accepted_at| accepted_at > halfway)
        {
            self.refused(bytes, now);
        }
    }

    /// For a scorer that returns after timeouts. A sudden overload can make even its refusals late,
    /// and the whole load would do so again.
    pub(super) fn slow_start(&mut self, now: Instant) {
        self.buckets.fill(Some(Bucket::new(SLOW_START_TOKENS, now)));
    }

    /// Removes the bucket first if it has expired.
    fn bucket(&mut self, bytes: usize, now: Instant) -> &mut Option<Bucket> {
        let bucket = &mut self.buckets[size_class(bytes)];
        *bucket = bucket.filter(|bucket| now < bucket.expires_at);
        bucket
    }
}

impl Bucket {
    fn new(tokens: f64, now: Instant) -> Self {
        Self {
            tokens,
            refilled_at: now,
            expires_at: now + THROTTLED_FOR,
            expires_at_latest: now + THROTTLED_FOR_MAX,
        }
    }

    fn add(&mut self, tokens: f64) {
        self.tokens = (self.tokens + tokens).min(TOKENS_MAX);
    }
}
