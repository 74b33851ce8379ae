//! What has been sent to one endpoint: requests in flight, prompts without a first token, and
//! conversations that may go on. Engines' metrics lag, and show none of the sizes.

mod conversations;
pub(crate) mod work;

use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

use crate::adapters::{AdapterId, AdapterState, Adapters, SentAdapters};
use crate::candidate::{Candidate, InFlight};
use crate::policy::Policy;
use crate::sent::conversations::{ContextId, Conversations};
use crate::sent::work::{RecentWork, WorkRates};
use crate::speed::{PrefillSpeed, PrefillThroughput, work};

/// Limits of the timestamps. No usable load sample is older.
const TIMESTAMPS_MAX: usize = 1024;
const TIMESTAMP_TTL: Duration = Duration::from_secs(10);

/// A prompt whose first token will not be seen is pending for this many times its predicted time.
const PATIENCE: f64 = 4.0;

/// The window of the moving average of [`InFlight::unheard`].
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
    pub conversation: Option<u64>,
    /// The prompt of the conversation's previous turn; 0 if there was none. The ledger sets it.
    pub continued_tokens: u32,
    /// The ledger keeps that of the conversation's first turn.
    pub shared: SharedPrefix,
    pub adapter: Option<AdapterId>,
    /// Its first token will be seen when it is generated.
    pub is_streamed: bool,
}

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

/// What recent traffic takes of one endpoint, for [`Demand`](crate::Demand).
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct Usage {
    pub(crate) live_tokens: f64,
    pub(crate) running_tokens: u64,
    pub(crate) work: WorkRates,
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
pub struct SentId {
    /// When its prompt stops being pending at the latest.
    deadline: Option<Instant>,
    number: u64,
    prompt_tokens: u32,
    context: Option<ContextId>,
    adapter: Option<AdapterId>,
}

#[derive(Debug, Clone, Copy)]
struct Prefill {
    tokens: u64,
    work: u64,
    sent_at: Instant,
    /// The time to its first token includes a transfer.
    fetches: bool,
}

/// What [`SentRequests::resume`] has found.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Resumed {
    /// Another request of the conversation is in flight at the endpoint.
    pub is_running: bool,
    /// A paused context of the conversation that has stopped counting there.
    pub replaced: Option<PreviousTurn>,
}

/// The requests at one endpoint. Those of other pickers are recorded late, with the times at which things
/// happened, so `now` may be earlier than in the call before.
#[derive(Debug, Default)]
pub struct SentRequests {
    requests: u32,
    context_tokens: u64,
    last_number: u64,
    sent: Timestamps,
    ended: Timestamps,
    prefills: BTreeMap<SentId, Prefill>,
    /// Sums over `prefills`.
    prefill_tokens: u64,
    prefill_work: u64,
    prefill_context_tokens: u64,
    /// When the endpoint began the oldest of `prefills`.
    computes_since: Option<Instant>,
    speed: PrefillSpeed,
    throughput: PrefillThroughput,
    conversations: Conversations,
    work: RecentWork,
    adapters: SentAdapters,
    /// [`InFlight::unheard`] at the time of the last news.
    unheard: Option<(f64, Instant)>,
}

impl SentRequests {
    /// A conversation's next request is about to be routed. Its context stops counting here, and
    /// counts again wherever the request is sent.
    pub fn resume(&mut self, conversation: u64, prompt_tokens: u32, now: Instant) -> Resumed {
        self.conversations.resume(conversation, prompt_tokens, now)
    }

    /// What is in flight, for a load that was sampled at `sampled_at`.
    pub fn in_flight(&mut self, sampled_at: Option<Instant>, now: Instant) -> InFlight {
        self.expire(now);
        self.conversations.weigh(now);

        let prefill_time = match self.computes_since {
            Some(since) if !self.prefills.is_empty() => now.duration_since(since),
            _ => Duration::ZERO,
        };

        InFlight {
            requests: self.requests,
            at_scrape: sampled_at.map_or(0, |moment| self.requests_at(moment)),
            since_scrape: sampled_at.map_or(0, |moment| self.sent.since(moment)),
            context_tokens: self.context_tokens,
            prefills: self.prefills.len() as u32,
            prefill_tokens: self.prefill_tokens,
            prefill_work: self.prefill_work,
            prefill_context_tokens: self.prefill_context_tokens,
            prefill_time,
            speed: self.speed,
            live_tokens: self.conversations.live_tokens,
            recent_tokens: self.conversations.recent_tokens,
            repeated_tokens: self.conversations.repeated_tokens,
            unheard: self.unheard_at(now),
        }
    }

    /// The conversations that are likely to go on, and [`InFlight::live_tokens`].
    pub fn conversations(&mut self, now: Instant) -> (u32, f64) {
        self.conversations.weigh(now);
        (self.conversations.likely(), self.conversations.live_tokens)
    }

    /// The context that a prompt most likely continues. Its request may still count as running,
    /// as when its end is reported late.
    pub(crate) fn previous_turn(
        &self,
        conversation: u64,
        prompt_tokens: u32,
    ) -> Option<PreviousTurn> {
        self.conversations
            .previous_turn(conversation, prompt_tokens)
    }

