//! A caller's candidates as a subset of the pool.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use common_server::dns::LOOKUP_INTERVAL;
use hashbrown::HashMap;
use pool_discovery::{PoolControl, PoolView, UnknownCandidatePolicy};
use pool_monitor::{Cause, Engine, Engines};
use proto_api::{Candidate, Failure, limits};
use router_decision::{Subset, SubsetEntry};
use tokio::time::{Instant, timeout};

use crate::at_most;

/// How long a request waits for the first check of new engines, which tells their models.
const FIRST_CHECK_TIMEOUT: Duration = Duration::from_millis(500);

/// The most candidates that an answer lists as unknown.
const UNKNOWN_LISTED: usize = 16;

/// Finds the engines that callers name as their candidates.
pub(crate) struct CandidateResolver {
    pool: PoolControl,
    engines: Arc<Engines>,
    /// `epp.cluster`.
    cluster: Option<String>,
    cache: Mutex<AddressCache>,
}

/// Finding a candidate costs a pass over the pool, and callers repeat theirs with every request.
struct AddressCache {
    view: Arc<PoolView>,
    since: Instant,
    /// By candidate: its addresses, and how much was tried to find them.
    addresses: HashMap<String, (Vec<SocketAddr>, UnknownCandidatePolicy)>,
}

/// The candidates of one request, as far as the pool has them.
pub(crate) struct ResolvedCandidates {
    pub(crate) subset: Subset,
    /// The first candidates that are not in the pool.
    pub(crate) unknown: Vec<String>,
    candidates: Vec<String>,
    /// Sorted, each with its position in `candidates`.
    addresses: Vec<(SocketAddr, usize)>,
}

impl CandidateResolver {
    pub(crate) fn new(pool: PoolControl, engines: Arc<Engines>, cluster: Option<String>) -> Self {
        let cache = Mutex::new(AddressCache {
            view: Arc::default(),
            since: Instant::now(),
            addresses: HashMap::new(),
        });
        Self {
            pool,
            engines,
            cluster,
            cache,
        }
    }

    pub(crate) async fn resolve(
        &self,
        candidates: Vec<String>,
        strangers: UnknownCandidatePolicy,
    ) -> Result<ResolvedCandidates, Failure> {
        at_most("candidates", candidates.len(), limits::CANDIDATES)?;
        let longest = candidates.iter().map(String::len).max();
        at_most("candidates", longest.unwrap_or(0), limits::NAME_BYTES)?;

        let mut addresses = Vec::new();
        let mut missing = Vec::new();
        if !candidates.is_empty() {
            let cache = self.cache();
            for (index, candidate) in candidates.iter().enumerate() {
                match cache.addresses.get(candidate) {
                    Some((known, tried)) if *tried >= strangers => {
                        addresses.extend(known.iter().map(|address| (*address, index)));
                    }
                    _ => missing.push(index),
                }
            }
        }

        if !missing.is_empty() {
            let texts: Vec<_> = missing.iter().map(|index| &*candidates[*index]).collect();
            let found = self.find(&texts, strangers).await;

            let mut cache = self.cache();
            for (index, found) in missing.into_iter().zip(found) {
                addresses.extend(found.iter().map(|address| (*address, index)));
                if cache.addresses.len() < limits::CANDIDATES {
                    let candidate = candidates[index].clone();
                    cache.addresses.insert(candidate, (found, strangers));
                }
            }
        }

        Ok(ResolvedCandidates::new(candidates, addresses))
    }

    /// The addresses of each candidate. Waits briefly for the first check of new engines among them.
    async fn find(
        &self,
        candidates: &[&str],
        strangers: UnknownCandidatePolicy,
    ) -> Vec<Vec<SocketAddr>> {
        let mut found = self.pool.find(candidates, strangers).await;
        self.find_by_index_names(candidates, &mut found).await;

        let snapshot = self.engines.current();
        let is_named = |address| found.iter().any(|addresses| addresses.contains(address));
        let names_new_engine = snapshot
            .all()
            .any(|engine| engine.cause() == Some(Cause::NotAsked) && is_named(&engine.id.address));
        if names_new_engine {
            let asked = self.engines.asked();
            timeout(FIRST_CHECK_TIMEOUT, asked).await.ok();
        }
        found
    }

    /// Tries the candidates without an address in the form of `Score`: `[cluster/]address[#rank]`.
    async fn find_by_index_names(&self, candidates: &[&str], found: &mut [Vec<SocketAddr>]) {
        let is_of_own_cluster = |name: &Candidate| {
            let clusters = name.cluster().zip(self.cluster.as_deref());
            clusters.is_none_or(|(named, own)| named == own)
        };

        let mut missing = Vec::new();
        for (text, addresses) in candidates.iter().zip(found) {
            if addresses.is_empty()
                && let Ok(name) = text.parse::<Candidate>()
                && name.has_ip_address()
                && !name.is_alias()
                && is_of_own_cluster(&name)
            {
                missing.push((name, addresses));
            }
        }
        if missing.is_empty() {
            return;
        }

        let texts: Vec<_> = missing.iter().map(|(name, _)| name.address()).collect();
        let in_pool = self.pool.find(&texts, UnknownCandidatePolicy::Ignore).await;
        for ((_, addresses), in_pool) in missing.into_iter().zip(in_pool) {
            *addresses = in_pool;
        }
    }

    /// Empties the cache first if the pool has changed or the TTL has passed.
    fn cache(&self) -> MutexGuard<'_, AddressCache> {
        let snapshot = self.engines.current();
        let mut cache = self.cache.lock().unwrap_or_else(PoisonError::into_inner);

        if !Arc::ptr_eq(&cache.view, &snapshot.view) || cache.since.elapsed() > LOOKUP_INTERVAL {
            cache.view = Arc::clone(&snapshot.view);
            cache.since = Instant::now();
            cache.addresses.clear();
        }
        cache
    }
}

impl ResolvedCandidates {
    fn new(candidates: Vec<String>, mut addresses: Vec<(SocketAddr, usize)>) -> Self {
        let mut is_known = vec![false; candidates.len()];
        for (_, index) in &addresses {
            is_known[*index] = true;
        }
        let unknown = (0..candidates.len())
            .filter(|index| !is_known[*index])
            .take(UNKNOWN_LISTED)
            .map(|index| candidates[index].clone())
            .collect();

        // Of several candidates with one address, the first stays.
        addresses.sort_unstable();
        addresses.dedup_by_key(|(address, _)| *address);

        let subset = if candidates.is_empty() {
            Subset::Whole
        } else {
            let entries = addresses.iter().map(|(address, _)| SubsetEntry {
                ip: address.ip(),
                port: Some(address.port()),
            });
            Subset::Only(entries.collect())
        };

        Self {
            subset,
            unknown,
            candidates,
            addresses,
        }
    }

    /// Whether no candidate is in the pool.
    pub(crate) fn is_empty(&self) -> bool {
        self.addresses.is_empty()
    }

    /// The first candidate that stands for the engine; empty without candidates.
    pub(crate) fn name_of(&self, engine: &Engine) -> &str {
        // An engine that is known by its URL may share its address with others, so the text decides.
        let endpoint = &engine.endpoint;
        let is_own = |text: &&String| **text == endpoint.name || endpoint.url.matches_text(text);
        if engine.id.url != 0
            && let Some(own) = self.candidates.iter().find(is_own)
        {
            return own;
        }

        let found = self
            .addresses
            .binary_search_by_key(&engine.id.address, |(address, _)| *address);
        let Ok(position) = found else {
            return "";
        };
        let (_, candidate) = self.addresses[position];
        &self.candidates[candidate]
    }
}
