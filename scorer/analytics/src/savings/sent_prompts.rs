//! Finds how much of a prompt's text was sent before, and where it first differs from earlier
//! prompts. This helps to explain a cache miss.
//!
//! Prompts are compared by their checkpoints, which are hashes at certain places in the text.
//! Between checkpoints, tokens are estimated from bytes.

use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::mem;
use std::time::{Duration, Instant};

use hashbrown::HashMap;
use proto_api::v1::prefix_trace::Obstacle;
use proto_api::v1::{Decision, DecisionResult, RequestTokens};
use proto_api::{PromptCheckpoint, PromptPart};

use super::reasons::CacheMissReason;

/// The checkpoints of one generation. Both generations together take at most 44 MB.
const CHECKPOINTS_MAX: usize = 450_000;

/// An engine's events are in the index after this time.
const EVENTS_DELAY_MS: u32 = 2_000;

/// The checkpoints of the prompts that engines have computed. The older half is dropped at once.
#[derive(Debug, Default)]
pub(crate) struct SentPrefixHistory {
    /// The newer one first.
    generations: [PrefixHistoryGeneration; 2],
}

#[derive(Debug, Default)]
struct PrefixHistoryGeneration {
    began: Option<Instant>,
    prefixes: HashMap<u64, PrefixUsage>,
    /// When each text was first sent.
    texts: HashMap<u32, Time>,
}

/// The low bits of Unix time in milliseconds, by a picker's clock.
type Time = u32;

/// `None` if `earlier` is later. Requests end, and are reported, in another order than they began.
fn since(earlier: Time, now: Time) -> Option<u32> {
    u32::try_from(now.wrapping_sub(earlier).cast_signed()).ok()
}

/// The requests with one prefix.
#[derive(Debug, Clone, Copy)]
pub(super) struct PrefixUsage {
    first: Time,
    /// Of the last request.
    began: Time,
    ended: Time,
    tokens: u32,
    /// An engine has counted `tokens`.
    is_counted: bool,
    /// The prefix was a whole prompt, and no other has continued it yet.
    is_open: bool,
    reply_tokens: u16,
    /// A hash of the address of the engine that computed the prompt.
    engine: u16,
    coverage: IndexCoverage,
    /// The engine has computed the whole prompt, which was neither truncated nor abandoned.
    is_computed: bool,
}

/// What the index knew of the cache of the engine that computed a prompt.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum IndexCoverage {
    Complete,
    Learning,
    Unknown,
}

/// One prompt beside the longest prefix of it that was sent before.
pub(super) struct SentPrefixMatch<'a> {
    /// What the request leaves at its last checkpoint.
    own: PrefixUsage,
    begins_with_tools: bool,
    /// The last checkpoint of the known prefix.
    known: Option<(&'a PromptCheckpoint, PrefixUsage)>,
    /// The checkpoints after that prefix.
    checkpoints: &'a [PromptCheckpoint],
    /// The tokens up to the known prefix's end, then up to each checkpoint.
    tokens: Vec<u32>,
}

impl SentPrefixHistory {
    /// How far back prompts are known. An older one counts as new.
    pub(crate) fn remembered(&self, now: Instant) -> Duration {
        let generations = self.generations.iter();
        let began = generations.filter_map(|generation| generation.began).min();
        began.map_or(Duration::ZERO, |began| now - began)
    }

    /// The last checkpoint whose prefix an earlier request had, as its index and its use. Searches
    /// from the end, so that a long conversation costs no more than its new turn.
    fn longest_known(
        &self,
        checkpoints: &[PromptCheckpoint],
        began: Time,
    ) -> Option<(usize, PrefixUsage)> {
        for (index, checkpoint) in checkpoints.iter().enumerate().rev() {
            let mut generations = self.generations.iter();
            let used = generations.find_map(|known| known.prefixes.get(&checkpoint.prefix));
            if let Some(used) = used
                && since(used.first, began).is_some()
            {
                return Some((index, *used));
            }
        }
        None
    }

