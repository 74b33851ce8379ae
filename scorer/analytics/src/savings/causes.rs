//! Gives each computed token of a request its cause, by comparing its prompt checkpoints with those
//! of earlier prompts.
//!
//! ```text
//!  | cached | held elsewhere | evicted | changed, or new                    |
//!           ^ by the engine  ^ by the  ^ the longest prefix that was sent before
//!                              picker
//! ```
//! After that prefix, text that was sent before is *changed*: it only follows something else now.
//! Between checkpoints, tokens are estimated from bytes.

use std::mem;
use std::time::{Duration, Instant};

use hashbrown::HashMap;
use proto_api::v1::{Causes, ConsideredEndpoint, Decision, DecisionResult, RequestTokens};
use proto_api::{PromptCheckpoint, PromptPart};

use super::CAUSES;
use super::tally::{Sum, Sums, Tally};

/// The checkpoints of one generation. Both generations together take at most 44 MB.
const CHECKPOINTS_MAX: usize = 450_000;

/// The block size that is assumed where the engines' is unknown.
const BLOCK_TOKENS: u32 = 64;

/// The checkpoints of the prompts that engines have computed. The older half is dropped at once.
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

/// A request that an engine has answered. The numbers are tokens from the start of the prompt.
struct Answered<'a> {
    checkpoints: &'a [PromptCheckpoint],
    prompt: u32,
    cached: u32,
    /// What another endpoint held, if that is more than the picker expected of the chosen one. Where
    /// the engine chose the rank, at least what its best rank held.
    elsewhere: u32,
    block: u32,
    /// `cached` is no estimate from the text.
    is_exact: bool,
    /// What the request leaves at its last checkpoint.
    own: Use,
}

/// The checkpoints after the longest known prefix.
struct Rest<'a> {
    /// The last checkpoint of that prefix.
    known: Option<(&'a PromptCheckpoint, Use)>,
    checkpoints: &'a [PromptCheckpoint],
    /// The tokens up to the known prefix's end, then up to each checkpoint.
    tokens: Vec<u32>,
}

/// The tokens of each cause, in the order of [`CAUSES`].
pub(super) fn tokens(causes: &Causes) -> [u32; CAUSES.len()] {
    [
        causes.new,
        causes.held_elsewhere,
        causes.evicted,
        causes.changed,
    ]
}

impl PromptHistory {
    /// Counts a request that an engine of this cluster has answered, explains it, and remembers its
    /// packed `checkpoints`. Without checkpoints it is counted, and has no causes.
    pub(crate) fn explain(
        &mut self,
        decision: &Decision,
        checkpoints: &[u8],
        model: &str,
        tally: &Tally,
        now: Instant,
    ) -> Option<Causes> {
        let result = decision.result.as_ref()?;
        let tokens = decision.count_tokens()?;
        let cached = tokens.cached?;
        let serving = decision.serving_endpoint()?;
        if serving.peer.is_some() {
            return None;
        }

        let checkpoints = PromptCheckpoint::unpack(checkpoints);
        let request = Answered::of(decision, result, serving, tokens, &checkpoints);
        let explained = request.map(|request| {
            let rest = self.rest_of(&request);
            let causes = self.causes(&request, &rest, decision.eligible > 1);
            self.remember(&request, &rest, now);
            (causes, rest.changed_part())
        });

        tally.add(model, now, |sums| {
            sums[Sum::Requests] += 1;
            sums[Sum::Prompt] += u64::from(tokens.prompt);
            sums[Sum::Cached] += u64::from(cached);
            if !tokens.reported {
                sums[Sum::Unreported] += u64::from(tokens.prompt);
            }

            if let Some((causes, changed_part)) = &explained {
                add_causes(sums, causes, *changed_part, &decision.request_id);
                sums.requesters.add_request(decision, causes);
            }
        });
        explained.map(|(causes, _)| causes)
    }

    /// How far back prompts are known. An older one counts as new.
    pub(crate) fn remembered(&self, now: Instant) -> Duration {
        let generations = self.generations.iter();
        let began = generations.filter_map(|generation| generation.began).min();
        began.map_or(Duration::ZERO, |began| now - began)
    }

    /// The last checkpoint whose prefix an earlier request had, as its index and its use. Searches
    /// from the end, so that a long conversation costs no more than its new turn.
    fn longest_known(&self, request: &Answered<'_>) -> Option<(usize, Use)> {
        for (index, checkpoint) in request.checkpoints.iter().enumerate().rev() {
            let mut generations = self.generations.iter();
            let used = generations.find_map(|known| known.prefixes.get(&checkpoint.prefix));
            if let Some(used) = used
                && since(used.first, request.own.began).is_some()
            {
                return Some((index, *used));
            }
        }
        None
    }

