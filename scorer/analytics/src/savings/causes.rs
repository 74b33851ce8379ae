//! Gives each computed token of a request its cause, by comparing its marks with earlier prompts'.
//!
//! ```text
//!  | cached | held elsewhere | evicted | changed, or new                    |
//!           ^ by the engine  ^ by the  ^ the longest prefix that was sent before
//!                              picker
//! ```
//! After that prefix, text that was sent before is *changed*: it only follows something else now.
//! Between marks, tokens are estimated from bytes.

use std::mem;
use std::time::{Duration, Instant};

use hashbrown::HashMap;
use proto_api::v1::{Causes, Decision, DecisionResult};
use proto_api::{PromptCheckpoint, PromptPart};

use super::CAUSES;
use super::tally::{Sum, Tally};

/// The marks of one generation. Both generations together take at most 44 MB.
const MARKS_MAX: usize = 450_000;

/// Where the engines' block size is unknown.
const BLOCK_TOKENS: u32 = 64;

/// The marks of the prompts that engines have computed. The older half is dropped at once.
#[derive(Debug, Default)]
pub(crate) struct PromptHistory {
    /// The newer one first.
    generations: [Generation; 2],
}

#[derive(Debug, Default)]
struct Generation {
    began: Option<Instant>,
    prefixes: HashMap<u64, Use>,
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
struct Use {
    first: Time,
    /// Of the last request.
    began: Time,
    ended: Time,
    tokens: u32,
    /// An engine has counted `tokens`.
    is_counted: bool,
    /// The prefix was a whole prompt, and no other has continued it yet.
    is_open: bool,
    reply_tokens: u32,
}

/// A request that an engine has answered. Numbers are tokens from the start of the prompt.
struct Answered<'a> {
    marks: &'a [PromptCheckpoint],
    prompt: u32,
    cached: u32,
    /// What another endpoint held, if that is more than the picker expected of the chosen one.
    elsewhere: u32,
    block: u32,
    /// `cached` is no estimate from the text.
    is_exact: bool,
    /// What the request leaves at its last mark.
    own: Use,
}

/// The marks after the longest known prefix.
struct Rest<'a> {
    known: Option<(&'a PromptCheckpoint, Use)>,
    marks: &'a [PromptCheckpoint],
    /// The tokens up to the known prefix's end, then up to each mark.
    tokens: Vec<u32>,
}

pub(super) fn tokens(causes: &Causes) -> [u32; CAUSES.len()] {
    [
        causes.new,
        causes.held_elsewhere,
        causes.evicted,
        causes.changed,
    ]
}

impl PromptHistory {
    /// Explains a request that has ended, counts it, and remembers its `marks`. `None` without
    /// marks, and if no engine of this cluster has computed the prompt.
    pub(crate) fn explain(
        &mut self,
        decision: &Decision,
        marks: &[u8],
        model: &str,
        tally: &Tally,
        now: Instant,
    ) -> Option<Causes> {
        let (result, marks) = (decision.result.as_ref()?, PromptCheckpoint::unpack(marks));
        let request = Answered::of(decision, result, &marks)?;
        let rest = self.rest_of(&request);
        let causes = self.causes(&request, &rest, decision.eligible > 1);
        self.remember(&request, &rest, now);
        tally.add(model, now, |sums| {
            sums[Sum::Requests] += 1;
            sums[Sum::Prompt] += u64::from(request.prompt);
            sums[Sum::Cached] += u64::from(request.cached);
            let place = match rest.marks.first().map(|mark| mark.part) {
                Some(PromptPart::Tool) => Sum::ChangedInTools,
                Some(PromptPart::System) => Sum::ChangedInSystem,
                _ => Sum::ChangedInMessages,
            };
            let each = tokens(&causes);
            for (at, (.., sum)) in CAUSES.iter().enumerate() {
                sums[*sum] += u64::from(each[at]);
                if each[at] > 0 && each.iter().all(|other| *other <= each[at]) {
                    let of = if matches!(sum, Sum::Changed) {
                        place
                    } else {
                        *sum
                    };
                    sums.examples[of as usize].clone_from(&decision.request_id);
                }
            }
            sums[place] += u64::from(causes.changed);
            if let Some(ms) = causes.unused_ms {
                sums[Sum::UnusedTokens] += u64::from(causes.evicted);
                sums[Sum::UnusedTokenSeconds] += u64::from(causes.evicted) * u64::from(ms) / 1000;
            }
        });
        Some(causes)
    }

    /// How far back prompts are known. An older one counts as new.
    pub(crate) fn remembered(&self, now: Instant) -> Duration {
        let began = self.generations.iter().filter_map(|it| it.began).min();
        began.map_or(Duration::ZERO, |began| now - began)
    }

