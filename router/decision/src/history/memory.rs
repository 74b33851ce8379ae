//! The picker's memory of where prefixes went. It bridges the time until an engine announces a
//! prefix, and stands in where the index is new, partial or unavailable.
//!
//! | | written | for | lasts |
//! |---|---|---|---|
//! | *intent* | at the decision | the engine that has the request | until its first token |
//! | *fact* | at the first token | the engine that answered | [`CONFIRMED_TTL`] |
//!
//! Other pickers learn of an intent by a speculative route, and of a fact by an estimated one. The
//! next process reads facts from a [file](crate::history::saved_prompts).

mod holders;

use std::collections::VecDeque;
use std::hash::BuildHasher;
use std::mem::take;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::{Duration, Instant};

use hashbrown::HashMap;
use hashbrown::hash_map::Entry;
use proto_api::v1;
use router_monitor::{Engine, EngineId};
use tokio::sync::mpsc;

use self::holders::{Holder, Holders};
use crate::Scorers;
use crate::choose::ranks::Slot;
use crate::request::prompt_hashes::PromptHashes;

/// How long a computed prompt counts where the index cannot say what an engine holds.
pub(crate) const CONFIRMED_TTL: Duration = Duration::from_secs(10 * 60);

/// Hashes of all facts together: some 20,000 prompts of 10 KB, in about 60 MB at most.
const HASHES_MAX: usize = 1 << 19;

/// A fact with fewer hashes counts as this many, for its own size.
const FACT_HASHES_MIN: usize = 8;

/// The most facts that one request evicts, which bounds its latency.
const EVICTIONS_MAX: usize = 16;

pub(crate) struct PrefixMemory {
    known: Mutex<Known>,
    /// The lifetime of speculative routes.
    speculation: Duration,
    has_seen_response: AtomicBool,
    /// Set where facts are saved.
    pub(crate) unsaved: OnceLock<mpsc::Sender<ConfirmedPrefix>>,
}

/// A prompt for which an endpoint has sent a first token.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ConfirmedPrefix {
    pub(crate) at: Instant,
    pub(crate) endpoint: Slot,
    pub(crate) process_start_ms: Option<u64>,
    pub(crate) hashes: Vec<u64>,
}

/// What the memory says of one prompt at one endpoint.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub(crate) struct Recalled {
    /// The share of the prompt that was sent there.
    pub(crate) share: f64,
    /// How long ago the conversation's id was there.
    pub(crate) id_age: Option<Duration>,
    /// The engine has turned a request away while that request's speculative route still counts.
    pub(crate) has_refused: bool,
}

/// An endpoint whose memory is asked for.
pub(crate) struct Recall<'a> {
    pub(crate) engine: &'a Engine,
    pub(crate) slot: Slot,
    /// Older facts do not count.
    pub(crate) age_max: Duration,
}

/// A prompt on its way to an engine. It is forgotten if it is dropped unconfirmed.
pub(crate) struct PendingPrefix {
    memory: Arc<PrefixMemory>,
    engine: Arc<Engine>,
    slot: Slot,
    hashes: Vec<u64>,
    /// The estimated route, which is recorded with the fact.
    pub(crate) route: Option<v1::RecordRouteRequest>,
}

#[derive(Default)]
struct Known {
    holders: HashMap<u64, Holders>,
    /// By [`Known::key`]: the engine, and its last request.
    slots: HashMap<u64, (EngineId, Instant)>,
    /// Until when an engine's speculative routes are in doubt.
    refusals: HashMap<EngineId, Instant>,
    /// Oldest first.
    facts: VecDeque<ConfirmedPrefix>,
    fact_hashes: usize,
}

impl PrefixMemory {
    pub(crate) fn new(speculation: Duration) -> Arc<Self> {
        Arc::new(Self {
            known: Mutex::default(),
            speculation,
            has_seen_response: false.into(),
            unsaved: OnceLock::new(),
        })
    }

    /// Notes that a prompt goes to `engine` now. `rank` is set if the request names one.
    pub(crate) fn intend(
        self: &Arc<Self>,
        engine: &Arc<Engine>,
        rank: Option<u32>,
        hashes: Vec<u64>,
    ) -> PendingPrefix {
        let slot = Slot {
            engine: engine.id,
            rank,
        };
        self.known().intend(slot, &hashes, Instant::now());
        PendingPrefix {
            memory: Arc::clone(self),
            engine: Arc::clone(engine),
            slot,
            hashes,
            route: None,
        }
    }

