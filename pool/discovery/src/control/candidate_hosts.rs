//! A DNS cache for the host names that callers of `Pick` give as candidates. The call waits for the
//! lookup, so a name keeps its last addresses while DNS is slow or down, and concurrent calls share one
//! lookup.

use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use futures::future::BoxFuture;
use hashbrown::HashMap;
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

use super::ENDPOINTS_MAX;
use crate::endpoint::Resolver;

/// The time for all host names of one call together. It is short, because a request waits.
pub(super) const LOOKUPS_TIMEOUT: Duration = Duration::from_secs(1);

/// How long calls wait for newer addresses of a name that has some.
const REFRESH_WAIT: Duration = Duration::from_millis(50);

pub(super) struct CandidateDnsCache {
    resolver: Arc<dyn Resolver>,
    lookups: Mutex<HashMap<(String, u16), HostLookup>>,
}

#[derive(Clone)]
struct HostLookup {
    /// The channel closes when the lookup ends.
    addresses: watch::Receiver<Vec<SocketAddr>>,
    wait_until: Instant,
}

impl HostLookup {
    fn is_running(&self) -> bool {
        self.addresses.has_changed().is_ok()
    }
}

impl CandidateDnsCache {
    pub(super) fn new(resolver: Arc<dyn Resolver>) -> Self {
        let lookups = Mutex::default();
        Self { resolver, lookups }
    }

    /// The name's running lookup, or else a new one. `None` if too many are running.
    fn lookup_of(&self, host: String, port: u16) -> Option<HostLookup> {
        let key = (host.clone(), port);
        let mut lookups = self.lookups.lock().unwrap_or_else(PoisonError::into_inner);
        let last = match lookups.get(&key) {
            Some(lookup) if lookup.is_running() => return Some(lookup.clone()),
            Some(lookup) => lookup.addresses.borrow().clone(),
            None => Vec::new(),
        };

        if lookups.len() >= ENDPOINTS_MAX && !lookups.contains_key(&key) {
            let ended = lookups.iter().filter(|(_, lookup)| !lookup.is_running());
            let oldest = ended.min_by_key(|(_, lookup)| lookup.wait_until)?.0.clone();
            lookups.remove(&oldest);
        }

        let wait = if last.is_empty() {
            LOOKUPS_TIMEOUT
        } else {
            REFRESH_WAIT
        };
        let (sender, addresses) = watch::channel(last);
        let looking = self.resolver.look_up(host, port);
        tokio::spawn(async move {
            if let Ok(found) = looking.await {
                sender.send_replace(found);
            }
        });

        let lookup = HostLookup {
            addresses,
            wait_until: Instant::now() + wait,
        };
        lookups.insert(key, lookup.clone());
        Some(lookup)
    }
}

impl Resolver for CandidateDnsCache {
    fn look_up(&self, host: String, port: u16) -> BoxFuture<'static, io::Result<Vec<SocketAddr>>> {
        let lookup = self.lookup_of(host, port);
        Box::pin(async move {
            let mut lookup = lookup.ok_or(io::ErrorKind::ResourceBusy)?;
            let _ = timeout_at(lookup.wait_until, lookup.addresses.changed()).await;
            Ok(lookup.addresses.borrow().clone())
        })
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use futures::future::{err, ok, pending};

    use super::*;

    type Answer = BoxFuture<'static, io::Result<Vec<SocketAddr>>>;

    struct Scripted(Mutex<Vec<Answer>>);

    impl Resolver for Scripted {
        fn look_up(&self, _: String, _: u16) -> Answer {
            self.0.lock().unwrap().remove(0)
        }
    }

    #[tokio::test(start_paused = true)]
    async fn candidate_host_follows_dns_and_keeps_its_address_without_it() {
        let [old, new] = [1, 2].map(|host| vec![SocketAddr::from(([10, 0, 0, host], 80))]);
        let answers = vec![
            ok(old.clone()).boxed(),
            ok(Vec::new()).boxed(),
            ok(new.clone()).boxed(),
            err(io::Error::other("DNS is away")).boxed(),
            pending().boxed(),
        ];
        let hosts = CandidateDnsCache::new(Arc::new(Scripted(Mutex::new(answers))));
        let began = Instant::now();

        for expected in [&old, &Vec::new(), &new, &new, &new, &new] {
            let found = hosts.look_up("engine".to_owned(), 80).await.unwrap();
            assert_eq!(found, *expected);
        }
        assert_eq!(began.elapsed(), REFRESH_WAIT);
    }
}
