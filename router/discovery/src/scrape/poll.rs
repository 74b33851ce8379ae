//! One poll per endpoint of the pool, for as long as the endpoint is in it.

use std::collections::HashMap;
use std::error::Error;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use arc_swap::ArcSwapOption;
use http::HeaderValue;
use services_edge::backoff::Backoff;
use tokio::sync::{Semaphore, watch};
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use super::fetch::Fetcher;
use super::loads::{LoadSlot, Loads};
use super::{EngineLoad, LoadMistake, ScrapeMistake, ScrapeSettings};
use crate::{PoolEndpoint, PoolView};
use services_edge::engine::BaseUrl;

/// A failure is logged after this many in a row. Earlier ones are only counted.
const LOGGED_AFTER: u32 = 3;
/// The longest backoff for a failing endpoint.
const BACKOFF_MAX: Duration = Duration::from_secs(2);
/// How often the file of the engines' key is read.
const KEY_INTERVAL: Duration = Duration::from_secs(5);

/// Follows a pool and keeps the loads of its endpoints.
pub struct Scraper {
    pool: watch::Receiver<Arc<PoolView>>,
    key_file: Option<PathBuf>,
    shared: Arc<ScrapeContext>,
}

struct ScrapeContext {
    settings: ScrapeSettings,
    authorization: ArcSwapOption<HeaderValue>,
    loads: Arc<Loads>,
    /// Permits for endpoints whose last scrape succeeded, and for new ones.
    healthy: Semaphore,
    /// Permits for failing endpoints, each of which may take the whole timeout.
    failing: Semaphore,
}

type Polls = HashMap<SocketAddr, (BaseUrl, AbortOnDropHandle<()>)>;

impl Scraper {
    /// Scraping starts with [`run`](Self::run).
    pub fn new(
        settings: ScrapeSettings,
        pool: watch::Receiver<Arc<PoolView>>,
    ) -> Result<Self, ScrapeMistake> {
        settings.validate()?;
        let shared = Arc::new(ScrapeContext {
            settings,
            authorization: ArcSwapOption::empty(),
            loads: Arc::new(Loads::new(settings.stale_after)),
            healthy: Semaphore::new(settings.concurrency),
            failing: Semaphore::new(settings.concurrency),
        });
        Ok(Self {
            pool,
            key_file: None,
            shared,
        })
    }

    /// Sends engines the API key in this file. The file is reloaded periodically.
    #[must_use]
    pub fn with_key_file(mut self, path: Option<PathBuf>) -> Self {
        self.key_file = path;
        self
    }

    pub fn loads(&self) -> Arc<Loads> {
        Arc::clone(&self.shared.loads)
    }

    /// Scrapes until `stop`. Continues with the last view if the pool's source stops.
    pub async fn run(self, stop: CancellationToken) {
        let Self {
            mut pool,
            key_file,
            shared,
        } = self;
        let follow_pool = async {
            let mut polls = Polls::new();
            loop {
                let view = Arc::clone(&pool.borrow_and_update());
                follow(&shared, &view, &mut polls);
                if pool.changed().await.is_err() {
                    std::future::pending::<()>().await;
                }
            }
        };
        let follow_key = async {
            if let Some(path) = &key_file {
                shared.follow_key(path).await;
            }
        };
        // Dropping the future aborts the polls.
        stop.run_until_cancelled(async { tokio::join!(follow_key, follow_pool) })
            .await;
    }
}

/// Starts the polls that are missing, and ends those of endpoints that left.
fn follow(shared: &Arc<ScrapeContext>, view: &PoolView, polls: &mut Polls) {
    let endpoints: HashMap<SocketAddr, &Arc<PoolEndpoint>> = view
        .all_endpoints()
        .map(|endpoint| (endpoint.address, endpoint))
        .collect();
    polls.retain(|address, (url, _)| endpoints.get(address).is_some_and(|e| e.url == *url));
    shared.loads.keep(endpoints.keys().copied());
    for (address, endpoint) in endpoints {
        let Some(slot) = shared.loads.slot(&address) else {
            continue;
        };
        polls.entry(address).or_insert_with(|| {
            let poll = Poll {
                fetcher: Fetcher::new(Arc::clone(endpoint)),
                shared: Arc::clone(shared),
                slot,
                logged_failure: None,
                logged_stale: false,
            };
            let url = endpoint.url.clone();
            (url, AbortOnDropHandle::new(tokio::spawn(poll.run())))
        });
    }
}