    /// Searches from the end, so that a long conversation costs no more than its new turn.
    fn rest_of<'a>(&self, request: &Answered<'a>) -> Rest<'a> {
        let (marks, prompt) = (request.marks, request.prompt);
        let known = marks.iter().enumerate().rev().find_map(|(at, mark)| {
            let mut generations = self.generations.iter();
            let used = generations.find_map(|it| it.prefixes.get(&mark.prefix))?;
            since(used.first, request.own.began).map(|_| (at, *used))
        });
        let (from, start) = known.map_or((0, 0), |(at, used)| (marks[at].end, used.tokens));
        let rest = &marks[known.map_or(0, |(at, _)| at + 1)..];
        let start = if rest.is_empty() {
            prompt
        } else {
            start.min(prompt)
        };
        let bytes = rest.last().map_or(0, |last| last.end - from);
        let at = |mark: &PromptCheckpoint| start + scaled(prompt - start, mark.end - from, bytes);
        Rest {
            known: known.map(|(at, used)| (&marks[at], used)),
            marks: rest,
            tokens: [start].into_iter().chain(rest.iter().map(at)).collect(),
        }
    }

    fn causes(&self, request: &Answered<'_>, rest: &Rest<'_>, has_others: bool) -> Causes {
        let held = request.cached.max(request.elsewhere);
        let sent = rest.sent_before(request, held);
        let mut causes = Causes {
            held_elsewhere: held - request.cached,
            changed: self.repeated(rest, sent, request.own.began),
            ..Causes::default()
        };
        causes.new = request.prompt - sent - causes.changed;
        if let Some((_, used)) = rest.known.filter(|_| sent > held) {
            let unused = since(used.ended, request.own.began);
            let is_running = unused.is_none() && since(used.began, request.own.began).is_some();
            let leaves_system =
                rest.marks.first().map(|mark| mark.part) == Some(PromptPart::System);
            if leaves_system && request.marks[0].part == PromptPart::Tool {
                // Tools are hashed first, but many templates put them after the system text.
                causes.changed += sent - held;
            } else if is_running && has_others {
                // Another picker had just sent the prefix to another engine.
                causes.held_elsewhere += sent - held;
            } else {
                (causes.evicted, causes.unused_ms) = (sent - held, unused);
            }
        }
        causes.changed_at = rest.place().filter(|_| causes.changed > 0);
        causes
    }

    /// The tokens after `sent` whose text earlier prompts had. Two of three neighbouring marks must
    /// be known, because unrelated prompts often share a closing sentence.
    fn repeated(&self, rest: &Rest<'_>, sent: u32, now: Time) -> u32 {
        // The client has only appended, whatever the new turn quotes.
        if rest.known.is_some_and(|(_, used)| used.is_open) || rest.marks.len() < 2 {
            return 0;
        }
        let is_known = |mark: &PromptCheckpoint| {
            let mut firsts = self
                .generations
                .iter()
                .filter_map(|it| it.texts.get(&mark.text));
            firsts.any(|first| since(*first, now).is_some())
        };
        let known: Vec<_> = rest.marks.iter().map(is_known).collect();
        let is_repeated = |at: &usize| {
            let neighbours = known[at.saturating_sub(1)..].iter().take(3);
            neighbours.filter(|is| **is).count() >= 2
        };
        let tokens = |at: usize| rest.tokens[at + 1].max(sent) - rest.tokens[at].max(sent);
        (0..known.len()).filter(is_repeated).map(tokens).sum()
    }

    fn remember(&mut self, request: &Answered<'_>, rest: &Rest<'_>, now: Instant) {
        let [newer, older] = &mut self.generations;
        if newer.prefixes.len().max(newer.texts.len()) >= MARKS_MAX {
            mem::swap(newer, older);
            newer.prefixes.clear();
            newer.texts.clear();
            newer.began = None;
        }
        newer.began.get_or_insert(now);
        let own = request.own;
        let inner = Use {
            is_counted: false,
            is_open: false,
            ..own
        };
        if let Some((mark, used)) = rest.known {
            let (first, tokens, is_counted) = (used.first, used.tokens, used.is_counted);
            let used = match rest.marks {
                [] => Use { first, ..own },
                _ => Use {
                    first,
                    tokens,
                    is_counted,
                    ..inner
                },
            };
            newer.prefixes.insert(mark.prefix, used);
        }
        for (mark, number) in rest.marks.iter().zip(1..) {
            let (tokens, is_last) = (rest.tokens[number], number == rest.marks.len());
            let used = if is_last {
                own
            } else {
                Use { tokens, ..inner }
            };
            newer.prefixes.insert(mark.prefix, used);
            newer.texts.entry(mark.text).or_insert(own.began);
        }
    }
}

