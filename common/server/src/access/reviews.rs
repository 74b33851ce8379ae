//! Kubernetes token reviews, which map a token to its service account.
//!
//! Each token has a task that reviews it, and calls only read the last verdict. So a call waits for
//! the API server only if its token is new. The task also renews the review while the client is idle.
//! Otherwise the client's next call would have to wait, or to pass with a revoked token.
//!
//! A process remembers at most `TOKENS_MAX` tokens, in memory only.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio::time::{Instant, sleep, timeout};
use tokio_util::task::AbortOnDropHandle;

use super::clients::{Client, Clients};
use super::jwt::JwtClaims;
use super::{Denied, digest};
use crate::finding::{Finding, FindingKind, FindingReporter, Level};
use crate::long_waits::LongWaitLimiter;

/// Finds the service account that a token belongs to, as `NAMESPACE/NAME`; `None` if there is none.
/// An error says why Kubernetes gave no verdict.
pub type AccountOfToken =
    Arc<dyn Fn(String) -> BoxFuture<'static, Result<Option<String>, String>> + Send + Sync>;

/// How long a call waits for its token's first review.
const CALL_TIMEOUT: Duration = Duration::from_secs(5);
const REVIEW_TIMEOUT: Duration = Duration::from_secs(20);
/// With [`REVIEW_TIMEOUT`], this refuses a revoked token within a minute.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(40);
/// The pauses after a renewal and after a first review that gave no verdict.
const RENEWAL_RETRY: Duration = Duration::from_secs(5);
const FIRST_RETRY: Duration = Duration::from_millis(250);
/// How long an acceptance stands without a newer verdict.
const ACCEPTED_TTL: Duration = Duration::from_secs(3600);
const REFUSED_TTL: Duration = Duration::from_secs(10);
/// How long after its last call a token is forgotten.
const IDLE_TTL: Duration = Duration::from_secs(3600);

const TOKENS_MAX: usize = 4096;
const CONCURRENT_RENEWALS_MAX: usize = 64;

/// The limits of each [`TokenReviewLimiter`].
const QUEUED_TOKENS_MAX: usize = 1024;
const CONCURRENT_REVIEWS_MAX: usize = 8;
const LONG_WAITS_MAX: usize = 128;

type TokenDigest = [u8; 32];

/// The reviews of one process. Its ports share them, so a client of one port is known at all.
pub struct TokenReviewCache {
    account_of_token: AccountOfToken,
    by_token: Mutex<HashMap<TokenDigest, TokenReviewCacheEntry>>,
    /// New tokens that claim a listed account, so that a rotated one does not queue behind all others.
    listed: TokenReviewLimiter,
    unlisted: TokenReviewLimiter,
    renewals: Semaphore,
    failure: FindingReporter,
}

/// The first reviews of new tokens.
struct TokenReviewLimiter {
    tokens: Arc<Semaphore>,
    reviews: Semaphore,
    calls: LongWaitLimiter,
}

struct TokenReviewCacheEntry {
    review: TokenReviewHandle,
    /// When the token last identified a listed client.
    used_at: Option<Instant>,
    _task: AbortOnDropHandle<()>,
}

#[derive(Clone)]
struct TokenReviewHandle {
    state: watch::Receiver<ReviewState>,
    expires_at: Option<Instant>,
    claims_listed_account: bool,
}

#[derive(PartialEq, Eq)]
enum ReviewState {
    Pending,
    /// The first review gave no verdict.
    Failed,
    Refused,
    Accepted {
        account: String,
        until: Instant,
    },
}

impl TokenReviewCache {
    #[must_use]
    pub fn new(account_of_token: AccountOfToken) -> Arc<Self> {
        let queue = || TokenReviewLimiter {
            tokens: Arc::new(Semaphore::new(QUEUED_TOKENS_MAX)),
            reviews: Semaphore::new(CONCURRENT_REVIEWS_MAX),
            calls: LongWaitLimiter::new(LONG_WAITS_MAX),
        };

        Arc::new(Self {
            account_of_token,
            by_token: Mutex::default(),
            listed: queue(),
            unlisted: queue(),
            renewals: Semaphore::new(CONCURRENT_RENEWALS_MAX),
            failure: FindingReporter::default(),
        })
    }

