//! Tracks the requests that all pickers (router replicas) have sent to each endpoint, so that several pickers
//! route like one.
//!
//! A picker counts its own requests at once, and sends their [`RequestState`]s to the other pickers. Those
//! count them in the same [`SentRequests`] as their own, with the original times. So apart from the delay of
//! the updates, every picker has the records that a single picker would have.
//!
//! Exchanging totals for each engine would not work. A conversation's turns come through different pickers, and
//! each turn must replace the context of the one before. Nor would totals be less traffic: an engine's load
//! changes less often than updates are sent.
//!
//! The engines' metrics lag behind their real load. A picker therefore also counts the requests in
//! flight, and the conversations that are likely to continue.

mod other_parts;
mod own_part;

use std::hash::Hash;
use std::time::{Duration, Instant};

use hashbrown::HashMap;
use pool_load::{AdapterAvailability, AdapterId, Adapters, InFlightLoad, Load, Policy};

use self::other_parts::OtherPickerRequests;
use self::own_part::OwnRequests;
use crate::{
    ConversationHash, ConversationToAdmit, EndpointUsage, PreviousTurn, SentRequest, SentRequestId,
    SentRequests,
};

/// A picker tells the others at once that it has sent a request, but at most once in this time. The pause
/// bounds what updates cost a busy picker.
pub const URGENT_UPDATE_PAUSE: Duration = Duration::from_millis(5);

/// All other updates go at this interval, unless an urgent update takes them along.
pub const UPDATE_INTERVAL: Duration = Duration::from_millis(20);

/// From this many records on, those of idle endpoints are dropped.
const IDLE_ENDPOINTS_MAX: usize = 16_384;

/// Below that number, a record is dropped after this time without a request.
const IDLE_TTL: Duration = Duration::from_secs(600);

/// Idle records are searched for once for this many new ones.
const PRUNE_AFTER: usize = 64;

/// The share of a cache that prompts can count on. Replies and partly filled blocks take the rest.
const USABLE_SHARE: f64 = 0.95;

/// Where a request is computed. `E` names an engine.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Placement<E> {
    pub engine: E,
    /// A data-parallel rank; `None` stands for the engine as a whole.
    pub rank: Option<u32>,
}

impl<E> Placement<E> {
    pub fn whole(engine: E) -> Self {
        Self { engine, rank: None }
    }
}

/// All that is known of one request. A later state makes the earlier ones needless.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RequestState<E> {
    /// Rises with each request of its picker.
    pub number: u64,
    /// `None` if sender or receiver does not have the engine. The request then does not begin to count,
    /// but its end still ends it.
    pub placement: Option<Placement<E>>,
    pub request: SentRequest,
    /// Other placements at which the conversation's context has stopped counting.
    pub left: Vec<Placement<E>>,
    pub sent_at: Instant,
    /// `None` while the prompt is pending.
    pub prefill: Option<(PrefillEndReason, Instant)>,
    pub ended_at: Option<Instant>,
}

/// How a prompt has stopped being pending.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PrefillEndReason {
    /// A stream has had its first token, whose time tells the engine's speed.
    FirstToken,
    /// The prompt was computed at an unknown time, or is computed elsewhere.
    Untimed,
    /// The engine will not compute the prompt, and so will not hold its context.
    Refused,
}

#[derive(Debug)]
pub struct RequestLedger<E> {
    records: SentRequestsByPlacement<E>,
    own: OwnRequests<E>,
    /// By picker.
    others: HashMap<u64, OtherPickerRequests<E>>,
    resumed: Option<LastResumedConversation<E>>,
}

/// The conversation that was resumed last.
#[derive(Debug)]
struct LastResumedConversation<E> {
    conversation: ConversationHash,
    previous: PreviousTurn,
    /// Where it has lost a context by that.
    left: Vec<Placement<E>>,
}

#[derive(Debug)]
struct SentRequestsByPlacement<E> {
    by_placement: HashMap<Placement<E>, SentRequests>,
    policy: Policy,
    added_tokens: u64,
}