impl<'a> Answered<'a> {
    fn of(
        decision: &Decision,
        result: &DecisionResult,
        marks: &'a [PromptCheckpoint],
    ) -> Option<Self> {
        let endpoints = &decision.endpoints;
        let served = endpoints
            .iter()
            .position(|it| it.address == result.served_by);
        let served = served.unwrap_or(0);
        let is_computed = result.status == Some(200) && endpoints.get(served)?.peer.is_none();
        if !is_computed || marks.is_empty() || !marks.is_sorted_by_key(|mark| mark.end) {
            return None;
        }
        // Far beyond any context. It keeps sums from overflowing.
        let narrow = |tokens: u64| tokens.min(1 << 26) as u32;
        let guessed = decision.prompt_tokens;
        let prompt = narrow(result.prompt_tokens.unwrap_or_else(|| guessed.into()));
        let by_tokens = decision.mode == "tracking" && decision.fallback.is_none();
        let held_at = |at: usize| match endpoints[at].cached_tokens {
            tokens if by_tokens => tokens.min(prompt),
            tokens => scaled(prompt, tokens.min(guessed), guessed),
        };
        let (expected, most) = (held_at(served), (0..endpoints.len()).map(held_at).max()?);
        // The source of a fetch may be drained, and so not among the endpoints.
        let most = most.max(expected.saturating_add(decision.fetched_tokens).min(prompt));
        let cached = result.cached_tokens.map(narrow).or(result.predicted_tokens);
        let began = decision.decided_at_ms as Time;
        let running_us = result.duration_us.unwrap_or(0);
        let running_us = running_us.saturating_sub(decision.queue_us.unwrap_or(0));
        Some(Self {
            marks,
            prompt,
            cached: cached.unwrap_or(expected).min(prompt),
            elsewhere: if most > expected { most } else { 0 },
            block: decision
                .prediction
                .as_ref()
                .map_or(BLOCK_TOKENS, |it| it.block_size.max(1)),
            is_exact: by_tokens || (cached.is_some() && most == expected),
            own: Use {
                first: began,
                began,
                ended: began.wrapping_add((running_us / 1000) as Time),
                tokens: prompt,
                is_counted: result.prompt_tokens.is_some(),
                is_open: true,
                reply_tokens: narrow(result.completion_tokens.unwrap_or(0)),
            },
        })
    }
}

impl Rest<'_> {
    /// The whole blocks that an engine has had; `held` where the difference is within the error.
    fn sent_before(&self, request: &Answered<'_>, held: u32) -> u32 {
        let Some((mark, used)) = self.known else {
            return held;
        };
        let mut sent = self.tokens[0];
        let surely = match used.is_counted && request.is_exact {
            true => sent,
            false => sent.min(mark.end / 4) / 4 * 3,
        };
        // A template may end a prompt with tokens that the next turn lacks.
        if held.saturating_add(request.block.saturating_mul(2)) >= surely {
            return held;
        }
        if used.is_open {
            // The reply counts if it came back, which a model's reasoning does not.
            let end = self.marks.iter().position(|mark| mark.ends_part);
            let next = end.map_or(0, |at| self.tokens[at + 1] - sent);
            sent += if next >= used.reply_tokens / 2 {
                used.reply_tokens
            } else {
                0
            };
        } else if let Some(next) = self.tokens.get(1).filter(|_| !mark.ends_part) {
            sent = sent.midpoint(*next);
        }
        (sent.min(request.prompt - 1) / request.block * request.block).max(held)
    }

    /// The parts between the known prefix and the first mark after it.
    fn place(&self) -> Option<String> {
        let next = self.marks.first()?;
        let name = match next.part {
            PromptPart::Text => return Some(format!("about token {}", self.tokens[0])),
            PromptPart::System => return Some("the system text".to_owned()),
            PromptPart::Tool => "tool",
            PromptPart::Message => "message",
        };
        let is_tool = |mark: &PromptCheckpoint| mark.part == PromptPart::Tool;
        let before = self
            .known
            .filter(|(mark, _)| is_tool(mark) == is_tool(next));
        let first = before.map_or(1, |(mark, _)| {
            mark.number.saturating_add(mark.ends_part.into())
        });
        Some(match next.number {
            last if last > first => format!("one of {name}s {first} to {last}"),
            last => format!("{name} {last}"),
        })
    }
}

/// `part` is at most `whole`.
fn scaled(tokens: u32, part: u32, whole: u32) -> u32 {
    (u64::from(tokens) * u64::from(part) / u64::from(whole.max(1))) as u32
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::savings::ModelSavings;
    use crate::savings::tests::decision;

    #[test]
    fn the_example_has_its_change_where_most_are() {
        let (mut history, tally) = (PromptHistory::default(), Tally::default());
        let (now, period) = (Instant::now(), Duration::from_secs(60));
        for request in [
            decision("s1 u1 a1 u2", 0, [0, 0]),
            decision("s2 u1 a1 u2", 10_000, [0, 0]),
            decision("s1 u9 a1 u2", 20_000, [1, 0]),
        ] {
            history.explain(&request, &request.marks, "m", &tally, now);
        }
        let savings = ModelSavings::new(None, &tally.last(period, now)[0].1, period);
        let changed = &savings.causes[0];
        assert_eq!(changed.detail.as_deref(), Some("most in the system text"));
        assert_eq!(changed.example.as_deref(), Some("10000"));
    }
}