    /// Adds a fact of an earlier process.
    pub(crate) fn restore(&self, fact: ConfirmedPrefix) {
        let mut known = self.known();
        known.intend(fact.endpoint, &fact.hashes, fact.at);
        known.confirm(fact);
    }

    pub(crate) fn recall<'a>(
        &self,
        prompt: &PromptHashes,
        endpoints: impl Iterator<Item = Recall<'a>>,
        now: Instant,
    ) -> Vec<Recalled> {
        let known = self.known();
        let prefixes: Vec<_> = known.of_prefixes(prompt).collect();
        let of_id = prompt.id.and_then(|id| known.holders.get(&id));
        let recalled = |at: Recall<'_>| {
            let slot = known.key(at.slot);
            let age = |holders: &Holders| {
                let age = holders.get(slot)?.age(at.engine, now);
                age.filter(|age| *age <= at.age_max)
            };
            // An engine that has a prompt has its prefixes too.
            let has = |holders: &&Holders| age(holders).is_some();
            // Most have all of a shared prompt or none of it, which takes no search.
            let held = match &prefixes[..] {
                [.., last] if has(last) => prefixes.len(),
                [first, ..] if has(first) => prefixes.partition_point(has),
                _ => 0,
            };
            let held = prompt.prefixes[..held].last().zip(prompt.prefixes.last());
            Recalled {
                share: held.map_or(0.0, |(held, whole)| held.bytes as f64 / whole.bytes as f64),
                id_age: of_id.and_then(age),
                has_refused: known.refusals.get(&at.slot.engine) > Some(&now),
            }
        };
        endpoints.map(recalled).collect()
    }

    /// The engines that were sent the prompt's id, then those with its longest prefixes. The time
    /// does not depend on the size of the pool.
    pub(crate) fn sent_to(&self, prompt: &PromptHashes, most: usize) -> Vec<EngineId> {
        let known = self.known();
        let mut lists: Vec<_> = known.of_prefixes(prompt).map(|all| (all, most)).collect();
        let of_id = prompt.id.and_then(|id| known.holders.get(&id));
        lists.extend(of_id.map(|holders| (holders, most / 2)));
        let mut engines = Vec::new();
        let lists = lists.into_iter().rev();
        for holder in lists.flat_map(|(list, most)| list.iter().take(most)) {
            match known.slots.get(&holder.slot) {
                _ if engines.len() == most => break,
                Some((engine, _)) if !engines.contains(engine) => engines.push(*engine),
                _ => {}
            }
        }
        engines
    }

    /// Whether a prompt with this hash is on its way, or a fact.
    pub(crate) fn knows(&self, hash: u64) -> bool {
        self.known().holders.contains_key(&hash)
    }

    fn known(&self) -> MutexGuard<'_, Known> {
        self.known.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl PendingPrefix {
    pub(crate) fn note_response(&self) {
        self.memory.has_seen_response.store(true, Relaxed);
    }

    /// Envoy may be set up to show no response. The end of a request then stands for its first token.
    pub(crate) fn is_unobservable(&self) -> bool {
        !self.memory.has_seen_response.load(Relaxed)
    }

    /// The request goes to another engine, or to this one without its rank.
    pub(crate) fn move_to(&mut self, engine: &Arc<Engine>) {
        if engine.id != self.slot.engine {
            self.refused();
            // The index cannot name an engine that shares its address.
            self.route = self.route.take().filter(|_| engine.id.url == 0);
            if let Some(route) = &mut self.route {
                (route.address, route.rank) = (engine.id.address.to_string(), 0);
            }
        }
        let mut known = self.memory.known();
        known.change(self.slot, &self.hashes, |holder| holder.intents -= 1);
        (self.engine, self.slot) = (Arc::clone(engine), Slot::whole(engine.id));
        known.intend(self.slot, &self.hashes, Instant::now());
    }

    /// The engine has turned the request away. A speculative route cannot be taken back, so those of
    /// the engine are ignored until it has expired.
    pub(crate) fn refused(&self) {
        let (mut known, now) = (self.memory.known(), Instant::now());
        if known
            .refusals
            .insert(self.slot.engine, now + self.memory.speculation)
            .is_none()
        {
            known.refusals.retain(|_, until| *until > now);
        }
    }

    /// The engine has computed the prompt. This is the only place where facts are written.
    pub(crate) fn confirm(mut self, scorers: &Scorers) {
        if let Some(route) = self.route.take() {
            scorers.record(route);
        }
        if self.hashes.is_empty() {
            return;
        }
        let fact = ConfirmedPrefix {
            at: Instant::now(),
            endpoint: self.slot,
            process_start_ms: process_start_ms(&self.engine),
            hashes: take(&mut self.hashes),
        };
        if let Some(Ok(permit)) = self.memory.unsaved.get().map(mpsc::Sender::try_reserve) {
            permit.send(fact.clone());
        }
        self.memory.known().confirm(fact);
    }
}

