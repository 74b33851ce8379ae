//! Client-side throttling of the queries to a scorer that refuses some.
//!
//! A refusal costs the scorer CPU time too. So a refused picker sends only a little more than the scorer
//! accepts: each query takes a token from a bucket, and each accepted one returns more than a token. The
//! surplus keeps the scorer busy, finds capacity that has become free, and shows the scorer its overload.

use std::time::Duration;

use tokio::time::Instant;

/// Throttling ends this long after the last refusal.
const THROTTLED_FOR: Duration = Duration::from_secs(1);

/// Under a lasting overload, the scorer refuses about one query in six.
const TOKENS_PER_ACCEPTED: f64 = 1.2;

/// The queries that a scorer gets even if it refuses all.
const TOKENS_PER_SECOND: f64 = 10.0;

/// A new bucket is full, so that a single refusal holds back no ordinary traffic.
const TOKENS_MAX: f64 = 32.0;

const SLOW_START_TOKENS: f64 = 4.0;

/// The caller supplies the time.
#[derive(Debug, Default)]
pub(super) struct Throttle {
    bucket: Option<Bucket>,
    refused_at: Option<Instant>,
}

#[derive(Debug)]
struct Bucket {
    tokens: f64,
    refilled_at: Instant,
    expires_at: Instant,
}

impl Throttle {
    pub(super) fn is_active(&self, now: Instant) -> bool {
        let bucket = self.bucket.as_ref();
        bucket.is_some_and(|bucket| now < bucket.expires_at)
    }

    pub(super) fn was_just_refused(&self, now: Instant) -> bool {
        self.refused_at.is_some_and(|at| now < at + THROTTLED_FOR)
    }

    /// Whether one more query may be sent.
    pub(super) fn try_acquire(&mut self, now: Instant) -> bool {
        let Some(bucket) = self.active_bucket(now) else {
            return true;
        };

        let elapsed = now.saturating_duration_since(bucket.refilled_at);
        bucket.add(TOKENS_PER_SECOND * elapsed.as_secs_f64());
        bucket.refilled_at = now;

        let has_token = bucket.tokens >= 1.0;
        if has_token {
            bucket.tokens -= 1.0;
        }
        has_token
    }

    pub(super) fn accepted(&mut self) {
        if let Some(bucket) = &mut self.bucket {
            bucket.add(TOKENS_PER_ACCEPTED);
        }
    }

    pub(super) fn refused(&mut self, now: Instant) {
        self.refused_at = Some(now);

        let expires_at = now + THROTTLED_FOR;
        if let Some(bucket) = self.active_bucket(now) {
            bucket.expires_at = expires_at;
            return;
        }

        self.bucket = Some(Bucket {
            tokens: TOKENS_MAX,
            refilled_at: now,
            expires_at,
        });
    }

    /// For a scorer that is left out after timeouts. A sudden overload can make even its refusals late,
    /// and the whole load at its return would do so again.
    pub(super) fn slow_start(&mut self, returns_at: Instant) {
        self.bucket = Some(Bucket {
            tokens: SLOW_START_TOKENS,
            refilled_at: returns_at,
            expires_at: returns_at + THROTTLED_FOR,
        });
    }

    fn active_bucket(&mut self, now: Instant) -> Option<&mut Bucket> {
        let bucket = self.bucket.as_mut();
        bucket.filter(|bucket| now < bucket.expires_at)
    }
}

impl Bucket {
    fn add(&mut self, tokens: f64) {
        self.tokens = (self.tokens + tokens).min(TOKENS_MAX);
    }
}
