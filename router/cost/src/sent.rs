//! What has been sent to one endpoint: requests in flight, prompts without a first token, and
//! conversations that may go on. Engines' metrics lag, and show none of the sizes.

mod conversations;
mod prefills;
mod priorities;
pub(crate) mod work;

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use pool_load::{
    AdapterAvailability, AdapterId, Adapters, InFlightLoad, Load, Policy, PrefillSpeed,
    PrefillThroughput, QueuePrecedence, SentAdapters,
};

use crate::candidate::{Candidate, PrefixSharing};
use crate::sent::conversations::{ContextId, LiveConversations};
use crate::sent::prefills::{EngineQueueSample, PendingPrefills};
use crate::sent::priorities::InFlightPriorities;
use crate::sent::work::{PrefillWorkRates, RecentPrefillWork};

/// Limits of the timestamps. No usable load sample is older.
const TIMESTAMPS_MAX: usize = 1024;
const TIMESTAMP_TTL: Duration = Duration::from_secs(10);

/// The window of the moving average of [`InFlightLoad::unheard`].
const UNHEARD_WINDOW_SECONDS: f64 = 10.0;

/// A request as the accounting needs it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct SentRequest {
    pub prompt_tokens: u32,
    /// Tokens of the prompt that the endpoint holds or fetches.
    pub cached_tokens: u32,
    /// Those that it fetches.
    pub fetched_tokens: u32,
    /// The most tokens of the prompt that any endpoint holds.
    pub repeated_tokens: u32,
    pub conversation: Option<ConversationHash>,
    /// The prompt of the conversation's previous turn; 0 if there was none. The ledger sets it.
    pub continued_tokens: u32,
    /// The ledger keeps that of the conversation's first turn.
    pub shared: SharedPrefix,
    pub adapter: Option<AdapterId>,
    /// Its first token will be seen when it is generated.
    pub is_streamed: bool,
    /// `None` if its picker does not tell. It then counts against every priority.
    pub priority: Option<i32>,
    /// The last text keys of the prompt, by which other pickers know its next turn.
    pub last_keys: Option<[u64; 3]>,
    /// The engine chooses the rank itself, so the prompt may be cached at another.
    pub is_rank_guessed: bool,
}

/// The same for all turns of a conversation, on every picker.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ConversationHash(pub u64);

/// The beginning that a conversation has in common with others, such as a system prompt. A cache holds it
/// once for all of them.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct SharedPrefix {
    pub hash: u64,
    pub tokens: u32,
}

/// The context that a conversation's turn has left in a cache.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PreviousTurn {
    pub tokens: u32,
    pub shared: SharedPrefix,
}

/// What recent traffic takes of one endpoint, for [`EngineGroupDemand`](crate::EngineGroupDemand).
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct EndpointUsage {
    pub requests: u32,
    pub(crate) live_tokens: f64,
    pub(crate) running_tokens: u64,
    pub(crate) work: PrefillWorkRates,
    pub(crate) speed: PrefillSpeed,
    pub(crate) throughput: PrefillThroughput,
}

impl SentRequest {
    /// Fills in the cached tokens of a request that goes to the candidate at `chosen`. `hash_of` gets a
    /// number of tokens, and returns a hash of the prompt up to there or a little less.
    #[must_use]
    pub fn to(
        self,
        chosen: usize,
        candidates: &[Candidate],
        hash_of: impl FnOnce(u32) -> u64,
    ) -> Self {
        let held = |candidate: &Candidate| candidate.cached_tokens().min(self.prompt_tokens);
        let repeated_tokens = candidates.iter().map(held).max().unwrap_or(0);
        Self {
            cached_tokens: held(&candidates[chosen]),
            fetched_tokens: candidates[chosen].fetched_tokens,
            repeated_tokens,
            shared: SharedPrefix {
                hash: hash_of(repeated_tokens),
                tokens: repeated_tokens,
            },
            ..self
        }
    }
}