    /// `None` if the request has no valid checkpoints.
    pub(super) fn compare<'a>(
        &self,
        all: &'a [PromptCheckpoint],
        own: PrefixUsage,
    ) -> Option<SentPrefixMatch<'a>> {
        if all.is_empty() || !all.is_sorted_by_key(|checkpoint| checkpoint.end) {
            return None;
        }

        let (known, checkpoints) = match self.longest_known(all, own.began) {
            Some((index, used)) => (Some((&all[index], used)), &all[index + 1..]),
            None => (None, all),
        };

        let known_bytes = known.map_or(0, |(checkpoint, _)| checkpoint.end);
        let known_tokens = match known {
            _ if checkpoints.is_empty() => own.tokens,
            Some((_, used)) => used.tokens.min(own.tokens),
            None => 0,
        };

        // The remaining tokens are spread evenly over the remaining bytes.
        let rest_tokens = own.tokens - known_tokens;
        let rest_bytes = checkpoints.last().map_or(0, |last| last.end - known_bytes);
        let estimated = checkpoints.iter().map(|checkpoint| {
            known_tokens + scaled(rest_tokens, checkpoint.end - known_bytes, rest_bytes)
        });
        Some(SentPrefixMatch {
            own,
            begins_with_tools: all[0].part == PromptPart::Tool,
            known,
            checkpoints,
            tokens: [known_tokens].into_iter().chain(estimated).collect(),
        })
    }

    /// The tokens after `sent` whose text earlier prompts had. Two of three neighbouring checkpoints
    /// must be known, because unrelated prompts often share a closing sentence.
    pub(super) fn repeated(&self, prompt: &SentPrefixMatch<'_>, sent: u32) -> u32 {
        // A client that continues a whole prompt has only appended, whatever the new turn quotes.
        let has_appended = prompt.known.is_some_and(|(_, used)| used.is_open);
        if has_appended || prompt.checkpoints.len() < 2 {
            return 0;
        }

        let is_known = |checkpoint: &PromptCheckpoint| {
            self.generations
                .iter()
                .filter_map(|generation| generation.texts.get(&checkpoint.text))
                .any(|first_sent| since(*first_sent, prompt.own.began).is_some())
        };
        let known: Vec<_> = prompt.checkpoints.iter().map(is_known).collect();

        let mut tokens = 0;
        for index in 0..known.len() {
            let neighbours = known[index.saturating_sub(1)..].iter().take(3);
            if neighbours.filter(|is_known| **is_known).count() >= 2 {
                tokens += prompt.tokens[index + 1].max(sent) - prompt.tokens[index].max(sent);
            }
        }
        tokens
    }

    pub(super) fn remember(&mut self, prompt: &SentPrefixMatch<'_>, now: Instant) {
        let generation = self.writable_generation(now);
        let whole_prompt = prompt.own;
        let inner = PrefixUsage {
            is_counted: false,
            is_open: false,
            ..whole_prompt
        };

        if let Some((checkpoint, earlier)) = prompt.known {
            let used = if prompt.checkpoints.is_empty() {
                PrefixUsage {
                    first: earlier.first,
                    ..whole_prompt
                }
            } else {
                PrefixUsage {
                    first: earlier.first,
                    tokens: earlier.tokens,
                    is_counted: earlier.is_counted,
                    ..inner
                }
            };
            generation.prefixes.insert(checkpoint.prefix, used);
        }

        for (checkpoint, number) in prompt.checkpoints.iter().zip(1..) {
            let used = if number == prompt.checkpoints.len() {
                whole_prompt
            } else {
                let tokens = prompt.tokens[number];
                PrefixUsage { tokens, ..inner }
            };
            generation.prefixes.insert(checkpoint.prefix, used);
            let first_sent = generation.texts.entry(checkpoint.text);
            first_sent.or_insert(whole_prompt.began);
        }
    }

    /// The newer generation. When it is full, it becomes the older one.
    fn writable_generation(&mut self, now: Instant) -> &mut PrefixHistoryGeneration {
        let [newer, older] = &mut self.generations;
        if newer.prefixes.len().max(newer.texts.len()) >= CHECKPOINTS_MAX {
            mem::swap(newer, older);
            newer.prefixes.clear();
            newer.texts.clear();
            newer.began = None;
        }

        newer.began.get_or_insert(now);
        newer
    }
}