/// A request in the record of its engine, and in that of its rank if it names one.
#[derive(Debug)]
struct LedgerEntry<E> {
    at_engine: (Placement<E>, SentRequestId),
    at_rank: Option<(Placement<E>, SentRequestId)>,
    uncached_tokens: u32,
    prefill: Option<PrefillEndReason>,
}

impl<E: Copy + Eq + Hash> RequestLedger<E> {
    pub fn new(policy: Policy) -> Self {
        Self {
            records: SentRequestsByPlacement {
                by_placement: HashMap::new(),
                policy,
                added_tokens: 0,
            },
            own: OwnRequests::default(),
            others: HashMap::new(),
            resumed: None,
        }
    }

    /// `None` if nothing was sent there lately.
    pub fn record(&mut self, placement: Placement<E>) -> Option<&mut SentRequests> {
        self.records.by_placement.get_mut(&placement)
    }

    /// See [`SentRequests::in_flight`].
    pub fn in_flight(
        &mut self,
        placement: Placement<E>,
        sampled_at: Option<Instant>,
        now: Instant,
    ) -> InFlightLoad {
        match self.record(placement) {
            Some(record) => record.in_flight(sampled_at, now),
            None => InFlightLoad::default(),
        }
    }

    /// As [`in_flight`](Self::in_flight), after [`SentRequests::note_sample`].
    pub fn in_flight_under(
        &mut self,
        placement: Placement<E>,
        load: &Load,
        sampled_at: Instant,
        now: Instant,
    ) -> InFlightLoad {
        let Some(record) = self.record(placement) else {
            return InFlightLoad {
                speed: load.capacity.prefill,
                ..InFlightLoad::default()
            };
        };
        record.note_sample(load, sampled_at);
        record.in_flight(Some(sampled_at), now)
    }

    pub fn usage(&mut self, engine: E, now: Instant) -> EndpointUsage {
        let record = self.record(Placement::whole(engine));
        record.map(|record| record.usage(now)).unwrap_or_default()
    }

    /// `None` if a request is the next turn of a conversation, and will find its context at one of `engines`.
    /// Each comes with its load.
    pub fn new_context(
        &self,
        engines: impl Iterator<Item = (E, Option<Load>)>,
        conversation: ConversationHash,
        request: ConversationToAdmit,
    ) -> Option<ConversationToAdmit> {
        let mut new_context = request;
        for (engine, load) in engines {
            let Some(record) = self.records.by_placement.get(&Placement::whole(engine)) else {
                continue;
            };
            let previous = record.previous_turn(conversation, request.prompt_tokens);
            let Some(previous) = previous.filter(|previous| request.continues(previous.tokens))
            else {
                continue;
            };

            let capacity = load.and_then(|load| self.records.policy.cache_tokens(&load));
            let needed = || record.tokens_to_keep(conversation, request.prompt_tokens) as f64;
            if capacity.is_none_or(|tokens| needed() <= USABLE_SHARE * f64::from(tokens)) {
                return None;
            }

            // The context is cached now, but the requests before this one will evict it.
            new_context.cached_tokens = request.cached_tokens.min(previous.shared.tokens);
        }
        Some(new_context)
    }

    /// The context that a turn would continue stops counting everywhere, because it has been evicted. Returns
    /// whether there was one.
    pub fn forget_context(
        &mut self,
        conversation: ConversationHash,
        prompt_tokens: u32,
        now: Instant,
    ) -> bool {
        let mut had_context = false;
        for record in self.records.by_placement.values_mut() {
            let resumed = record.resume(conversation, prompt_tokens, now);
            had_context |= resumed.replaced.is_some();
        }
        had_context
    }

    /// Whether an adapter is on the GPU there, by the engine's report and the requests since.
    pub fn adapter(
        &self,
        placement: Placement<E>,
        adapter: AdapterId,
        reported: &Adapters,
    ) -> AdapterAvailability {
        match self.records.by_placement.get(&placement) {
            Some(record) => record.adapter(adapter, reported),
            None => SentRequests::default().adapter(adapter, reported),
        }
    }

