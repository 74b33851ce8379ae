//! A cache of Kubernetes token reviews, which map a token to its service account.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::Semaphore;

use super::{Denied, digest};
use crate::diagnosis::{Diagnoses, Diagnosis, Level};

/// Finds the service account that a token belongs to, as `NAMESPACE/NAME`; `None` if there is none.
/// An error says why Kubernetes gave no verdict.
pub type AccountOfToken =
    Arc<dyn Fn(String) -> BoxFuture<'static, Result<Option<String>, String>> + Send + Sync>;

pub(super) type Reviewed = Result<Option<String>, Denied>;

/// Includes the wait for other reviews.
const REVIEW_TIMEOUT: Duration = Duration::from_secs(5);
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
    failure: Diagnoses,
}

#[derive(Clone)]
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
            failure: Diagnoses::default(),
        }
    }

    /// The token's service account, from the cache or else from a new review.
    pub(super) async fn account(&self, token: String) -> Reviewed {
        let key = digest(token.as_bytes());
        if let Some(review) = self.cached(&key) {
            return Ok(review.account);
        }

        let reviewed = tokio::time::timeout(REVIEW_TIMEOUT, self.review(key, token))
            .await
            .unwrap_or_else(|_| Err(format!("no response within {REVIEW_TIMEOUT:?}")));

        reviewed.map_err(|seen| {
            self.failure.set(vec![Diagnosis {
                level: Level::Error,
                subject: "service accounts of access.clients".to_owned(),
                seen,
                expected: "Kubernetes reviews their tokens".to_owned(),
                advice: "check the API server, and give this process a service account with the \
                         cluster role system:auth-delegator (the chart's access.serviceAccounts)"
                    .to_owned(),
            }]);
            Denied::Unreviewed
        })
    }

    async fn review(&self, key: [u8; 32], token: String) -> Result<Option<String>, String> {
        // The semaphore is never closed.
        let _permit = self.permits.acquire().await;

        // Another request may have reviewed the token during the wait.
        if let Some(review) = self.cached(&key) {
            return Ok(review.account);
        }

        let account = (self.account_of_token)(token).await?;
        self.failure.clear();
        self.insert(key, account.clone());
        Ok(account)
    }

    fn cached(&self, key: &[u8; 32]) -> Option<Review> {
        let review = self.by_token.lock().get(key).cloned();
        review.filter(|review| review.valid_until > Instant::now())
    }

    /// A full cache evicts expired reviews and those of invalid tokens first, so that invalid
    /// tokens cannot displace valid ones.
    fn insert(&self, key: [u8; 32], account: Option<String>) {
        let now = Instant::now();
        let ttl = match account {
            Some(_) => VALID_TTL,
            None => INVALID_TTL,
        };
        let review = Review {
            account,
            valid_until: now + ttl,
        };

        let mut by_token = self.by_token.lock();
        by_token.insert(key, review);

        if by_token.len() > CACHED_REVIEWS_MAX {
            let evicted = by_token.iter().min_by_key(|(_, review)| {
                let is_valid = review.account.is_some() && review.valid_until > now;
                (is_valid, review.valid_until)
            });
            if let Some((&key, _)) = evicted {
                by_token.remove(&key);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[tokio::test]
    async fn invalid_tokens_do_not_displace_a_valid_one() {
        let reviews = Reviews::new(Arc::new(|token: String| {
            async move { Ok((token == "valid").then(|| "monitoring/grafana".to_owned())) }.boxed()
        }));
        assert!(reviews.account("valid".to_owned()).await.unwrap().is_some());
        for number in 0..2 * CACHED_REVIEWS_MAX {
            assert_eq!(reviews.account(number.to_string()).await.unwrap(), None);
        }
        assert!(reviews.cached(&digest(b"valid")).is_some());
        assert_eq!(reviews.by_token.lock().len(), CACHED_REVIEWS_MAX);
    }

    #[tokio::test(start_paused = true)]
    async fn an_outage_is_a_finding_and_no_verdict() {
        let answers = Mutex::new(vec![
            async { Ok(Some("monitoring/grafana".to_owned())) }.boxed(),
            std::future::pending().boxed(),
            async { Err("forbidden".to_owned()) }.boxed(),
        ]);
        let reviews = Reviews::new(Arc::new(move |_| answers.lock().pop().unwrap()));
        let is_found = || {
            let mut found = crate::diagnosis::current().into_iter();
            found.any(|found| found.advice.contains("system:auth-delegator"))
        };
        for _ in 0..2 {
            let reviewed = reviews.account("valid".to_owned()).await;
            assert!(matches!(reviewed, Err(Denied::Unreviewed)) && is_found());
        }
        assert!(reviews.account("valid".to_owned()).await.unwrap().is_some());
        assert!(!is_found());
    }
}