/// Names a request to the [`SentRequests`] that returned it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct SentRequestId {
    number: u64,
    priority: Option<i32>,
    prompt_tokens: u32,
    context: Option<ContextId>,
    adapter: Option<AdapterId>,
}

/// What [`SentRequests::resume`] has found.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ResumedConversation {
    /// Another request of the conversation is in flight at the endpoint.
    pub is_running: bool,
    /// A paused context of the conversation that has stopped counting there.
    pub replaced: Option<PreviousTurn>,
}

/// What [`SentRequests::find_context`] has found.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct FoundConversation {
    /// Another request of the conversation is in flight at the endpoint.
    pub is_running: bool,
    /// The live tokens of the paused context that the prompt would replace.
    pub paused_tokens: Option<f64>,
}

/// The requests at one endpoint. Those of other pickers are recorded late, with the times at which things
/// happened, so `now` may be earlier than in the call before.
#[derive(Debug, Default)]
pub struct SentRequests {
    requests: u32,
    context_tokens: u64,
    last_number: u64,
    sent: RecentTimestamps,
    ended: RecentTimestamps,
    prefills: PendingPrefills,
    /// Both are from the last sample of the engine's metrics.
    progress: Option<EngineQueueSample>,
    batch_limit: Option<u32>,
    priorities: InFlightPriorities,
    conversations: LiveConversations,
    work: RecentPrefillWork,
    adapters: SentAdapters,
    /// [`InFlightLoad::unheard`] at the time of the last update.
    unheard: Option<(f64, Instant)>,
}

impl SentRequests {
    /// What [`resume`](Self::resume) would find.
    pub fn find_context(
        &self,
        conversation: ConversationHash,
        prompt_tokens: u32,
        now: Instant,
    ) -> FoundConversation {
        self.conversations.find(conversation, prompt_tokens, now)
    }

    /// A conversation's next request is about to be sent. Its context stops counting here, and
    /// counts again wherever the request is sent.
    pub fn resume(
        &mut self,
        conversation: ConversationHash,
        prompt_tokens: u32,
        now: Instant,
    ) -> ResumedConversation {
        self.conversations.resume(conversation, prompt_tokens, now)
    }

    /// Takes a sample of the endpoint's metrics. Cheap if the sample is known.
    pub fn note_sample(&mut self, load: &Load, sampled_at: Instant) {
        if self
            .progress
            .is_some_and(|known| known.sampled_at == sampled_at)
        {
            return;
        }

        // Requests that only the metrics show are taken to wait as often as the known ones.
        let requests = self.requests_at(sampled_at);
        let reported = f64::from(load.waiting) + f64::from(load.running);
        let known_share = (f64::from(requests) / reported.max(1.0)).min(1.0);
        let waiting = (f64::from(load.queued()) * known_share) as u32;

        self.progress = Some(EngineQueueSample {
            sampled_at,
            waiting,
            not_running: requests.saturating_sub(load.running).max(load.waiting),
        });
        self.batch_limit = load.capacity.batch_limit();
        self.prefills.reported_speed = load.capacity.prefill;
    }

    /// A request of this priority was refused for its wait here. Lower priorities leave places for its next try.
    pub fn expect_priority(&mut self, priority: i32, now: Instant) {
        self.priorities.expect(priority, now);
    }

    /// How a request with this priority and adapter relates to those in flight.
    pub fn precedence(
        &self,
        priority: i32,
        adapter: Option<AdapterId>,
        now: Instant,
    ) -> QueuePrecedence {
        let lower_requests = self.priorities.requests_below(priority);
        QueuePrecedence {
            lower_requests,
            lower_prefills: match lower_requests {
                0 => 0,
                _ => self.prefills.below(priority),
            },
            leaves_reserve: self.priorities.expects_above(priority, now),
            has_only_highest: self.priorities.has_only_highest(),
            without_slot: adapter.map_or(0, |adapter| self.adapters.without_slot(adapter)),
        }
    }

