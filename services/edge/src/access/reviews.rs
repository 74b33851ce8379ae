//! A cache of Kubernetes token reviews, which map a token to its service account.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::Semaphore;

use super::digest;

/// Finds the service account that a token belongs to, as `NAMESPACE/NAME`; `None` if there is none.
pub type AccountOfToken = Arc<dyn Fn(String) -> BoxFuture<'static, Option<String>> + Send + Sync>;

/// How long the review of a valid token is cached.
const VALID_TTL: Duration = Duration::from_secs(60);
/// How long the review of an invalid token is cached.
const INVALID_TTL: Duration = Duration::from_secs(10);
const CACHED_REVIEWS_MAX: usize = 1024;
const CONCURRENT_REVIEWS_MAX: usize = 8;

pub(super) struct Reviews {
    account_of_token: AccountOfToken,
    by_token: Mutex<HashMap<[u8; 32], Review>>,
    permits: Semaphore,
}

struct Review {
    account: Option<String>,
    valid_until: Instant,
}

impl Reviews {
    pub(super) fn new(account_of_token: AccountOfToken) -> Self {
        Self {
            account_of_token,
            by_token: Mutex::default(),
            permits: Semaphore::new(CONCURRENT_REVIEWS_MAX),
        }
    }

    /// Whether an unexpired review of the token is cached.
    pub(super) fn is_reviewed(&self, token: &[u8]) -> bool {
        let by_token = self.by_token.lock();
        let review = by_token.get(&digest(token));
        review.is_some_and(|review| review.valid_until > Instant::now())
    }

    /// The account from the token's last review, even if that review has expired.
    pub(super) fn account(&self, token: &[u8]) -> Option<String> {
        self.by_token.lock().get(&digest(token))?.account.clone()
    }

    pub(super) async fn review(&self, token: String) {
        // The semaphore is never closed.
        let _permit = self.permits.acquire().await;
        let key = digest(token.as_bytes());
        if self.is_reviewed(token.as_bytes()) {
            return;
        }
        let account = (self.account_of_token)(token).await;
        let ttl = match account {
            Some(_) => VALID_TTL,
            None => INVALID_TTL,
        };
        let now = Instant::now();
        let mut by_token = self.by_token.lock();
        if by_token.len() >= CACHED_REVIEWS_MAX {
            by_token.retain(|_, review| review.valid_until > now);
        }
        if by_token.len() >= CACHED_REVIEWS_MAX {
            by_token.clear();
        }
        let valid_until = now + ttl;
        by_token.insert(
            key,
            Review {
                account,
                valid_until,
            },
        );
    }
}
