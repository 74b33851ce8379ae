//! The conversations whose last request went to one endpoint.
//!
//! An agent that runs a tool has no request in flight, yet needs its context again in seconds. No
//! client says that a conversation is over, so one counts until its pause is unusually long.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::time::{Duration, Instant};

use hashbrown::HashMap;

use super::{
    ConversationHash, FoundConversation, PreviousTurn, ResumedConversation, SentRequest,
    SharedPrefix,
};
use crate::candidate::PrefixSharing;

/// After this many usual pauses, a conversation counts half.
const PAUSES_ALIVE: f64 = 3.5;

/// The usual pause counts as at least this long, whatever some fast clients do.
const PAUSE_SECONDS_MIN: f64 = 10.0;

/// A conversation is forgotten after this many times as long.
const FORGOTTEN_AFTER: f64 = 3.0;

/// The usual pause until some have been seen, and how many pauses that guess is worth.
const FIRST_PAUSE_SECONDS: f64 = 30.0;
const FIRST_PAUSES: f64 = 5.0;

/// The window of the moving averages, in requests.
const WINDOW: f64 = 100.0;

/// At this many conversations the oldest is forgotten.
const CONVERSATIONS_MAX: usize = 1024;

/// One search of a full table finds this many of the oldest, because every pick waits for the search.
const OLDEST_LISTED: usize = 64;

/// How often the weights follow the time.
const WEIGHING_INTERVAL: Duration = Duration::from_secs(2);

/// A conversation's id, and the number of a request. One id may have several contexts: side requests,
/// sub-agents, or all users of an application.
pub(crate) type ContextId = (ConversationHash, u64);

#[derive(Debug, Clone, Copy)]
struct LiveConversation {
    tokens: u32,
    shared: SharedPrefix,
    /// The chance that the conversation goes on.
    chance: f64,
    begun_at: Instant,
    /// When its request began or ended.
    seen_at: Instant,
    is_paused: bool,
    is_later_turn: bool,
}

/// What the contexts with one [`SharedPrefix`] add up to.
#[derive(Debug, Clone, Copy, Default)]
struct SharedPrefixTotals {
    live_tokens: f64,
    /// The least that any of them shares.
    tokens: u32,
    users: f64,
}

impl LiveConversation {
    /// Whether a prompt may be the next turn. A much shorter one is a side request, such as for a title.
    fn may_grow_into(&self, prompt_tokens: u32) -> bool {
        self.tokens <= prompt_tokens.saturating_mul(2)
    }

    /// Its part of the live tokens, without the shared prefix.
    fn own_tokens(&self) -> f64 {
        self.chance * f64::from(self.tokens - self.shared.tokens)
    }

    /// Its part of [`PrefixSharing`]. A burst of first requests does not show that a prefix will be used again.
    fn weight_as_user(&self) -> f64 {
        if self.is_paused || self.is_later_turn {
            self.chance
        } else {
            0.0
        }
    }

    fn running_tokens(&self) -> u64 {
        if self.is_paused {
            return 0;
        }
        u64::from(self.tokens - self.shared.tokens)
    }

    fn as_previous_turn(&self) -> PreviousTurn {
        PreviousTurn {
            tokens: self.tokens,
            shared: self.shared,
        }
    }
}

fn ids_of(conversation: ConversationHash) -> RangeInclusive<ContextId> {
    (conversation, 0)..=(conversation, u64::MAX)
}

#[derive(Debug)]
pub(crate) struct LiveConversations {
    contexts: BTreeMap<ContextId, LiveConversation>,
    /// The next contexts to forget, the oldest last. One that has been seen since is passed over.
    oldest: Vec<(Instant, ContextId)>,
    /// By hash. A prefix that is no longer used counts until the next weighing.
    prefixes: HashMap<u64, SharedPrefixTotals>,
    /// [`PrefixSharing::conversations`] at the last weighing.
    all_users: f64,
    /// The sum over `contexts` and `prefixes`.
    pub(crate) live_tokens: f64,
    /// The contexts whose requests are in flight, without their shared prefixes.
    pub(crate) running_tokens: u64,
    weighed_at: Option<Instant>,
    /// The mean time until a conversation goes on.
    pause_seconds: f64,
    pauses: f64,
    /// Moving sums of prompts' tokens, and of those that some endpoint held.
    pub(crate) recent_tokens: f64,
    pub(crate) repeated_tokens: f64,
}

