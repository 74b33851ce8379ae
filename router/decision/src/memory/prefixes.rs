//! The picker's memory of where prefixes went. It bridges the time until an engine announces a
//! prefix, and stands in where the index is new, partial or unavailable.
//!
//! | a prefix is | from | at | until |
//! |---|---|---|---|
//! | *pending* | the decision | the engine that has the request | its first token |
//! | *confirmed* | the first token | the engine that answered | its last request has been over for the engine's [`retention`] |
//!
//! Other pickers learn of a pending prefix by a speculative route, and of a confirmed one by an
//! estimated route. The live view brings them a few of its keys sooner, and without a store.
//! The next process reads confirmed prefixes from a [file](super::saved_prompts).
//!
//! An engine that leaves the pool and returns keeps its prefixes, unless its metrics show a restart.

mod known;
mod recipients;
mod sent_keys;

use std::mem::take;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use common_openai::PromptHashes;
use parking_lot::{Mutex, MutexGuard};
use pool_monitor::{Engine, EngineId};
use proto_api::v1;
pub(crate) use sent_keys::{PromptKeys, SentKeys};
use tokio::sync::mpsc;
use tokio::time::Instant;

use self::known::KnownPrefixes;
use self::recipients::{Recipient, Recipients};
use self::sent_keys::RecentPrompts;
use super::Placement;
use super::multimodal::PendingMultimodalItems;
use crate::Scorers;

/// How long a computed prompt counts at most, where the index cannot say what an engine holds.
pub(crate) const CONFIRMED_TTL: Duration = Duration::from_secs(60 * 60);

/// How long an engine is assumed to keep a prompt that no request uses. This is the only rule for forgetting:
/// an estimated route gives way to it, see [`RememberedMatch::expired_share`].
fn retention(engine: &Engine) -> Duration {
    let turnover = engine.last_load().and_then(|sample| sample.turnover());
    turnover.map_or(CONFIRMED_TTL, |turnover| turnover.min(CONFIRMED_TTL))
}

pub(crate) struct PrefixMemory {
    known: Mutex<KnownPrefixes>,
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
pub(crate) struct PrefixLookupEndpoint<'a> {
    pub(crate) engine: &'a Engine,
    pub(crate) placement: Placement,
    /// Only prefixes count that are pending, or had a first token within this time. With `None`, all count
    /// that the engine should still hold.
    pub(crate) computed_within: Option<Duration>,
}

/// What the memory says of one prompt at one endpoint.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub(crate) struct RememberedMatch {
    /// The share of the prompt that was sent there.
    pub(crate) share: f64,
    /// The share of the longest prefix that was sent there, if it does not count any more. An estimated route
    /// has no age, so it would still claim that prefix.
    pub(crate) expired_share: f64,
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

        PendingPrefix {
            memory: Arc::clone(self),
            engine: Arc::clone(engine),
            recent_number: self.add_recent(placement, &hashes, keys),
            prefix: self.begin_use(placement, hashes),
            multimodal: None,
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
    pub(super) fn restore(&self, prefix: &ConfirmedPrefix) {
        let mut known = self.known();
        known.add_pending(prefix.endpoint, &prefix.hashes, prefix.confirmed_at);
        known.confirm(prefix);
        known.release(prefix.endpoint, &prefix.hashes, prefix.confirmed_at);
    }

    /// Notes that a prompt with these `hashes` is on its way, from any picker.
    pub(crate) fn begin_use(
        self: &Arc<Self>,
        placement: Placement,
        hashes: Vec<u64>,
    ) -> InFlightPrefixGuard {
        let mut known = self.known();
        let hashes = known.sample_if_crowded(hashes);
        known.add_pending(placement, &hashes, Instant::now());

        InFlightPrefixGuard {
            memory: Arc::clone(self),
            placement,
            hashes,
            is_confirmed: false,
        }
    }

    /// One answer for each of `endpoints`, in their order.
    pub(crate) fn recall<'a>(
        &self,
        prompt: &PromptHashes,
        endpoints: impl Iterator<Item = PrefixLookupEndpoint<'a>>,
        now: Instant,
    ) -> Vec<RememberedMatch> {
        let known = self.known();
        let of_prefixes = known.of_prefixes(prompt);
        let of_id = known.of_id(prompt);

        let recall_at = |endpoint: PrefixLookupEndpoint<'_>| {
            let key = known.key(endpoint.placement);
            let age_max = endpoint
                .computed_within
                .unwrap_or_else(|| retention(endpoint.engine));
            let age = |recipient: &Recipient| {
                let process = process_start_ms(endpoint.engine);
                let age = match endpoint.computed_within {
                    Some(_) => recipient.since_computed(process, now),
                    None => recipient.since_used(process, now),
                };
                age.filter(|age| *age <= age_max)
            };

            // The prompts of other pickers leave only some of their keys, so a binary search would miss them.
            let mut longest_first = of_prefixes
                .iter()
                .filter_map(|(count, recipients)| Some((*count, age(recipients.get(key)?))))
                .peekable();
            let expired = longest_first.next_if(|(_, age)| age.is_none());
            let held = longest_first.find_map(|(count, age)| age.map(|_| count));

            let refused_until = known.refusals.get(&endpoint.placement.engine);
            RememberedMatch {
                share: prompt.share_of(held.unwrap_or(0)),
                expired_share: prompt.share_of(expired.map_or(0, |(count, _)| count)),
                id_age: of_id.and_then(|recipients| age(recipients.get(key)?)),
                has_refused: refused_until.is_some_and(|until| *until > now),
            }
        };
        endpoints.map(recall_at).collect()
    }

    /// Up to `most` engines: those that were sent the prompt's id, then those with its longest prefixes.
    /// The time does not depend on the size of the pool.
    pub(crate) fn sent_to(&self, prompt: &PromptHashes, most: usize) -> Vec<EngineId> {
        let known = self.known();
        let of_prefixes = known.of_prefixes(prompt);

        // A client may use one id for everything, so the id fills only half of the places.
        let by_id = known
            .of_id(prompt)
            .into_iter()
            .flat_map(Recipients::iter)
            .take(most / 2);
        let by_prefix = of_prefixes
            .into_iter()
            .flat_map(|(_, all)| all.iter().take(most));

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

    fn known(&self) -> MutexGuard<'_, KnownPrefixes> {
        self.known.lock()
    }
}