    /// What is in flight, for a load that was sampled at `sampled_at`.
    pub fn in_flight(&mut self, sampled_at: Option<Instant>, now: Instant) -> InFlightLoad {
        self.expire(now);
        self.conversations.weigh(now);

        InFlightLoad {
            requests: self.requests,
            at_scrape: sampled_at.map_or(0, |moment| self.requests_at(moment)),
            since_scrape: sampled_at.map_or(0, |moment| self.sent.since(moment)),
            context_tokens: self.context_tokens,
            prefills: self.prefills.len(),
            prefill_tokens: self.prefills.tokens,
            prefill_work: self.prefills.work,
            prefill_context_tokens: self.prefills.context_tokens,
            prefill_time: self.prefills.time_spent(now),
            speed: self.prefills.known_speed(),
            live_tokens: self.conversations.live_tokens,
            recent_tokens: self.conversations.recent_tokens,
            repeated_tokens: self.conversations.repeated_tokens,
            unheard: self.unheard_at(now),
        }
    }

    /// The conversations that are likely to go on, and [`InFlightLoad::live_tokens`].
    pub fn conversations(&mut self, now: Instant) -> (u32, f64) {
        self.conversations.weigh(now);
        (self.conversations.likely(), self.conversations.live_tokens)
    }

    /// Among the `hashes` of a prompt's prefixes, that of the [`SharedPrefix`] which saves the most tokens here.
    pub fn most_shared(&self, hashes: impl Iterator<Item = u64>) -> Option<u64> {
        let saved_tokens = |hash| {
            let sharing = self.sharing(hash);
            (sharing.users > 0.0).then(|| (hash, f64::from(sharing.tokens) * (sharing.users - 1.0)))
        };
        let (hash, _) = hashes
            .filter_map(saved_tokens)
            .max_by(|one, other| one.1.total_cmp(&other.1))?;
        Some(hash)
    }

    /// The use of the [`SharedPrefix`] with this hash, as of the last [`in_flight`](Self::in_flight).
    pub fn sharing(&self, hash: u64) -> PrefixSharing {
        self.conversations.sharing(hash)
    }

    /// The context that a prompt most likely continues. Its request may still count as running,
    /// as when its end is reported late.
    pub(crate) fn previous_turn(
        &self,
        conversation: ConversationHash,
        prompt_tokens: u32,
    ) -> Option<PreviousTurn> {
        self.conversations
            .previous_turn(conversation, prompt_tokens)
    }

    /// What the cache must hold for that context to last until the prompt is computed.
    pub(crate) fn tokens_to_keep(&self, conversation: ConversationHash, prompt_tokens: u32) -> u64 {
        self.conversations
            .tokens_to_keep(conversation, prompt_tokens)
    }

    pub fn usage(&mut self, now: Instant) -> EndpointUsage {
        self.conversations.weigh(now);
        EndpointUsage {
            requests: self.requests,
            live_tokens: self.conversations.live_tokens,
            running_tokens: self.conversations.running_tokens,
            work: self.work.at(now),
            speed: self.prefills.speed,
            throughput: self.prefills.throughput,
        }
    }

    pub fn adapter(&self, adapter: AdapterId, reported: &Adapters) -> AdapterAvailability {
        self.adapters.state(adapter, reported)
    }

    /// Whether no request has been in flight for `time`.
    pub fn is_idle_for(&self, time: Duration, now: Instant) -> bool {
        let is_old = |ended: &Instant| now.duration_since(*ended) >= time;
        self.requests == 0 && self.ended.0.back().is_none_or(is_old)
    }

