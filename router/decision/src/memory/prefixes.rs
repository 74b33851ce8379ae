//! The picker's memory of where prefixes went. It bridges the time until an engine announces a
//! prefix, and stands in where the index is new, partial or unavailable.
//!
//! | a prefix is | from | at | until |
//! |---|---|---|---|
//! | *pending* | the decision | the engine that has the request | its first token |
//! | *confirmed* | the first token | the engine that answered | its [`retention`] has passed |
//!
//! Other pickers learn of a pending prefix by a speculative route, and of a confirmed one by an
//! estimated route. The next process reads confirmed prefixes from a [file](super::saved_prompts).

mod recipients;
mod sent_keys;

use std::collections::VecDeque;
use std::hash::BuildHasher;
use std::mem::take;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use hashbrown::HashMap;
use hashbrown::hash_map::Entry;
use parking_lot::{Mutex, MutexGuard};
use proto_api::v1;
use router_monitor::{Engine, EngineId};
use tokio::sync::mpsc;
use tokio::time::Instant;

use self::recipients::{Recipient, Recipients};
use self::sent_keys::RecentPrompts;
use super::Placement;
use super::media::PendingMedia;
use crate::Scorers;
use crate::request::prompt_hashes::PromptHashes;

pub(crate) use sent_keys::{PromptKeys, SentKeys};

/// How long a computed prompt counts at most, where the index cannot say what an engine holds.
pub(crate) const CONFIRMED_TTL: Duration = Duration::from_secs(60 * 60);

/// The hashes of all confirmed prefixes together: some 20,000 prompts of 10 KB, in about 60 MB at most.
const HASHES_MAX: usize = 1 << 19;

/// A confirmed prefix with fewer hashes counts as this many, for its own size.
const CONFIRMED_HASHES_MIN: usize = 8;

/// The most confirmed prefixes that one request evicts, which bounds its latency.
const EVICTIONS_MAX: usize = 16;

/// A request that outlasts this share of its engine's retention is confirmed again at its end. It then
/// counts twice towards [`HASHES_MAX`].
const LONG_REQUEST_SHARE: f64 = 0.25;

/// How long an engine is assumed to keep a prompt that it has computed.
pub(crate) fn retention(engine: &Engine) -> Duration {
    let turnover = engine.last_load().and_then(|sample| sample.turnover());
    turnover.map_or(CONFIRMED_TTL, |turnover| turnover.min(CONFIRMED_TTL))
}

pub(crate) struct PrefixMemory {
    known: Mutex<Known>,
    recent: Mutex<RecentPrompts>,
    speculation: Duration,
    has_seen_response: AtomicBool,
    /// Set where confirmed prefixes are saved to a file.
    pub(super) unsaved: OnceLock<mpsc::Sender<ConfirmedPrefix>>,
}

/// A prompt for which an endpoint has sent a first token.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct ConfirmedPrefix {
    pub(super) confirmed_at: Instant,
    pub(super) endpoint: Placement,
    pub(super) process_start_ms: Option<u64>,
    pub(super) hashes: Vec<u64>,
}

/// An endpoint that the memory is asked about.
pub(crate) struct Recall<'a> {
    pub(crate) engine: &'a Engine,
    pub(crate) placement: Placement,
    /// Prefixes that were confirmed earlier do not count.
    pub(crate) age_max: Duration,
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

impl PrefixMemory {
    pub(super) fn new(speculation: Duration) -> Arc<Self> {
        Arc::new(Self {
            known: Mutex::default(),
            recent: Mutex::default(),
            speculation,
            has_seen_response: false.into(),
            unsaved: OnceLock::new(),
        })
    }

    /// The lifetime of speculative routes.
    pub(crate) fn speculation(&self) -> Duration {
        self.speculation
    }

    /// Notes that a prompt goes to `engine` now. `rank` is set if the request names one.
    pub(crate) fn add_pending(
        self: &Arc<Self>,
        engine: &Arc<Engine>,
        rank: Option<u32>,
        hashes: Vec<u64>,
        keys: Option<SentKeys>,
    ) -> PendingPrefix {
        let placement = Placement {
            engine: engine.candidate_id(),
            rank,
        };
        self.known().add_pending(placement, &hashes, Instant::now());

        PendingPrefix {
            memory: Arc::clone(self),
            engine: Arc::clone(engine),
            placement,
            recent_number: self.add_recent(placement, &hashes, keys),
            hashes,
            media: None,
            route: None,
            route_needless_at: None,
        }
    }

