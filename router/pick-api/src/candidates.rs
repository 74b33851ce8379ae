//! A caller's candidates as a subset of the pool.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use hashbrown::HashMap;
use proto_api::{Failure, limits};
use router_discovery::{PoolControl, PoolView, Strangers};
use router_monitor::{Cause, Engine, Engines};
use tokio::time::{Instant, timeout};

use crate::at_most;
use router_decision::{Subset, SubsetEntry};

/// How long a candidate's addresses are used before they are found again.
const FOUND_FOR: Duration = Duration::from_secs(5);

/// How long a request waits for the first check of new engines, which tells their models.
const FIRST_CHECK_TIMEOUT: Duration = Duration::from_millis(500);

/// The most candidates that an answer lists as unknown.
const UNKNOWN_LISTED: usize = 16;

pub(crate) struct NamedCandidates {
    pool: PoolControl,
    engines: Arc<Engines>,
    found: Mutex<Found>,
}

/// Finding a candidate costs a pass over the pool, and callers repeat theirs with every request.
struct Found {
    view: Arc<PoolView>,
    since: Instant,
    /// With what was tried to find them.
    addresses: HashMap<String, (Vec<SocketAddr>, Strangers)>,
}

pub(crate) struct Resolved {
    pub(crate) subset: Subset,
    pub(crate) unknown: Vec<String>,
    candidates: Vec<String>,
    /// Each with its position in `candidates`.
    addresses: Vec<(SocketAddr, usize)>,
}

impl NamedCandidates {
    pub(crate) fn new(pool: PoolControl, engines: Arc<Engines>) -> Self {
        let found = Mutex::new(Found {
            view: Arc::default(),
            since: Instant::now(),
            addresses: HashMap::new(),
        });
        Self {
            pool,
            engines,
            found,
        }
    }

    pub(crate) async fn resolve(
        &self,
        candidates: Vec<String>,
        strangers: Strangers,
    ) -> Result<Resolved, Failure> {
        at_most("candidates", candidates.len(), limits::CANDIDATES)?;
        let longest = candidates.iter().map(String::len).max();
        at_most("candidates", longest.unwrap_or(0), limits::NAME_BYTES)?;
        let (mut addresses, mut missing) = (Vec::new(), Vec::new());
        if !candidates.is_empty() {
            let found = self.found();
            for (at, candidate) in candidates.iter().enumerate() {
                match found.addresses.get(candidate) {
                    Some((known, tried)) if *tried >= strangers => {
                        addresses.extend(known.iter().map(|address| (*address, at)));
                    }
                    _ => missing.push(at),
                }
            }
        }
        if !missing.is_empty() {
            let texts: Vec<_> = missing.iter().map(|at| &*candidates[*at]).collect();
            let new = self.find(&texts, strangers).await;
            let mut found = self.found();
            for (at, new) in missing.into_iter().zip(new) {
                addresses.extend(new.iter().map(|address| (*address, at)));
                if found.addresses.len() < limits::CANDIDATES {
                    let candidate = candidates[at].clone();
                    found.addresses.insert(candidate, (new, strangers));
                }
            }
        }
        Ok(Resolved::new(candidates, addresses))
    }

    async fn find(&self, candidates: &[&str], strangers: Strangers) -> Vec<Vec<SocketAddr>> {
        let found = self.pool.find(candidates, strangers).await;
        let roster = self.engines.current();
        let is_named = |address| found.iter().any(|found| found.contains(address));
        let mut new = roster
            .all()
            .filter(|it| it.cause() == Some(Cause::NotAsked));
        if new.any(|engine| is_named(&engine.id.address)) {
            let asked = self.engines.asked();
            timeout(FIRST_CHECK_TIMEOUT, asked).await.ok();
        }
        found
    }

    /// Emptied if the pool has changed, or its time is over.
    fn found(&self) -> MutexGuard<'_, Found> {
        let roster = self.engines.current();
        let mut found = self.found.lock().unwrap_or_else(PoisonError::into_inner);
        if !Arc::ptr_eq(&found.view, &roster.view) || found.since.elapsed() > FOUND_FOR {
            (found.view, found.since) = (Arc::clone(&roster.view), Instant::now());
            found.addresses.clear();
        }
        found
    }
}

impl Resolved {
    fn new(candidates: Vec<String>, mut addresses: Vec<(SocketAddr, usize)>) -> Self {
        let mut is_known = vec![false; candidates.len()];
        for (_, at) in &addresses {
            is_known[*at] = true;
        }
        let unknown = candidates.iter().zip(is_known).filter(|(_, is)| !is);
        let unknown = unknown.map(|(candidate, _)| candidate.clone());
        addresses.sort_unstable();
        addresses.dedup_by_key(|(address, _)| *address);
        let entries = addresses.iter().map(|(address, _)| SubsetEntry {
            ip: address.ip(),
            port: Some(address.port()),
        });
        Self {
            subset: match candidates.is_empty() {
                true => Subset::Whole,
                false => Subset::Only(entries.collect()),
            },
            unknown: unknown.take(UNKNOWN_LISTED).collect(),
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
        let (endpoint, address) = (&engine.endpoint, engine.id.address);
        let is_own = |it: &&String| **it == endpoint.name || endpoint.url.matches_text(it);
        // Other engines have the same address.
        if engine.id.url != 0
            && let Some(own) = self.candidates.iter().find(is_own)
        {
            return own;
        }
        let found = self.addresses.binary_search_by_key(&address, |it| it.0);
        found.map_or("", |at| &self.candidates[self.addresses[at].1])
    }
}