/// The keys of a request in flight. An engine cannot evict its prompt, so the keys age only once this is
/// dropped. They are forgotten if it is dropped unconfirmed, or if the memory evicts them.
pub(crate) struct InFlightPrefixGuard {
    memory: Arc<PrefixMemory>,
    placement: Placement,
    hashes: Vec<u64>,
    is_confirmed: bool,
}

impl InFlightPrefixGuard {
    pub(crate) fn placement(&self) -> Placement {
        self.placement
    }

    /// Only the first call counts.
    pub(crate) fn confirm(&mut self, engine: &Engine, confirmed_at: Instant) {
        if self.is_confirmed || self.hashes.is_empty() {
            return;
        }

        let prefix = self.confirmed(engine, confirmed_at);
        self.memory.known().confirm(&prefix);
        self.is_confirmed = true;
    }

    /// For an end that is learnt late.
    pub(crate) fn end(&mut self, ended_at: Instant) {
        let hashes = take(&mut self.hashes);
        if hashes.is_empty() {
            return;
        }

        if self.is_confirmed {
            self.memory
                .known()
                .release(self.placement, &hashes, ended_at);
        } else {
            self.memory.known().remove_pending(self.placement, &hashes);
        }
    }

    fn confirmed(&self, engine: &Engine, confirmed_at: Instant) -> ConfirmedPrefix {
        ConfirmedPrefix {
            confirmed_at,
            endpoint: self.placement,
            process_start_ms: process_start_ms(engine),
            hashes: self.hashes.clone(),
        }
    }
}

impl Drop for InFlightPrefixGuard {
    fn drop(&mut self) {
        self.end(Instant::now());
    }
}

/// A prompt on its way to an engine. It is forgotten if it is dropped unconfirmed.
pub(crate) struct PendingPrefix {
    memory: Arc<PrefixMemory>,
    engine: Arc<Engine>,
    prefix: InFlightPrefixGuard,
    /// Its number among the [`RecentPrompts`], until it is confirmed.
    recent_number: Option<u64>,
    pub(crate) multimodal: Option<Box<PendingMultimodalItems>>,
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
        if engine.candidate_id() != self.prefix.placement.engine {
            self.refused();
            self.redirect_route(engine.candidate_id());
        }

        let placement = Placement::whole(engine.candidate_id());
        let keys = self.remove_recent();
        self.recent_number = self.memory.add_recent(placement, &self.prefix.hashes, keys);

        self.engine = Arc::clone(engine);
        self.prefix = self.memory.begin_use(placement, self.prefix.hashes.clone());
    }

    /// The engine has turned the request away. A speculative route cannot be taken back, so those of
    /// the engine are ignored until it has expired.
    pub(crate) fn refused(&self) {
        let mut known = self.memory.known();
        let now = Instant::now();

        let until = now + self.memory.speculation;
        let is_new = known
            .refusals
            .insert(self.prefix.placement.engine, until)
            .is_none();
        if is_new {
            known.refusals.retain(|_, until| *until > now);
        }
    }

    /// The engine has computed the prompt.
    pub(crate) fn confirm(mut self, scorers: &Scorers) -> InFlightPrefixGuard {
        if let Some(multimodal) = &self.multimodal {
            multimodal.received_by(self.prefix.placement.engine);
        }
        if let Some(route) = self.route.take()
            && self.route_needless_at != Some(self.prefix.placement.engine)
        {
            scorers.record(route);
        }
        if let Some(number) = self.recent_number.take() {
            let expires_at = Instant::now() + self.memory.speculation;
            let mut recent = self.memory.recent.lock();
            recent.confirm(self.prefix.placement, number, expires_at);
        }

        let now = Instant::now();
        self.prefix.confirm(&self.engine, now);

        // The file is only a hint, so a full queue loses the line.
        if self.prefix.is_confirmed
            && let Some(unsaved) = self.memory.unsaved.get()
            && let Ok(permit) = unsaved.try_reserve()
        {
            permit.send(self.prefix.confirmed(&self.engine, now));
        }

        InFlightPrefixGuard {
            memory: Arc::clone(&self.memory),
            hashes: take(&mut self.prefix.hashes),
            ..self.prefix
        }
    }

    fn remove_recent(&mut self) -> Option<SentKeys> {
        let number = self.recent_number.take()?;
        self.memory
            .recent
            .lock()
            .remove(self.prefix.placement, number)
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
    }
}

fn process_start_ms(engine: &Engine) -> Option<u64> {
    engine.last_load()?.process_start_ms
}

#[cfg(test)]
mod tests;
