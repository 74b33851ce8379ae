//! Hashes a prompt in one pass: its prefixes, its checkpoints, and the conversation that it belongs to.
//!
//! The JSON is hashed as the client wrote it, in the order tools, system text, messages. Model,
//! adapter and salt come first, because engines keep their caches apart.
//!
//! The hashes of the prefixes are the prompt's *text keys*. Pickers and scorers make the same ones, so
//! all schedulers share their estimated routes. A prefix ends at each of these cuts:
//!
//! | cut | finds |
//! |---|---|
//! | steps, each an eighth longer than the one before | a shared prefix that ends anywhere |
//! | the end of each tool and message | the system prompt, and a chat's previous turn |
//! | fine steps, within a plain text or a chat's first turn | the previous turn of a text that grows |
//!
//! A cut depends only on the text before it, so prompts that begin alike begin with the same keys.

mod checkpoints;

use std::borrow::Cow;
use std::ops::Range;

use bytes::Bytes;
use proto_api::PromptPart;
use xxhash_rust::xxh3::{Xxh3, xxh3_64_with_seed};

use self::checkpoints::{CheckpointCollector, PromptSegment};
use crate::{ApiPath, BodyFields, BodyMemberName, ChatMessageSpan};

/// Shorter prefixes are not hashed.
const PREFIX_BYTES_MIN: usize = 256;

/// Each step is longer than the one before by 1 / `STEP_PARTS`.
pub const STEP_PARTS: usize = 8;

/// A step has up to so many fine steps, each of at least so many bytes.
const FINE_STEPS_MAX: usize = 32;
const FINE_STEP_BYTES_MIN: usize = 512;

/// A message's end gets a key only if the text has grown by 1 / `MESSAGE_PARTS` since the last key. That
/// keeps a prompt of tiny messages below the number of keys that a scorer takes.
const MESSAGE_PARTS: usize = 1024;

/// A prompt, and what keeps its hashes apart from those of an equal text.
#[derive(Clone, Copy)]
pub struct PromptSource<'a> {
    pub path: ApiPath,
    pub body: Option<(&'a [u8], &'a BodyFields)>,
    /// A prompt outside the body: a plain text, or token ids of 32 bits each, little-endian.
    pub plain: Option<&'a [u8]>,
    /// The model that the engine is asked for.
    pub model: &'a str,
    /// These two replace the body's.
    pub adapter: Option<&'a str>,
    pub salt: Option<&'a str>,
    /// Tenants share prefixes, but neither conversations nor checkpoints.
    pub tenant: u64,
    /// The client's name for the conversation.
    pub conversation: Option<&'a str>,
    /// A sub-agent has the conversation's name, and a context of its own.
    pub agent: Option<&'a str>,
}

#[derive(Debug, Default)]
pub struct PromptHashes {
    /// Shortest first, and the whole prompt last.
    pub prefixes: Vec<PrefixHash>,
    /// Those of them that end at a step: about 80 for 4 MiB.
    pub steps: Vec<PrefixHash>,
    pub keys_before_first_turn: usize,
    pub keys_before_last_part: usize,
    /// The client's name for the conversation, within its model, salt and tenant.
    pub id: Option<u64>,
    /// The same for all turns of a conversation, on every picker: `id`, else the hash of the
    /// prompt up to its first answer. `None` for a short prompt that is no chat.
    pub conversation: Option<u64>,
    /// The hash of a chat up to its first answer, whatever its `id`.
    pub chat_opening: Option<u64>,
    /// Packed for the decision's report.
    pub checkpoints: Bytes,
}

/// The hash of a prompt's first `bytes`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PrefixHash {
    pub bytes: usize,
    pub hash: u64,
}

impl PromptHashes {
    #[must_use]
    pub fn of(source: PromptSource<'_>) -> Self {
        let mut hasher = PrefixHasher::default();
        hasher.add_cache_scope(source);

        let tenant_scope = hasher.state.digest() ^ source.tenant;
        hasher.checkpoints.scope = tenant_scope;
        let id = conversation_id(source, tenant_scope);

        if let Some(plain) = source.plain {
            hasher.add_part(plain, PromptSegment::WHOLE);
        }
        let opening = hasher.add_body(source).map(|hash| hash ^ source.tenant);

        let is_chat = source
            .body
            .is_some_and(|(_, fields)| fields.turns.iter().any(|turn| turn.is_from_user));

        hasher.end_prefix_after(0);
        Self {
            prefixes: hasher.prefixes,
            steps: hasher.steps,
            keys_before_first_turn: hasher.keys_before_first_turn,
            keys_before_last_part: hasher.keys_before_last_part,
            id,
            conversation: id.or(opening),
            chat_opening: opening.filter(|_| is_chat),
            checkpoints: hasher.checkpoints.finish(),
        }
    }