impl Drop for PendingPrefix {
    fn drop(&mut self) {
        if !self.hashes.is_empty() {
            let mut known = self.memory.known();
            known.change(self.slot, &self.hashes, |holder| holder.intents -= 1);
        }
    }
}

impl Known {
    /// A short name for a slot.
    fn key(&self, slot: Slot) -> u64 {
        self.slots.hasher().hash_one(slot)
    }

    /// The holders of each prefix, up to the first that has none.
    fn of_prefixes(&self, prompt: &PromptHashes) -> impl Iterator<Item = &Holders> {
        let prefixes = prompt.prefixes.iter();
        prefixes.map_while(|prefix| self.holders.get(&prefix.hash))
    }

    /// The cache misses of so short a loop overlap. That saves a quarter of the time that hashing and
    /// remembering a prompt take.
    fn prefetch(&self, hashes: &[u64]) {
        let known = hashes
            .iter()
            .filter(|hash| self.holders.contains_key(*hash));
        std::hint::black_box(known.count());
    }

    fn intend(&mut self, endpoint: Slot, hashes: &[u64], now: Instant) {
        let slot = self.key(endpoint);
        let is_new = self.slots.insert(slot, (endpoint.engine, now)).is_none();
        if is_new && self.slots.len() == self.slots.capacity() {
            self.slots
                .retain(|_, (_, last)| now - *last <= 2 * CONFIRMED_TTL);
        }
        self.prefetch(hashes);
        for hash in hashes {
            self.holders.entry(*hash).or_default().intend(slot);
        }
    }

    /// Turns an intent into a fact, and evicts old facts.
    fn confirm(&mut self, fact: ConfirmedPrefix) {
        let (now, size) = (fact.at, |fact: &ConfirmedPrefix| {
            fact.hashes.len().max(FACT_HASHES_MIN)
        });
        self.change(fact.endpoint, &fact.hashes, |holder| {
            holder.intents -= 1;
            holder.computed_at = Some(now);
            holder.process = fact.process_start_ms.unwrap_or(0) as u32;
        });
        self.fact_hashes += size(&fact);
        self.facts.push_back(fact);
        for _ in 0..EVICTIONS_MAX {
            let is_due = |oldest: &ConfirmedPrefix| {
                self.fact_hashes > HASHES_MAX || now - oldest.at > CONFIRMED_TTL
            };
            if !self.facts.front().is_some_and(is_due) {
                break;
            }
            let Some(oldest) = self.facts.pop_front() else {
                break;
            };
            self.fact_hashes -= size(&oldest);
            // A later prompt may have the same prefixes.
            self.change(oldest.endpoint, &oldest.hashes, |holder| {
                holder.computed_at.take_if(|at| *at == oldest.at);
            });
        }
    }

    fn change(&mut self, endpoint: Slot, hashes: &[u64], change: impl Fn(&mut Holder)) {
        let slot = self.key(endpoint);
        self.prefetch(hashes);
        for hash in hashes {
            if let Entry::Occupied(mut entry) = self.holders.entry(*hash)
                && !entry.get_mut().change(slot, &change)
            {
                entry.remove();
            }
        }
    }
}

impl Holder {
    /// Zero for an intent. `None` if the engine has restarted since, which emptied its cache.
    fn age(&self, engine: &Engine, now: Instant) -> Option<Duration> {
        if self.intents > 0 {
            return Some(Duration::ZERO);
        }
        let is_other = |start: u64| start as u32 != self.process;
        let has_restarted = self.process != 0 && process_start_ms(engine).is_some_and(is_other);
        Some(now - self.computed_at.filter(|_| !has_restarted)?)
    }
}

fn process_start_ms(engine: &Engine) -> Option<u64> {
    engine.last_load()?.process_start_ms
}

#[cfg(test)]
mod tests;