    fn add_recent(
        &self,
        endpoint: Placement,
        hashes: &[u64],
        keys: Option<SentKeys>,
    ) -> Option<u64> {
        let text_hash = *hashes.first()?;
        Some(
            self.recent
                .lock()
                .add(endpoint, text_hash, keys, self.speculation),
        )
    }

    /// The most blocks that the prompt shares with one that `endpoint` has got lately. `None` if only
    /// their texts can tell.
    pub(crate) fn shared_blocks(
        &self,
        endpoint: Placement,
        prompt: &PromptHashes,
        keys: PromptKeys<'_>,
    ) -> Option<usize> {
        let text_hash = prompt.prefixes.first()?.hash;
        self.recent.lock().shared_blocks(endpoint, text_hash, keys)
    }

    /// Adds a prefix that was confirmed before, by this process or by an earlier one.
    pub(super) fn restore(&self, prefix: ConfirmedPrefix) {
        let mut known = self.known();
        known.add_pending(prefix.endpoint, &prefix.hashes, prefix.confirmed_at);
        known.confirm(prefix);
    }

    /// One answer for each of `endpoints`, in their order.
    pub(crate) fn recall<'a>(
        &self,
        prompt: &PromptHashes,
        endpoints: impl Iterator<Item = Recall<'a>>,
        now: Instant,
    ) -> Vec<Recalled> {
        let known = self.known();
        let of_prefixes: Vec<_> = known.of_prefixes(prompt).collect();
        let of_id = known.of_id(prompt);

        let recall_at = |endpoint: Recall<'_>| {
            let key = known.key(endpoint.placement);
            let age_in = |recipients: &Recipients| {
                let age = recipients.get(key)?.age(endpoint.engine, now)?;
                (age <= endpoint.age_max).then_some(age)
            };

            // An engine that has a prefix has the shorter ones too. Most engines have all of a shared
            // prompt or none of it, which takes no search.
            let is_in = |recipients: &&Recipients| age_in(recipients).is_some();
            let prefixes = match &of_prefixes[..] {
                [.., longest] if is_in(longest) => of_prefixes.len(),
                [shortest, ..] if is_in(shortest) => of_prefixes.partition_point(is_in),
                _ => 0,
            };

            let refused_until = known.refusals.get(&endpoint.placement.engine);
            Recalled {
                share: prompt.share_of(prefixes),
                id_age: of_id.and_then(age_in),
                has_refused: refused_until.is_some_and(|until| *until > now),
            }
        };
        endpoints.map(recall_at).collect()
    }

    /// Up to `most` engines: those that were sent the prompt's id, then those with its longest prefixes.
    /// The time does not depend on the size of the pool.
    pub(crate) fn sent_to(&self, prompt: &PromptHashes, most: usize) -> Vec<EngineId> {
        let known = self.known();
        let of_prefixes: Vec<_> = known.of_prefixes(prompt).collect();

        // A client may use one id for everything, so the id fills only half of the places.
        let by_id = known
            .of_id(prompt)
            .into_iter()
            .flat_map(Recipients::iter)
            .take(most / 2);
        let by_prefix = of_prefixes
            .into_iter()
            .rev()
            .flat_map(|all| all.iter().take(most));

        let mut engines = Vec::new();
        for recipient in by_id.chain(by_prefix) {
            if engines.len() == most {
                break;
            }
            if let Some((engine, _)) = known.placements.get(&recipient.key)
                && !engines.contains(engine)
            {
                engines.push(*engine);
            }
        }
        engines
    }

    /// Whether a prompt with this hash is pending or confirmed anywhere.
    pub(crate) fn knows(&self, hash: u64) -> bool {
        self.known().recipients.contains_key(&hash)
    }

    fn known(&self) -> MutexGuard<'_, Known> {
        self.known.lock()
    }
}

/// A prompt on its way to an engine. It is forgotten if it is dropped unconfirmed.
pub(crate) struct PendingPrefix {
    memory: Arc<PrefixMemory>,
    engine: Arc<Engine>,
    placement: Placement,
    hashes: Vec<u64>,
    /// Its number among the [`RecentPrompts`], until it is confirmed.
    recent_number: Option<u64>,
    pub(crate) media: Option<Box<PendingMedia>>,
    /// The estimated route, which is recorded with the confirmation.
    route: Option<v1::RecordRouteRequest>,
    /// The route is not recorded if this engine answers.
    route_needless_at: Option<EngineId>,
}

impl PendingPrefix {
    pub(crate) fn record_when_confirmed(
        &mut self,
        route: v1::RecordRouteRequest,
        needless_at: Option<EngineId>,
    ) {
        self.route = Some(route);
        self.route_needless_at = needless_at;
    }