    /// What the cache must hold for that context to last until the prompt is computed.
    pub(crate) fn tokens_to_keep(&self, conversation: u64, prompt_tokens: u32) -> u64 {
        self.conversations
            .tokens_to_keep(conversation, prompt_tokens)
    }

    pub fn usage(&mut self, now: Instant) -> Usage {
        self.conversations.weigh(now);
        Usage {
            live_tokens: self.conversations.live_tokens,
            running_tokens: self.conversations.running_tokens,
            work: self.work.at(now),
            speed: self.speed,
            throughput: self.throughput,
        }
    }

    pub fn adapter(&self, adapter: AdapterId, reported: &Adapters) -> AdapterState {
        self.adapters.state(adapter, reported)
    }

    /// Whether no request has been in flight for `time`.
    pub fn is_idle_for(&self, time: Duration, now: Instant) -> bool {
        let is_old = |ended: &Instant| now.duration_since(*ended) >= time;
        self.requests == 0 && self.ended.0.back().is_none_or(is_old)
    }

    /// Counts a request from now until [`end`](Self::end).
    pub fn send(&mut self, policy: &Policy, request: &SentRequest, now: Instant) -> SentId {
        self.expire(now);
        if self.prefills.is_empty() {
            self.computes_since = self.computes_since.max(Some(now));
        }

        let prompt_tokens = request.prompt_tokens;
        let cached_tokens = request.cached_tokens.min(prompt_tokens);
        let prefill = Prefill {
            tokens: u64::from(prompt_tokens - cached_tokens),
            work: work(f64::from(cached_tokens), f64::from(prompt_tokens)) as u64,
            sent_at: now,
            fetches: request.fetched_tokens > 0,
        };
        self.prefill_tokens += prefill.tokens;
        self.prefill_work += prefill.work;
        self.prefill_context_tokens += u64::from(prompt_tokens);

        self.last_number += 1;
        let number = self.last_number;
        let deadline = if request.is_streamed {
            None
        } else {
            self.prefill_deadline(policy, now)
        };
        let context = request.conversation.map(|conversation| {
            self.conversations
                .begin((conversation, number), request, now)
        });
        let id = SentId {
            deadline,
            number,
            prompt_tokens,
            context,
            adapter: request.adapter,
        };
        self.prefills.insert(id, prefill);

        self.requests += 1;
        self.context_tokens += u64::from(prompt_tokens);
        self.sent.note(now);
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
    pub fn first_token(&mut self, id: SentId, now: Instant) {
        let since = self.computes_since;
        let Some(prefill) = self.remove_prefill(id, now) else {
            return;
        };
        if id.deadline.is_some() || prefill.fetches {
            return;
        }

        let begun_at = since.map_or(prefill.sent_at, |since| since.max(prefill.sent_at));
        let seconds = now.duration_since(begun_at).as_secs_f64();
        self.throughput = self.throughput.after(prefill.work as f64, seconds);
        if begun_at == prefill.sent_at {
            self.speed = self.speed.after(prefill.work as f64, seconds);
        }
    }

    /// The request's prompt is no longer pending, and its time says nothing about the endpoint.
    pub fn end_prefill(&mut self, id: SentId, now: Instant) {
        self.remove_prefill(id, now);
    }

    /// Call it once for each request.
    pub fn end(&mut self, id: SentId, now: Instant) {
        self.end_prefill(id, now);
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
    pub fn refuse(&mut self, id: SentId, now: Instant) {
        self.end_prefill(id, now);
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

    /// When the endpoint has surely computed all pending prompts.
    fn prefill_deadline(&self, policy: &Policy, now: Instant) -> Option<Instant> {
        let seconds = self.prefill_work as f64 * self.speed.token_seconds(policy);
        let patience = Duration::try_from_secs_f64(PATIENCE * seconds).ok()?;
        now.checked_add(patience)
    }

    fn remove_prefill(&mut self, id: SentId, now: Instant) -> Option<Prefill> {
        let prefill = self.prefills.remove(&id)?;
        self.prefill_tokens -= prefill.tokens;
        self.prefill_work -= prefill.work;
        self.prefill_context_tokens -= u64::from(id.prompt_tokens);
        self.computes_since = self.computes_since.max(Some(now));
        Some(prefill)
    }

    /// Ends the prefills whose deadline has passed. Ids sort by deadline, those without one first.
    fn expire(&mut self, now: Instant) {
        let last_due = SentId {
            deadline: Some(now),
            number: u64::MAX,
            prompt_tokens: 0,
            context: None,
            adapter: None,
        };
        while let Some((id, _)) = self.prefills.range(..last_due).next_back()
            && id.deadline.is_some()
        {
            self.remove_prefill(*id, now);
        }
    }
}

/// Recent timestamps, oldest first.
#[derive(Debug, Default)]
struct Timestamps(VecDeque<Instant>);

impl Timestamps {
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