    /// The client with the token's service account. A new token's review goes on if the call ends
    /// first, so that a client with short deadlines passes at a later call.
    pub(super) async fn client(
        self: &Arc<Self>,
        token: &str,
        clients: &Clients,
        may_wait: bool,
    ) -> Result<Client, Denied> {
        let key = digest(token.as_bytes());
        let known = self
            .by_token
            .lock()
            .get(&key)
            .map(|entry| entry.review.clone());
        let mut review = match known {
            Some(review) => review,
            None => self.begin(key, token, clients)?,
        };

        if may_wait && review.is_pending() {
            let calls = &self.queue(review.claims_listed_account).calls;
            let reviewed = timeout(CALL_TIMEOUT, review.state.changed());
            if let Some(Err(_)) = calls.run(reviewed).await {
                self.report(no_response(CALL_TIMEOUT));
            }
        }

        let client = review.client(clients)?;
        if let Some(entry) = self.by_token.lock().get_mut(&key) {
            entry.used_at = Some(Instant::now());
        }
        Ok(client)
    }

    fn queue(&self, claims_listed_account: bool) -> &TokenReviewLimiter {
        if claims_listed_account {
            &self.listed
        } else {
            &self.unlisted
        }
    }

    /// Starts the task of a new token.
    fn begin(
        self: &Arc<Self>,
        key: TokenDigest,
        token: &str,
        clients: &Clients,
    ) -> Result<TokenReviewHandle, Denied> {
        let claims = JwtClaims::of(token).unwrap_or_default();
        let time_left = claims.time_left();
        if time_left == Some(Duration::ZERO) {
            return Err(Denied::Expired);
        }

        let is_listed = |account: String| clients.with_account(&account).is_some();
        let (sender, state) = watch::channel(ReviewState::Pending);
        let review = TokenReviewHandle {
            state,
            expires_at: time_left.and_then(|left| Instant::now().checked_add(left)),
            claims_listed_account: claims.account().is_some_and(is_listed),
        };
        let tokens = Arc::clone(&self.queue(review.claims_listed_account).tokens);
        let queued = tokens.try_acquire_owned().map_err(|_| Denied::Unreviewed)?;

        let task = ReviewTask {
            reviews: Arc::clone(self),
            key,
            token: token.to_owned(),
            review: review.clone(),
            sender,
        };
        let mut by_token = self.by_token.lock();
        make_room(&mut by_token);
        // A concurrent call may have begun the same review.
        let entry = by_token
            .entry(key)
            .or_insert_with(|| TokenReviewCacheEntry {
                review,
                used_at: None,
                _task: AbortOnDropHandle::new(tokio::spawn(task.run(queued))),
            });
        Ok(entry.review.clone())
    }

    fn report(&self, seen: String) {
        self.failure.set(vec![Finding {
            level: Level::Error,
            kind: FindingKind::TokenReviewFailing,
            subject: "service accounts of access.clients".to_owned(),
            seen,
            expected: "Kubernetes reviews their tokens".to_owned(),
            fix: "check the API server, and give this process a service account with the \
                     cluster role system:auth-delegator (the chart's access.serviceAccounts). \
                     Until then new tokens are refused, and accepted ones pass until they expire, \
                     for an hour at most"
                .to_owned(),
        }]);
    }
}