    pub(crate) fn note_response(&self) {
        self.memory.has_seen_response.store(true, Relaxed);
    }

    /// Whether no front end has ever shown this picker a response.
    pub(crate) fn has_never_seen_response(&self) -> bool {
        !self.memory.has_seen_response.load(Relaxed)
    }

    /// The request goes to another engine, or to this one without its rank.
    pub(crate) fn move_to(&mut self, engine: &Arc<Engine>) {
        if engine.candidate_id() != self.placement.engine {
            self.refused();
            self.redirect_route(engine.candidate_id());
        }

        let placement = Placement::whole(engine.candidate_id());
        let keys = self.remove_recent();
        self.recent_number = self.memory.add_recent(placement, &self.hashes, keys);

        let mut known = self.memory.known();
        known.remove_pending(self.placement, &self.hashes);

        self.engine = Arc::clone(engine);
        self.placement = placement;
        known.add_pending(self.placement, &self.hashes, Instant::now());
    }

    /// The engine has turned the request away. A speculative route cannot be taken back, so those of
    /// the engine are ignored until it has expired.
    pub(crate) fn refused(&self) {
        let mut known = self.memory.known();
        let now = Instant::now();

        let until = now + self.memory.speculation;
        let is_new = known
            .refusals
            .insert(self.placement.engine, until)
            .is_none();
        if is_new {
            known.refusals.retain(|_, until| *until > now);
        }
    }

    /// The engine has computed the prompt. Keep the result until the request ends.
    pub(crate) fn confirm(mut self, scorers: &Scorers) -> Option<PrefixInUse> {
        if let Some(media) = &self.media {
            media.received_by(self.placement.engine);
        }
        if let Some(route) = self.route.take()
            && self.route_needless_at != Some(self.placement.engine)
        {
            scorers.record(route);
        }
        if let Some(number) = self.recent_number.take() {
            let expires_at = Instant::now() + self.memory.speculation;
            let mut recent = self.memory.recent.lock();
            recent.confirm(self.placement, number, expires_at);
        }
        if self.hashes.is_empty() {
            return None;
        }

        let prefix = ConfirmedPrefix {
            confirmed_at: Instant::now(),
            endpoint: self.placement,
            process_start_ms: process_start_ms(&self.engine),
            hashes: take(&mut self.hashes),
        };

        // The file is only a hint, so a full queue loses the line.
        if let Some(unsaved) = self.memory.unsaved.get()
            && let Ok(permit) = unsaved.try_reserve()
        {
            permit.send(prefix.clone());
        }
        self.memory.known().confirm(prefix.clone());

        Some(PrefixInUse {
            memory: Arc::clone(&self.memory),
            engine: Arc::clone(&self.engine),
            prefix,
        })
    }

    fn remove_recent(&mut self) -> Option<SentKeys> {
        let number = self.recent_number.take()?;
        self.memory.recent.lock().remove(self.placement, number)
    }

    fn redirect_route(&mut self, engine: EngineId) {
        // The index cannot name an engine that shares its address.
        if engine.url != 0 {
            self.route = None;
        }

        if let Some(route) = &mut self.route {
            route.address = engine.address.to_string();
            route.rank = 0;
        }
    }
}

impl Drop for PendingPrefix {
    fn drop(&mut self) {
        self.remove_recent();
        if !self.hashes.is_empty() {
            self.memory
                .known()
                .remove_pending(self.placement, &self.hashes);
        }
    }
}

/// The prompt of a request that is being answered. The engine cannot evict it meanwhile, so after a long
/// answer its age must count from the answer's end.
pub(crate) struct PrefixInUse {
    memory: Arc<PrefixMemory>,
    engine: Arc<Engine>,
    prefix: ConfirmedPrefix,
}

impl Drop for PrefixInUse {
    fn drop(&mut self) {
        let now = Instant::now();
        let duration = now - self.prefix.confirmed_at;
        let was_long = duration > retention(&self.engine).mul_f64(LONG_REQUEST_SHARE);

        // After a restart, this would overwrite what the new process has confirmed.
        if was_long && process_start_ms(&self.engine) == self.prefix.process_start_ms {
            self.memory.restore(ConfirmedPrefix {
                confirmed_at: now,
                hashes: take(&mut self.prefix.hashes),
                ..self.prefix
            });
        }
    }
}