impl Default for LiveConversations {
    fn default() -> Self {
        Self {
            contexts: BTreeMap::new(),
            oldest: Vec::new(),
            prefixes: HashMap::new(),
            all_users: 0.0,
            live_tokens: 0.0,
            running_tokens: 0,
            weighed_at: None,
            pause_seconds: FIRST_PAUSE_SECONDS,
            pauses: FIRST_PAUSES,
            recent_tokens: 0.0,
            repeated_tokens: 0.0,
        }
    }
}

impl LiveConversations {
    pub(crate) fn find(
        &self,
        conversation: ConversationHash,
        prompt_tokens: u32,
        now: Instant,
    ) -> FoundConversation {
        let paused = self.replaced_by(conversation, prompt_tokens, now);
        FoundConversation {
            is_running: self.is_running(conversation),
            paused_tokens: paused.map(|(_, context)| context.own_tokens()),
        }
    }

    /// Removes the paused context that a new prompt of the conversation most likely replaces.
    pub(crate) fn resume(
        &mut self,
        conversation: ConversationHash,
        prompt_tokens: u32,
        now: Instant,
    ) -> ResumedConversation {
        let is_running = self.is_running(conversation);

        let Some((id, context)) = self.replaced_by(conversation, prompt_tokens, now) else {
            return ResumedConversation {
                is_running,
                replaced: None,
            };
        };

        if !is_running {
            let pause = now.duration_since(context.seen_at).as_secs_f64();
            self.pauses = (self.pauses + 1.0).min(WINDOW);
            self.pause_seconds += (pause - self.pause_seconds) / self.pauses;
        }
        self.remove(id);
        ResumedConversation {
            is_running,
            replaced: Some(context.as_previous_turn()),
        }
    }

    pub(crate) fn previous_turn(
        &self,
        conversation: ConversationHash,
        prompt_tokens: u32,
    ) -> Option<PreviousTurn> {
        let context = self.continued_by(conversation, prompt_tokens);
        context.map(LiveConversation::as_previous_turn)
    }

    /// What a cache must hold for a context to last until its next turn is computed: the context itself,
    /// those that have been used since, and those whose requests come first. Linear in the contexts.
    pub(crate) fn tokens_to_keep(&self, conversation: ConversationHash, prompt_tokens: u32) -> u64 {
        let Some(kept) = self.continued_by(conversation, prompt_tokens) else {
            return 0;
        };

        let is_newer =
            |other: &&LiveConversation| !other.is_paused || other.seen_at >= kept.seen_at;
        let newer = self.contexts.values().filter(is_newer);
        let own_tokens = newer.map(|context| u64::from(context.tokens - context.shared.tokens));
        own_tokens.sum::<u64>() + u64::from(kept.shared.tokens)
    }

    fn is_running(&self, conversation: ConversationHash) -> bool {
        let mut contexts = self.contexts.range(ids_of(conversation));
        contexts.any(|(_, context)| !context.is_paused)
    }

    fn continued_by(
        &self,
        conversation: ConversationHash,
        prompt_tokens: u32,
    ) -> Option<&LiveConversation> {
        self.contexts
            .range(ids_of(conversation))
            .map(|(_, context)| context)
            .filter(|context| context.may_grow_into(prompt_tokens))
            .min_by_key(|context| context.tokens.abs_diff(prompt_tokens))
    }

    fn replaced_by(
        &self,
        conversation: ConversationHash,
        prompt_tokens: u32,
        now: Instant,
    ) -> Option<(ContextId, LiveConversation)> {
        self.contexts
            .range(ids_of(conversation))
            .filter(|(_, context)| context.is_paused && context.seen_at <= now)
            .filter(|(_, context)| context.may_grow_into(prompt_tokens))
            .min_by_key(|(_, context)| context.tokens.abs_diff(prompt_tokens))
            .map(|(id, context)| (*id, *context))
    }

    pub(crate) fn note_prompt(&mut self, prompt_tokens: u32, repeated_tokens: u32) {
        let kept = 1.0 - 1.0 / WINDOW;
        self.recent_tokens = kept * self.recent_tokens + f64::from(prompt_tokens);
        self.repeated_tokens = kept * self.repeated_tokens + f64::from(repeated_tokens);
    }