    /// Counts a request from now until [`end`](Self::end).
    pub fn send(&mut self, policy: &Policy, request: &SentRequest, now: Instant) -> SentRequestId {
        self.expire(now);
        self.last_number += 1;
        let number = self.last_number;
        let has_place = self.batch_limit.is_none_or(|limit| self.requests < limit);
        self.prefills.add(policy, number, request, has_place, now);

        let prompt_tokens = request.prompt_tokens;
        let context = request.conversation.map(|conversation| {
            self.conversations
                .begin((conversation, number), request, now)
        });
        let id = SentRequestId {
            number,
            priority: request.priority,
            prompt_tokens,
            context,
            adapter: request.adapter,
        };

        self.requests += 1;
        self.context_tokens += u64::from(prompt_tokens);
        self.sent.note(now);
        self.priorities.begin(request.priority, now);
        self.work.note(request, now);
        self.conversations
            .note_prompt(prompt_tokens, request.repeated_tokens);
        if let Some(adapter) = request.adapter {
            self.adapters.begin(adapter);
        }
        id
    }

    /// Ends the request's prefill. A streamed prompt that had no other before it tells the endpoint's
    /// speed.
    pub fn first_token(&mut self, id: SentRequestId, now: Instant) {
        self.expire(now);
        self.prefills.first_token(id.number, now);
        self.adapters.has_run(id.adapter);
    }

    /// The request's prompt is no longer pending, and its time says nothing about the endpoint.
    pub fn end_prefill(&mut self, id: SentRequestId, now: Instant) {
        self.expire(now);
        self.prefills.end(id.number, now);
        self.adapters.has_run(id.adapter);
    }

    /// Call it once for each request.
    pub fn end(&mut self, id: SentRequestId, now: Instant) {
        self.prefills.end(id.number, now);
        self.priorities.end(id.priority);
        self.requests -= 1;
        self.context_tokens -= u64::from(id.prompt_tokens);
        self.ended.note(now);

        if let Some(context) = id.context {
            self.conversations.pause(context, now);
        }
        if let Some(adapter) = id.adapter {
            self.adapters.end(adapter);
        }
    }

    /// The endpoint will not compute the prompt, and so will not hold its context.
    pub fn refuse(&mut self, id: SentRequestId, now: Instant) {
        self.prefills.end(id.number, now);
        if let Some(context) = id.context {
            self.conversations.remove(context);
        }
    }

    /// Another picker's request has become known `delay` after it was sent. By Little's law, the delays of
    /// one second add up to the mean number of requests that are not known yet.
    pub(crate) fn note_delay(&mut self, delay: Duration, now: Instant) {
        let added = delay.as_secs_f64() / UNHEARD_WINDOW_SECONDS;
        self.unheard = Some((self.unheard_at(now) + added, now));
    }

    fn unheard_at(&self, now: Instant) -> f64 {
        let Some((unheard, noted_at)) = self.unheard else {
            return 0.0;
        };
        let age = now.duration_since(noted_at).as_secs_f64();
        unheard * (-age / UNHEARD_WINDOW_SECONDS).exp()
    }

    /// The requests that were in flight at a recent moment.
    fn requests_at(&self, moment: Instant) -> u32 {
        let with_ended = self.requests.saturating_add(self.ended.since(moment));
        with_ended.saturating_sub(self.sent.since(moment))
    }

    fn expire(&mut self, now: Instant) {
        if !self.prefills.has_unstreamed() {
            return;
        }

        let is_fresh =
            |progress: &EngineQueueSample| now.duration_since(progress.sampled_at) < TIMESTAMP_TTL;
        let progress = self.progress.filter(is_fresh);
        let sent_since = progress.map_or(0, |progress| self.sent.since(progress.sampled_at));
        self.prefills.expire(progress, sent_since, now);
    }
}

/// Recent timestamps, oldest first.
#[derive(Debug, Default)]
struct RecentTimestamps(VecDeque<Instant>);

impl RecentTimestamps {
    fn note(&mut self, now: Instant) {
        let is_old = |time: &Instant| now.duration_since(*time) > TIMESTAMP_TTL;
        while self.0.len() >= TIMESTAMPS_MAX || self.0.front().is_some_and(is_old) {
            self.0.pop_front();
        }

        let position = self.0.len() - self.since(now) as usize;
        self.0.insert(position, now);
    }

    fn since(&self, moment: Instant) -> u32 {
        let older = self.0.partition_point(|time| *time <= moment);
        (self.0.len() - older) as u32
    }
}