/// Evicts the tokens that have identified no client first, so that strangers displace no client.
/// Pending reviews stay, and fill at most half of the cache.
fn make_room(by_token: &mut HashMap<TokenDigest, TokenReviewCacheEntry>) {
    if by_token.len() < TOKENS_MAX {
        return;
    }

    let mut evicted: Vec<_> = by_token
        .iter()
        .filter(|(_, entry)| !entry.review.is_pending())
        .map(|(key, entry)| (entry.used_at, *key))
        .collect();
    evicted.sort_unstable_by_key(|(used_at, _)| *used_at);

    // All unused tokens go at once, because calls wait for the lock during this pass.
    let unused = evicted.partition_point(|(used_at, _)| used_at.is_none());
    for (_, key) in evicted.into_iter().take(unused.max(1)) {
        by_token.remove(&key);
    }
}

fn no_response(limit: Duration) -> String {
    format!("no response within {limit:?}")
}

impl TokenReviewHandle {
    fn is_pending(&self) -> bool {
        *self.state.borrow() == ReviewState::Pending
    }

    fn has_expired(&self) -> bool {
        self.expires_at
            .is_some_and(|expiry| expiry <= Instant::now())
    }

    fn client(&self, clients: &Clients) -> Result<Client, Denied> {
        if self.has_expired() {
            return Err(Denied::Expired);
        }

        match &*self.state.borrow() {
            ReviewState::Accepted { account, until } if Instant::now() < *until => clients
                .with_account(account)
                .cloned()
                .ok_or(Denied::Unknown),
            ReviewState::Refused => Err(Denied::Unknown),
            _ => Err(Denied::Unreviewed),
        }
    }
}

/// Reviews one token until it is refused, expired or unused, and then forgets it.
struct ReviewTask {
    reviews: Arc<TokenReviewCache>,
    key: TokenDigest,
    token: String,
    review: TokenReviewHandle,
    sender: watch::Sender<ReviewState>,
}

impl ReviewTask {
    async fn run(self, queued: OwnedSemaphorePermit) {
        let queue = self.reviews.queue(self.review.claims_listed_account);
        let mut state = self
            .ask(&queue.reviews)
            .await
            .unwrap_or(ReviewState::Failed);
        drop(queued);

        loop {
            let (pause, is_accepted) = match state {
                ReviewState::Accepted { .. } => (RENEWAL_INTERVAL, true),
                ReviewState::Refused => (REFUSED_TTL, false),
                ReviewState::Pending | ReviewState::Failed => (FIRST_RETRY, false),
            };
            self.sender.send_replace(state);
            sleep(pause).await;

            if is_accepted && let Some(verdict) = self.renew().await {
                state = verdict;
            } else {
                break;
            }
        }

        self.reviews.by_token.lock().remove(&self.key);
    }

    /// Asks until there is a verdict. `None` once the token needs none.
    async fn renew(&self) -> Option<ReviewState> {
        while self.is_in_use() && !self.review.has_expired() {
            if let Some(verdict) = self.ask(&self.reviews.renewals).await {
                return Some(verdict);
            }
            sleep(RENEWAL_RETRY).await;
        }
        None
    }

    fn is_in_use(&self) -> bool {
        let by_token = self.reviews.by_token.lock();
        let used_at = by_token.get(&self.key).and_then(|entry| entry.used_at);
        used_at.is_some_and(|used_at| used_at.elapsed() < IDLE_TTL)
    }

    /// `None` if Kubernetes gives no verdict.
    async fn ask(&self, permits: &Semaphore) -> Option<ReviewState> {
        let _permit = permits.acquire().await.ok()?;
        let asking = (self.reviews.account_of_token)(self.token.clone());
        let answer = timeout(REVIEW_TIMEOUT, asking).await;

        let account = answer
            .unwrap_or_else(|_| Err(no_response(REVIEW_TIMEOUT)))
            .map_err(|seen| self.reviews.report(seen))
            .ok()?;
        self.reviews.failure.clear();

        let until = Instant::now() + ACCEPTED_TTL;
        Some(
            account.map_or(ReviewState::Refused, |account| ReviewState::Accepted {
                account,
                until,
            }),
        )
    }
}