impl PrefixUsage {
    pub(super) fn of_request(
        decision: &Decision,
        result: &DecisionResult,
        tokens: RequestTokens,
        obstacle: Obstacle,
    ) -> Self {
        let began = decision.decided_at_ms as Time;
        let duration_us = result.duration_us.unwrap_or(0);
        let running_us = duration_us.saturating_sub(decision.queue_us.unwrap_or(0));

        let engine = decision.prefill.as_ref().unwrap_or(&result.served_by);
        let has_answered = result.complete || result.first_token_us.is_some();
        let coverage = if decision.learning {
            IndexCoverage::Learning
        } else if decision.has_exact_events {
            IndexCoverage::Complete
        } else {
            IndexCoverage::Unknown
        };

        Self {
            first: began,
            began,
            ended: began.wrapping_add((running_us / 1000) as Time),
            tokens: tokens.prompt,
            is_counted: result.prompt_tokens.is_some(),
            is_open: true,
            reply_tokens: u16::try_from(tokens.completion).unwrap_or(u16::MAX),
            engine: BuildHasherDefault::<DefaultHasher>::new().hash_one(engine) as u16,
            coverage,
            is_computed: has_answered && obstacle != Obstacle::Truncated,
        }
    }
}

impl SentPrefixMatch<'_> {
    /// The time since the last request with the known prefix began.
    pub(super) fn age_ms(&self) -> u32 {
        let age = self
            .earlier()
            .and_then(|earlier| since(earlier.began, self.own.began));
        age.unwrap_or(0)
    }

    /// The time since that request ended. `None` if it had not.
    pub(super) fn unused_ms(&self) -> Option<u32> {
        since(self.earlier()?.ended, self.own.began)
    }

    /// Whether another engine was still at work on the known prefix.
    pub(super) fn is_running_elsewhere(&self) -> bool {
        self.was_sent_elsewhere() && self.unused_ms().is_none()
    }

    pub(super) fn was_sent_elsewhere(&self) -> bool {
        self.earlier()
            .is_some_and(|earlier| earlier.engine != self.own.engine)
    }

    /// Whether the known prefix was computed by an engine whose cache the index had not learned yet.
    pub(super) fn was_computed_while_learning(&self) -> bool {
        self.earlier().is_some_and(|earlier| {
            earlier.is_computed && earlier.coverage == IndexCoverage::Learning
        })
    }

    /// Whether an engine with exact events has computed the known prefix. An engine's events are
    /// unknown at its first request, and known at its next.
    pub(super) fn was_indexed(&self) -> bool {
        self.earlier().is_some_and(|earlier| {
            let is_known_since =
                earlier.engine == self.own.engine && self.own.coverage == IndexCoverage::Complete;
            earlier.is_computed && (earlier.coverage == IndexCoverage::Complete || is_known_since)
        })
    }

    /// Whether the known prefix's blocks would be in the index by now, or else a hit at this engine.
    pub(super) fn had_time_for_events(&self) -> bool {
        let is_same_engine = self
            .earlier()
            .is_some_and(|earlier| earlier.engine == self.own.engine);
        self.unused_ms()
            .is_some_and(|unused_ms| is_same_engine || unused_ms >= EVENTS_DELAY_MS)
    }

    pub(super) fn is_chat(&self) -> bool {
        self.known
            .is_some_and(|(checkpoint, _)| checkpoint.part != PromptPart::Text)
    }

    /// Whether the tools are known, and the system text differs in any place.
    pub(super) fn differs_after_tools(&self) -> bool {
        self.begins_with_tools && self.changed_part() == CacheMissReason::SystemText
    }

    /// The length of the known prefix. It is an estimate unless that prefix was a whole prompt.
    pub(super) fn known_tokens(&self) -> u32 {
        self.tokens[0]
    }

    /// The whole blocks that an engine has had; `held` where the difference is within the error.
    /// `is_exact` says that `held` is no estimate from the text.
    pub(super) fn sent_before(&self, held: u32, block: u32, is_exact: bool) -> u32 {
        let Some((checkpoint, used)) = self.known else {
            return held;
        };

        let mut sent = self.tokens[0];
        let surely_sent = if used.is_counted && is_exact {
            sent
        } else {
            // Three quarters of the estimate, with at least four bytes for a token.
            sent.min(checkpoint.end / 4) / 4 * 3
        };
        // A template may end a prompt with tokens that the next turn lacks.
        if held.saturating_add(block.saturating_mul(2)) >= surely_sent {
            return held;
        }

        if used.is_open {
            // The reply counts if it came back, which a model's reasoning does not.
            let part_end = self.checkpoints.iter().position(|next| next.ends_part);
            let next_part = part_end.map_or(0, |index| self.tokens[index + 1] - sent);
            let reply = u32::from(used.reply_tokens);
            if next_part >= reply / 2 {
                sent += reply;
            }
        } else if !checkpoint.ends_part
            && let Some(next) = self.tokens.get(1)
        {
            // The prompts part somewhere between the two checkpoints.
            sent = sent.midpoint(*next);
        }

        let whole_blocks = sent.min(self.own.tokens - 1) / block * block;
        whole_blocks.max(held)
    }

    /// Where the known text ends in this prompt, in which it may have become shorter after `start`.
    pub(super) fn end_of_known_text(&self, start: u32) -> u32 {
        let (Some((known, earlier)), Some(last)) = (self.known, self.checkpoints.last()) else {
            return self.tokens[0];
        };
        let prompt = self.own.tokens;

        // The new text has as many tokens for each byte as the known text had.
        let new_tokens = scaled(earlier.tokens, last.end - known.end, known.end);
        let before_new_text = prompt.saturating_sub(new_tokens);

        // That is too little if the new text has lost its reasoning too. Then both shrank alike.
        let start_byte = scaled(known.end, start, earlier.tokens).min(known.end);
        let shrunk = scaled(
            prompt - start,
            known.end - start_byte,
            last.end - start_byte,
        );

        let end = if before_new_text > start {
            before_new_text
        } else {
            start + shrunk
        };
        end.min(self.tokens[0])
    }

    /// The part in which the prompt leaves the known prefix.
    pub(super) fn changed_part(&self) -> CacheMissReason {
        match self.checkpoints.first().map(|checkpoint| checkpoint.part) {
            Some(PromptPart::Tool) => CacheMissReason::Tools,
            Some(PromptPart::System) => CacheMissReason::SystemText,
            _ => CacheMissReason::Messages,
        }
    }

    /// Names the parts between the known prefix and the first checkpoint after it.
    pub(super) fn describe_change(&self) -> Option<String> {
        let next = self.checkpoints.first()?;
        let name = match next.part {
            PromptPart::Text => return Some(format!("about token {}", self.tokens[0])),
            PromptPart::System => return Some("the system text".to_owned()),
            PromptPart::Tool => "tool",
            PromptPart::Message => "message",
        };

        // Tools and messages are numbered separately, each from 1.
        let is_tool = |checkpoint: &PromptCheckpoint| checkpoint.part == PromptPart::Tool;
        let first = match self.known {
            Some((known, _)) if is_tool(known) == is_tool(next) => {
                known.number.saturating_add(known.ends_part.into())
            }
            _ => 1,
        };
        Some(match next.number {
            last if last > first => format!("one of {name}s {first} to {last}"),
            last => format!("{name} {last}"),
        })
    }

    fn earlier(&self) -> Option<PrefixUsage> {
        self.known.map(|(_, earlier)| earlier)
    }
}

/// `amount` times `part / whole`.
fn scaled(amount: u32, part: u32, whole: u32) -> u32 {
    let scaled = u64::from(amount) * u64::from(part) / u64::from(whole.max(1));
    u32::try_from(scaled).unwrap_or(u32::MAX)
}