    /// The tokens that all pickers' requests have added to the live contexts. The sum wraps around.
    pub fn added_tokens(&self) -> u64 {
        self.records.added_tokens
    }

    /// See [`SentRequests::resume`]. Returns whether the conversation has a request in flight there.
    pub fn resume(
        &mut self,
        placement: Placement<E>,
        conversation: ConversationHash,
        prompt_tokens: u32,
        now: Instant,
    ) -> bool {
        let Some(record) = self.record(placement) else {
            return false;
        };

        let resumed = record.resume(conversation, prompt_tokens, now);
        if let Some(previous) = resumed.replaced {
            self.resumed
                .take_if(|last| last.conversation != conversation);
            let resumption = self.resumed.get_or_insert(LastResumedConversation {
                conversation,
                previous,
                left: Vec::new(),
            });
            resumption.left.push(placement);
        }
        resumed.is_running
    }
}

impl<E: Copy + Eq + Hash> SentRequestsByPlacement<E> {
    fn enter(&mut self, placement: Placement<E>, state: &RequestState<E>) -> LedgerEntry<E> {
        let request = &state.request;
        let counted_tokens = request.continued_tokens.max(request.shared.tokens);
        let added_tokens = request.prompt_tokens.saturating_sub(counted_tokens);
        self.added_tokens = self.added_tokens.wrapping_add(added_tokens.into());

        let whole = Placement::whole(placement.engine);
        let mut entry = LedgerEntry {
            at_engine: (whole, self.add(whole, state)),
            at_rank: None,
            uncached_tokens: request.prompt_tokens.saturating_sub(request.cached_tokens),
            prefill: None,
        };
        if placement != whole {
            entry.at_rank = Some((placement, self.add(placement, state)));
        }
        entry
    }

    /// Returns whether anything has changed. Only a refusal follows another end of the prefill.
    fn end_prefill(
        &mut self,
        entry: &mut LedgerEntry<E>,
        end: PrefillEndReason,
        now: Instant,
    ) -> bool {
        let is_new = match entry.prefill {
            None => true,
            Some(earlier) => end == PrefillEndReason::Refused && earlier != end,
        };
        if !is_new {
            return false;
        }

        let change = match end {
            PrefillEndReason::FirstToken => SentRequests::first_token,
            PrefillEndReason::Untimed => SentRequests::end_prefill,
            PrefillEndReason::Refused => SentRequests::refuse,
        };
        entry.prefill = Some(end);
        self.update(entry, change, now);
        true
    }

    fn end(&mut self, entry: &LedgerEntry<E>, now: Instant) {
        self.update(entry, SentRequests::end, now);
    }

    fn update(
        &mut self,
        entry: &LedgerEntry<E>,
        change: fn(&mut SentRequests, SentRequestId, Instant),
        now: Instant,
    ) {
        for (placement, id) in [entry.at_engine].into_iter().chain(entry.at_rank) {
            if let Some(record) = self.by_placement.get_mut(&placement) {
                change(record, id, now);
            }
        }
    }

    fn add(&mut self, placement: Placement<E>, state: &RequestState<E>) -> SentRequestId {
        let is_pruning_due = self.by_placement.len().is_multiple_of(PRUNE_AFTER);
        if is_pruning_due && !self.by_placement.contains_key(&placement) {
            self.drop_idle(state.sent_at);
        }

        let record = self.by_placement.entry(placement).or_default();
        record.send(&self.policy, &state.request, state.sent_at)
    }

    fn drop_idle(&mut self, now: Instant) {
        let ttl = if self.by_placement.len() < IDLE_ENDPOINTS_MAX {
            IDLE_TTL
        } else {
            Duration::ZERO
        };
        self.by_placement
            .retain(|_, record| !record.is_idle_for(ttl, now));
    }
}