#[derive(Default)]
struct Known {
    /// By the hash of a prefix or of a conversation.
    recipients: HashMap<u64, Recipients>,
    /// By [`Known::key`]: the engine, and the time of its last request.
    placements: HashMap<u64, (EngineId, Instant)>,
    /// Until when an engine's speculative routes are distrusted.
    refusals: HashMap<EngineId, Instant>,
    /// Oldest first.
    confirmed: VecDeque<ConfirmedPrefix>,
    confirmed_hashes: usize,
}

impl Known {
    /// A short name for a placement.
    fn key(&self, placement: Placement) -> u64 {
        self.placements.hasher().hash_one(placement)
    }

    /// The recipients of each prefix, up to the first that has none.
    fn of_prefixes(&self, prompt: &PromptHashes) -> impl Iterator<Item = &Recipients> {
        prompt
            .prefixes
            .iter()
            .map_while(|prefix| self.recipients.get(&prefix.hash))
    }

    fn of_id(&self, prompt: &PromptHashes) -> Option<&Recipients> {
        self.recipients.get(&prompt.id?)
    }

    fn add_pending(&mut self, placement: Placement, hashes: &[u64], now: Instant) {
        let key = self.key(placement);

        // Engines that have gone are forgotten just before the table would grow.
        let is_new = self
            .placements
            .insert(key, (placement.engine, now))
            .is_none();
        if is_new && self.placements.len() == self.placements.capacity() {
            self.placements
                .retain(|_, (_, last)| now - *last <= 2 * CONFIRMED_TTL);
        }

        self.prefetch(hashes);
        for hash in hashes {
            self.recipients.entry(*hash).or_default().add_pending(key);
        }
    }

    fn remove_pending(&mut self, placement: Placement, hashes: &[u64]) {
        self.update(placement, hashes, |recipient| recipient.pending -= 1);
    }

    /// Turns a pending prefix into a confirmed one.
    fn confirm(&mut self, prefix: ConfirmedPrefix) {
        let now = prefix.confirmed_at;
        self.update(prefix.endpoint, &prefix.hashes, |recipient| {
            recipient.pending -= 1;
            recipient.confirmed_at = Some(now);
            recipient.process = prefix.process_start_ms.unwrap_or(0) as u32;
        });

        self.confirmed_hashes += prefix.size();
        self.confirmed.push_back(prefix);
        self.evict(now);
    }

    /// Forgets a few confirmed prefixes that have expired or exceed the limit.
    fn evict(&mut self, now: Instant) {
        for _ in 0..EVICTIONS_MAX {
            let is_due = |oldest: &ConfirmedPrefix| {
                self.confirmed_hashes > HASHES_MAX || now - oldest.confirmed_at > CONFIRMED_TTL
            };
            if !self.confirmed.front().is_some_and(is_due) {
                return;
            }
            let Some(oldest) = self.confirmed.pop_front() else {
                return;
            };

            // A later prompt may have confirmed the same prefixes again.
            self.confirmed_hashes -= oldest.size();
            self.update(oldest.endpoint, &oldest.hashes, |recipient| {
                recipient
                    .confirmed_at
                    .take_if(|time| *time == oldest.confirmed_at);
            });
        }
    }

    fn update(&mut self, placement: Placement, hashes: &[u64], change: impl Fn(&mut Recipient)) {
        let key = self.key(placement);
        self.prefetch(hashes);

        for hash in hashes {
            if let Entry::Occupied(mut entry) = self.recipients.entry(*hash)
                && !entry.get_mut().update(key, &change)
            {
                entry.remove();
            }
        }
    }

    /// The cache misses of so short a loop overlap. That saves a quarter of the time that hashing and
    /// remembering a prompt take.
    fn prefetch(&self, hashes: &[u64]) {
        let known = hashes
            .iter()
            .filter(|hash| self.recipients.contains_key(*hash));
        std::hint::black_box(known.count());
    }
}

impl ConfirmedPrefix {
    /// In hashes.
    fn size(&self) -> usize {
        self.hashes.len().max(CONFIRMED_HASHES_MIN)
    }
}

impl Recipient {
    /// Zero for a pending prefix. `None` if the engine has restarted since, which emptied its cache.
    fn age(&self, engine: &Engine, now: Instant) -> Option<Duration> {
        if self.pending > 0 {
            return Some(Duration::ZERO);
        }

        let is_other_process = |start_ms: u64| start_ms as u32 != self.process;
        if self.process != 0 && process_start_ms(engine).is_some_and(is_other_process) {
            return None;
        }
        Some(now - self.confirmed_at?)
    }
}

fn process_start_ms(engine: &Engine) -> Option<u64> {
    engine.last_load()?.process_start_ms
}

#[cfg(test)]
mod tests;