    pub fn keys(&self) -> impl Iterator<Item = u64> {
        self.prefixes.iter().map(|prefix| prefix.hash)
    }

    /// The longest keys that a next turn has if it replaces the last message, extends it, or adds another. The
    /// whole prompt's key is not among them, because it covers the JSON's closing bracket.
    pub fn last_keys(&self) -> Option<[u64; 3]> {
        let if_added = self.prefixes.len().checked_sub(2)?;
        let if_extended = if_added.saturating_sub(1);
        let if_replaced = self.keys_before_last_part.saturating_sub(1);
        Some([if_replaced, if_extended, if_added].map(|position| self.prefixes[position].hash))
    }

    /// The share of a chat that comes before its first turn: the tools and the system prompt.
    pub fn system_share(&self) -> Option<f64> {
        self.chat_opening
            .map(|_| self.share_of(self.keys_before_first_turn))
    }

    /// Lengths are not remembered: they come from the prompt that is compared with these hashes.
    pub fn to_remember(&self) -> Vec<u64> {
        self.keys().chain(self.conversation).collect()
    }

    /// The hash of the longest step that covers at most this share of the prompt; 0 if there is none.
    pub fn hash_within(&self, share: f64) -> u64 {
        let bytes = self.prefixes.last().map_or(0, |whole| whole.bytes) as f64 * share;
        let mut longest_first = self.steps.iter().rev();
        let within = longest_first.find(|prefix| prefix.bytes as f64 <= bytes);
        within.map_or(0, |prefix| prefix.hash)
    }

    /// The share of the prompt that its shortest `count` prefixes cover.
    pub fn share_of(&self, count: usize) -> f64 {
        match (self.prefixes[..count].last(), self.prefixes.last()) {
            (Some(longest), Some(whole)) => longest.bytes as f64 / whole.bytes as f64,
            _ => 0.0,
        }
    }
}

/// The hash of the client's name for the conversation, if it gives one.
fn conversation_id(source: PromptSource<'_>, scope: u64) -> Option<u64> {
    let session = xxh3_64_with_seed(source.conversation?.as_bytes(), scope);
    match source.agent {
        Some(agent) => Some(xxh3_64_with_seed(agent.as_bytes(), session)),
        None => Some(session),
    }
}

/// Where the user's messages before the first answer end. A long one after a short greeting belongs
/// to them, because many conversations begin with the same greeting.
fn opening_end(turns: &[ChatMessageSpan], prompt: &Range<usize>) -> Option<usize> {
    let turns = turns
        .iter()
        .filter(|turn| prompt.contains(&turn.at.start))
        .skip_while(|turn| !turn.is_from_user);
    let start = turns.clone().next()?.at.start;

    let before_answer = turns.clone().take_while(|turn| turn.is_from_user);
    let after_greeting = turns
        .take_while(|turn| turn.at.start < start + PREFIX_BYTES_MIN)
        .filter(|turn| turn.is_from_user && turn.at.len() >= PREFIX_BYTES_MIN);

    before_answer
        .chain(after_greeting)
        .map(|turn| turn.at.end)
        .max()
}

#[derive(Default)]
struct PrefixHasher {
    state: Xxh3,
    /// The length of the prompt so far.
    bytes: usize,
    prefixes: Vec<PrefixHash>,
    steps: Vec<PrefixHash>,
    keys_before_first_turn: usize,
    keys_before_last_part: usize,
    checkpoints: CheckpointCollector,
}

impl PrefixHasher {
    /// Adds what engines keep their caches apart by. It does not count as bytes of the prompt.
    fn add_cache_scope(&mut self, source: PromptSource<'_>) {
        self.state.update(source.model.as_bytes());

        // The tags are bytes that no UTF-8 text has.
        for (tag, given, member) in [
            (0xfa, source.adapter, BodyMemberName::Adapter),
            (0xfb, source.salt, BodyMemberName::Salt),
            (0xfc, None, BodyMemberName::ExtraKey),
        ] {
            let in_body = || {
                let (body, fields) = source.body?;
                fields.member(body, member)
            };
            if let Some(value) = given.or_else(in_body) {
                self.state.update(&[tag]);
                self.state.update(value.as_bytes());
            }
        }
    }