impl ScrapeContext {
    async fn follow_key(&self, path: &Path) {
        let mut logged = None;
        loop {
            match read_key(path).await {
                Ok(key) => {
                    self.authorization.store(Some(Arc::new(key)));
                    logged = None;
                }
                Err(error) => {
                    let error = Some(error.to_string());
                    if logged != error {
                        tracing::warn!(path = %path.display(), error, "the engines' key cannot be read");
                    }
                    logged = error;
                }
            }
            tokio::time::sleep(KEY_INTERVAL).await;
        }
    }
}

async fn read_key(path: &Path) -> std::io::Result<HeaderValue> {
    let key = tokio::fs::read_to_string(path).await?;
    let value = HeaderValue::from_str(&format!("Bearer {}", key.trim()));
    let mut value = value.map_err(std::io::Error::other)?;
    value.set_sensitive(true);
    Ok(value)
}

/// The scrape loop of one endpoint.
struct Poll {
    fetcher: Fetcher,
    shared: Arc<ScrapeContext>,
    slot: Arc<LoadSlot>,
    /// The kind of failure that was logged last.
    logged_failure: Option<&'static str>,
    logged_stale: bool,
}

impl Poll {
    async fn run(mut self) {
        let shared = Arc::clone(&self.shared);
        loop {
            let permits = match self.slot.failures() {
                0 => &shared.healthy,
                _ => &shared.failing,
            };
            let Ok(permit) = permits.acquire().await else {
                return;
            };
            let key = shared.authorization.load();
            let key = key.as_deref().cloned();
            let outcome = self.fetcher.fetch(&shared.settings, key).await;
            drop(permit);
            shared.loads.record(&self.slot, &outcome);
            self.log(&outcome);
            tokio::time::sleep(pause(shared.settings.interval, self.slot.failures())).await;
        }
    }

    /// Logs only changes, so that an unreachable engine does not flood the log.
    fn log(&mut self, outcome: &Result<EngineLoad, LoadMistake>) {
        let PoolEndpoint { name, address, .. } = &*self.fetcher.endpoint;
        let failures = self.slot.failures();
        let Err(mistake) = outcome else {
            if self.logged_failure.take().is_some() {
                tracing::info!(endpoint = name, %address, "The engine's load is known again");
            }
            self.logged_stale = false;
            return;
        };
        if failures >= LOGGED_AFTER && self.logged_failure != Some(mistake.kind()) {
            self.logged_failure = Some(mistake.kind());
            let error = mistake as &dyn Error;
            tracing::warn!(endpoint = name, %address, failures, error, "The engine's metrics cannot be read");
        }
        let now = Instant::now();
        let stale = |at| !self.shared.loads.is_fresh(at, now);
        if !self.logged_stale && self.slot.sampled_at().is_some_and(stale) {
            self.logged_stale = true;
            tracing::warn!(endpoint = name, %address, failures, "The engine's last load is too old: it is picked without one");
        }
    }
}

/// The interval, doubled for every failure up to a limit, with 20% jitter.
fn pause(interval: Duration, failures: u32) -> Duration {
    let (min, max) = (interval, BACKOFF_MAX.max(interval));
    let pause = Backoff { min, max }.longest(failures.saturating_add(1));
    pause.mul_f64(rand::random_range(0.8..1.2))
}

#[cfg(test)]
mod pauses {
    use super::*;

    #[test]
    fn pauses_grow_with_failures_and_have_an_end() {
        let interval = Duration::from_millis(200);
        for _ in 0..1_000 {
            let usual = pause(interval, 0);
            assert!((160..=240).contains(&usual.as_millis()), "{usual:?}");
            for failures in [5, 40, u32::MAX] {
                let longest = pause(interval, failures);
                assert!(
                    (1_600..=2_400).contains(&longest.as_millis()),
                    "{longest:?}"
                );
            }
        }
        let slow = Duration::from_secs(10);
        assert!(pause(slow, 9) >= slow.mul_f64(0.8));
    }
}