    pub(crate) fn begin(
        &mut self,
        id: ContextId,
        request: &SentRequest,
        now: Instant,
    ) -> ContextId {
        // Only weighing drops the prefixes of ended contexts, and a standby picker never asks for it.
        if self.prefixes.len() >= 2 * CONVERSATIONS_MAX {
            self.weigh(now);
        }

        while self.contexts.len() >= CONVERSATIONS_MAX {
            let Some((seen_at, oldest)) = self.oldest.pop() else {
                self.list_oldest();
                continue;
            };
            let is_unchanged = |context: &LiveConversation| context.seen_at == seen_at;
            if self.contexts.get(&oldest).is_some_and(is_unchanged) {
                self.remove(oldest);
            }
        }

        let context = LiveConversation {
            tokens: request.prompt_tokens,
            shared: SharedPrefix {
                tokens: request.shared.tokens.min(request.prompt_tokens),
                ..request.shared
            },
            chance: 1.0,
            begun_at: now,
            seen_at: now,
            is_paused: false,
            is_later_turn: request.continued_tokens > 0,
        };
        self.contexts.insert(id, context);
        self.running_tokens += context.running_tokens();
        self.live_tokens += context.own_tokens() + add_prefix(&mut self.prefixes, &context, 0.0);
        id
    }

    /// The table must be full.
    fn list_oldest(&mut self) {
        let contexts = self.contexts.iter();
        let mut all = Vec::from_iter(contexts.map(|(id, context)| (context.seen_at, *id)));

        let (oldest, ..) = all.select_nth_unstable(OLDEST_LISTED);
        oldest.sort_unstable();
        self.oldest.extend(oldest.iter().rev());
    }

    pub(crate) fn pause(&mut self, id: ContextId, now: Instant) {
        let Some(context) = self.contexts.get_mut(&id) else {
            return;
        };
        self.running_tokens -= context.running_tokens();
        context.seen_at = now;
        context.is_paused = true;

        // Another picker's update may come when the conversation's next turn has already begun.
        let ended = *context;
        let is_next_turn =
            |other: &LiveConversation| other.begun_at > now && ended.may_grow_into(other.tokens);
        let mut others = self.contexts.range(ids_of(id.0));
        if others.any(|(_, other)| is_next_turn(other)) {
            self.remove(id);
        }
    }

    pub(crate) fn remove(&mut self, id: ContextId) {
        if let Some(context) = self.contexts.remove(&id) {
            self.live_tokens = (self.live_tokens - context.own_tokens()).max(0.0);
            self.running_tokens -= context.running_tokens();
        }
    }

    /// Contexts that are more likely to be used again than not.
    pub(crate) fn likely(&self) -> u32 {
        let is_likely = |context: &&LiveConversation| context.chance > 0.5;
        self.contexts.values().filter(is_likely).count() as u32
    }

    pub(crate) fn sharing(&self, hash: u64) -> PrefixSharing {
        let prefix = self.prefixes.get(&hash).copied().unwrap_or_default();
        PrefixSharing {
            tokens: prefix.tokens,
            users: prefix.users,
            conversations: self.all_users,
        }
    }

    /// Brings `live_tokens` and the users of prefixes up to date.
    pub(crate) fn weigh(&mut self, now: Instant) {
        let is_recent = |weighed_at: Instant| now.duration_since(weighed_at) < WEIGHING_INTERVAL;
        if self.weighed_at.is_some_and(is_recent) {
            return;
        }
        self.weighed_at = Some(now);

        let alive_seconds = PAUSES_ALIVE * self.pause_seconds.max(PAUSE_SECONDS_MIN);
        self.live_tokens = 0.0;
        self.all_users = 0.0;
        self.prefixes.clear();
        self.contexts.retain(|_, context| {
            let age = if context.is_paused {
                now.duration_since(context.seen_at).as_secs_f64() / alive_seconds
            } else {
                0.0
            };
            if age >= FORGOTTEN_AFTER {
                return false;
            }

            context.chance = 1.0 / (1.0 + age.powi(4));
            let users = context.weight_as_user();
            self.all_users += users;
            self.live_tokens +=
                context.own_tokens() + add_prefix(&mut self.prefixes, context, users);
            true
        });
    }
}

/// Counts a context's shared prefix, and returns the live tokens that no other context had brought.
fn add_prefix(
    prefixes: &mut HashMap<u64, SharedPrefixTotals>,
    context: &LiveConversation,
    users: f64,
) -> f64 {
    if context.shared.tokens == 0 {
        return 0.0;
    }

    let SharedPrefix { hash, tokens } = context.shared;
    let prefix = prefixes.entry(hash).or_insert_with(|| SharedPrefixTotals {
        tokens,
        ..SharedPrefixTotals::default()
    });
    prefix.tokens = prefix.tokens.min(tokens);
    prefix.users += users;

    let added = (context.chance * f64::from(tokens) - prefix.live_tokens).max(0.0);
    prefix.live_tokens += added;
    added
}