    /// Adds the body's prompt. Returns the hash of its opening, which all turns of a conversation share,
    /// unless the prompt is short and no chat.
    fn add_body(&mut self, source: PromptSource<'_>) -> Option<u64> {
        let (body, fields) = source.body?;

        for (member, kind) in [
            (BodyMemberName::Tools, PromptPart::Tool),
            (BodyMemberName::System, PromptPart::System),
            (BodyMemberName::Instructions, PromptPart::System),
        ] {
            if let Some(range) = fields.at(member) {
                let parts = PromptSegment::of(fields, range.clone(), kind);
                self.add_range(body, range, &parts, &fields.ignored);
            }
        }

        let prompt = fields.prompt_range(source.path).unwrap_or_default();
        let parts = PromptSegment::of(fields, prompt.clone(), PromptPart::Message);
        let opening_end = opening_end(&fields.turns, &prompt);
        let split = opening_end.unwrap_or(prompt.end);

        self.add_range(body, prompt.start..split, &parts, &fields.ignored);
        let opening = self.state.digest();
        self.add_range(body, split..prompt.end, &parts, &fields.ignored);

        let is_telling = opening_end.is_some() || !self.prefixes.is_empty();
        is_telling.then_some(opening)
    }

    /// Adds a range of a body without what is `ignored`, with checkpoints in the `parts` that end in it.
    fn add_range(
        &mut self,
        body: &[u8],
        range: Range<usize>,
        parts: &[PromptSegment],
        ignored: &[Range<usize>],
    ) {
        let mut from = range.start;
        for part in parts {
            if range.start < part.end && part.end <= range.end {
                self.add_part(&without_ignored(body, from..part.end, ignored), *part);
                from = part.end;
            }
        }

        self.add_text(&without_ignored(body, from..range.end, ignored), false);
    }

    fn add_part(&mut self, text: &[u8], part: PromptSegment) {
        self.keys_before_last_part = self.prefixes.len();
        if part.may_grow {
            self.keys_before_first_turn = self.prefixes.len();
        }

        let mut from = 0;
        for cut in PromptSegment::cuts(text, self.bytes).chain([text.len()]) {
            self.add_text(&text[from..cut], part.may_grow);

            // A part with checkpoints inside always gets one at its end.
            let ends_part = cut == text.len();
            if !ends_part || from > 0 || self.checkpoints.wants_end(part, self.bytes) {
                let prefix = self.prefix();
                self.checkpoints.add(part, &text[..cut], ends_part, prefix);
            }
            from = cut;
        }
        self.end_prefix_after(self.bytes / MESSAGE_PARTS);
    }

    fn add_text(&mut self, mut text: &[u8], has_fine_steps: bool) {
        while !text.is_empty() {
            let step_start = self.steps.last().map_or(0, |step| step.bytes);
            let step_bytes = PREFIX_BYTES_MIN.max(step_start / STEP_PARTS);
            let step_end = step_start + step_bytes;

            let mut cut = step_end;
            if has_fine_steps {
                let fine_steps = (step_bytes / FINE_STEP_BYTES_MIN).clamp(1, FINE_STEPS_MAX);
                let within =
                    (self.bytes + 1 - step_start).next_multiple_of(step_bytes.div_ceil(fine_steps));
                cut = cut.min(step_start + within);
            }

            let (piece, rest) = text.split_at(text.len().min(cut - self.bytes));
            self.state.update(piece);
            self.bytes += piece.len();
            text = rest;

            if self.bytes == cut {
                let prefix = self.prefix();
                self.prefixes.push(prefix);
                self.steps.extend((cut == step_end).then_some(prefix));
            }
        }
    }

    /// Makes a key here, if there is one before and more than `distance` bytes lie between them.
    fn end_prefix_after(&mut self, distance: usize) {
        let is_far = |last: &PrefixHash| self.bytes - last.bytes > distance;
        if self.prefixes.last().is_some_and(is_far) {
            self.prefixes.push(self.prefix());
        }
    }

    fn prefix(&self) -> PrefixHash {
        PrefixHash {
            bytes: self.bytes,
            hash: self.state.digest(),
        }
    }
}

/// A range of a body, without the `ignored` ranges that begin in it.
pub fn without_ignored<'a>(
    body: &'a [u8],
    range: Range<usize>,
    ignored: &[Range<usize>],
) -> Cow<'a, [u8]> {
    let gaps_before = |offset| ignored.partition_point(|gap| gap.start < offset);
    let gaps = ignored
        .get(gaps_before(range.start)..gaps_before(range.end))
        .unwrap_or_default();
    if gaps.is_empty() {
        return Cow::Borrowed(&body[range]);
    }

    let mut text = Vec::new();
    let mut from = range.start;
    for gap in gaps {
        text.extend_from_slice(&body[from..gap.start.clamp(from, range.end)]);
        from = gap.end.clamp(from, range.end);
    }

    text.extend_from_slice(&body[from..range.end]);
    Cow::Owned(text)
}