    fn rest_of<'a>(&self, request: &Answered<'a>) -> Rest<'a> {
        let all = request.checkpoints;
        let (known, checkpoints) = match self.longest_known(request) {
            Some((index, used)) => (Some((&all[index], used)), &all[index + 1..]),
            None => (None, all),
        };

        let known_bytes = known.map_or(0, |(checkpoint, _)| checkpoint.end);
        let known_tokens = match known {
            _ if checkpoints.is_empty() => request.prompt,
            Some((_, used)) => used.tokens.min(request.prompt),
            None => 0,
        };

        // The remaining tokens are spread evenly over the remaining bytes.
        let rest_tokens = request.prompt - known_tokens;
        let rest_bytes = checkpoints.last().map_or(0, |last| last.end - known_bytes);
        let estimated = checkpoints.iter().map(|checkpoint| {
            known_tokens + scaled(rest_tokens, checkpoint.end - known_bytes, rest_bytes)
        });
        Rest {
            known,
            checkpoints,
            tokens: [known_tokens].into_iter().chain(estimated).collect(),
        }
    }

    /// `has_others` says that more than one endpoint was eligible.
    fn causes(&self, request: &Answered<'_>, rest: &Rest<'_>, has_others: bool) -> Causes {
        let began = request.own.began;
        let held = request.cached.max(request.elsewhere);
        let sent = rest.sent_before(request, held);
        let changed = self.repeated(rest, sent, began);
        let mut causes = Causes {
            held_elsewhere: held - request.cached,
            changed,
            new: request.prompt - sent - changed,
            ..Causes::default()
        };

        // Tokens that were sent before, but that no engine was known to hold.
        if sent > held
            && let Some((_, used)) = rest.known
        {
            let missing = sent - held;
            let unused_ms = since(used.ended, began);
            let is_running = unused_ms.is_none() && since(used.began, began).is_some();
            let differs_in_system = matches!(rest.changed_part(), Sum::ChangedInSystem);

            if differs_in_system && request.checkpoints[0].part == PromptPart::Tool {
                // Tools are hashed first, but many templates put them after the system text.
                causes.changed += missing;
            } else if is_running && has_others {
                // Another picker had just sent the prefix to another engine.
                causes.held_elsewhere += missing;
            } else {
                causes.evicted = missing;
                causes.unused_ms = unused_ms;
            }
        }

        if causes.changed > 0 {
            causes.changed_at = rest.describe_change();
        }
        causes
    }

    /// The tokens after `sent` whose text earlier prompts had. Two of three neighbouring checkpoints
    /// must be known, because unrelated prompts often share a closing sentence.
    fn repeated(&self, rest: &Rest<'_>, sent: u32, now: Time) -> u32 {
        // A client that continues a whole prompt has only appended, whatever the new turn quotes.
        let has_appended = rest.known.is_some_and(|(_, used)| used.is_open);
        if has_appended || rest.checkpoints.len() < 2 {
            return 0;
        }

        let is_known = |checkpoint: &PromptCheckpoint| {
            self.generations
                .iter()
                .filter_map(|generation| generation.texts.get(&checkpoint.text))
                .any(|first_sent| since(*first_sent, now).is_some())
        };
        let known: Vec<_> = rest.checkpoints.iter().map(is_known).collect();

        let mut tokens = 0;
        for index in 0..known.len() {
            let neighbours = known[index.saturating_sub(1)..].iter().take(3);
            if neighbours.filter(|is_known| **is_known).count() >= 2 {
                tokens += rest.tokens[index + 1].max(sent) - rest.tokens[index].max(sent);
            }
        }
        tokens
    }

    fn remember(&mut self, request: &Answered<'_>, rest: &Rest<'_>, now: Instant) {
        let generation = self.writable_generation(now);
        let whole_prompt = request.own;
        let inner = Use {
            is_counted: false,
            is_open: false,
            ..whole_prompt
        };

        if let Some((checkpoint, earlier)) = rest.known {
            let used = if rest.checkpoints.is_empty() {
                Use {
                    first: earlier.first,
                    ..whole_prompt
                }
            } else {
                Use {
                    first: earlier.first,
                    tokens: earlier.tokens,
                    is_counted: earlier.is_counted,
                    ..inner
                }
            };
            generation.prefixes.insert(checkpoint.prefix, used);
        }

        for (checkpoint, number) in rest.checkpoints.iter().zip(1..) {
            let used = if number == rest.checkpoints.len() {
                whole_prompt
            } else {
                let tokens = rest.tokens[number];
                Use { tokens, ..inner }
            };
            generation.prefixes.insert(checkpoint.prefix, used);
            let first_sent = generation.texts.entry(checkpoint.text);
            first_sent.or_insert(whole_prompt.began);
        }
    }

    /// The newer generation. When it is full, it becomes the older one.
    fn writable_generation(&mut self, now: Instant) -> &mut Generation {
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

/// Adds a request's causes, and makes the request the example of its largest cause.
fn add_causes(sums: &mut Sums, causes: &Causes, changed_part: Sum, request_id: &str) {
    let by_cause = tokens(causes);
    let largest = by_cause.into_iter().max().unwrap_or(0);
    for ((_, _, sum), tokens) in CAUSES.into_iter().zip(by_cause) {
        sums[sum] += u64::from(tokens);
        if tokens > 0 && tokens == largest {
            let example_of = match sum {
                Sum::Changed => changed_part,
                other => other,
            };
            request_id.clone_into(&mut sums.examples[example_of as usize]);
        }
    }

    sums[changed_part] += u64::from(causes.changed);
    if let Some(unused_ms) = causes.unused_ms {
        let evicted = u64::from(causes.evicted);
        sums[Sum::UnusedTokens] += evicted;
        sums[Sum::UnusedTokenSeconds] += evicted * u64::from(unused_ms) / 1000;
    }
}

impl<'a> Answered<'a> {
    fn of(
        decision: &Decision,
        result: &DecisionResult,
        serving: &ConsideredEndpoint,
        tokens: RequestTokens,
        checkpoints: &'a [PromptCheckpoint],
    ) -> Option<Self> {
        let is_sorted = checkpoints.is_sorted_by_key(|checkpoint| checkpoint.end);
        if checkpoints.is_empty() || !is_sorted {
            return None;
        }

        let prompt = tokens.prompt;
        let held_by = |endpoint: &ConsideredEndpoint| decision.tokens_held_by(endpoint, prompt);

        // A P2P source may be drained, and so not among the endpoints.
        let expected = held_by(serving);
        let with_fetched = expected.saturating_add(decision.fetched_tokens).min(prompt);
        let held = decision.endpoints.iter().map(held_by);
        let most = held.fold(with_fetched, u32::max);

        let is_counted = tokens.reported || result.predicted_tokens.is_some();
        let prediction = decision.prediction.as_ref();
        let at_other_endpoint = if most > expected { most } else { 0 };
        let at_best_rank = prediction
            .filter(|prediction| prediction.several_ranks)
            .map_or(0, |prediction| prediction.confirmed_tokens.min(prompt));
        Some(Self {
            checkpoints,
            prompt,
            cached: tokens.cached?,
            elsewhere: at_other_endpoint.max(at_best_rank),
            block: prediction.map_or(BLOCK_TOKENS, |prediction| prediction.block_size.max(1)),
            is_exact: decision.is_by_tokens() || (is_counted && most == expected),
            own: Use::of_request(decision, result, tokens),
        })
    }
}

impl Use {
    fn of_request(decision: &Decision, result: &DecisionResult, tokens: RequestTokens) -> Self {
        let began = decision.decided_at_ms as Time;
        let duration_us = result.duration_us.unwrap_or(0);
        let running_us = duration_us.saturating_sub(decision.queue_us.unwrap_or(0));
        Self {
            first: began,
            began,
            ended: began.wrapping_add((running_us / 1000) as Time),
            tokens: tokens.prompt,
            is_counted: result.prompt_tokens.is_some(),
            is_open: true,
            reply_tokens: tokens.completion,
        }
    }
}

impl Rest<'_> {
    /// The whole blocks that an engine has had; `held` where the difference is within the error.
    fn sent_before(&self, request: &Answered<'_>, held: u32) -> u32 {
        let Some((checkpoint, used)) = self.known else {
            return held;
        };

        let mut sent = self.tokens[0];
        let surely_sent = if used.is_counted && request.is_exact {
            sent
        } else {
            // Three quarters of the estimate, with at least four bytes for a token.
            sent.min(checkpoint.end / 4) / 4 * 3
        };
        // A template may end a prompt with tokens that the next turn lacks.
        if held.saturating_add(request.block.saturating_mul(2)) >= surely_sent {
            return held;
        }

        if used.is_open {
            // The reply counts if it came back, which a model's reasoning does not.
            let part_end = self.checkpoints.iter().position(|next| next.ends_part);
            let next_part = part_end.map_or(0, |index| self.tokens[index + 1] - sent);
            if next_part >= used.reply_tokens / 2 {
                sent += used.reply_tokens;
            }
        } else if !checkpoint.ends_part
            && let Some(next) = self.tokens.get(1)
        {
            // The prompts part somewhere between the two checkpoints.
            sent = sent.midpoint(*next);
        }

        let whole_blocks = sent.min(request.prompt - 1) / request.block * request.block;
        whole_blocks.max(held)
    }

    /// The sum for changes in the part where the prompt leaves the known prefix.
    fn changed_part(&self) -> Sum {
        match self.checkpoints.first().map(|checkpoint| checkpoint.part) {
            Some(PromptPart::Tool) => Sum::ChangedInTools,
            Some(PromptPart::System) => Sum::ChangedInSystem,
            _ => Sum::ChangedInMessages,
        }
    }

    /// Names the parts between the known prefix and the first checkpoint after it.
    fn describe_change(&self) -> Option<String> {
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
}

/// `tokens` times `part / whole`, where `part` is at most `whole`.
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
