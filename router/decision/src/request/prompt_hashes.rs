//! Hashes a prompt in one pass: its prefixes, its checkpoints, and the conversation that it belongs to.
//!
//! The JSON is hashed as the client wrote it, in the order tools, system text, messages. Model,
//! adapter and salt come first, because engines keep their caches apart.
//!
//! The hashes of the prefixes are the prompt's *text keys*. The picker's memory, estimated routes and the
//! live view all use them. A prefix ends at each of these cuts:
//!
//! | cut | finds |
//! |---|---|
//! | steps, each an eighth longer than the one before | a shared prefix that ends anywhere |
//! | the end of each tool and message | the system prompt, and a chat's previous turn |
//! | fine steps, within a plain text or a chat's first turn | the previous turn of a text that grows |
//!
//! A cut depends only on the text before it, so prompts that begin alike begin with the same keys.

use std::borrow::Cow;
use std::ops::Range;

use bytes::Bytes;
use proto_api::PromptPart;
use router_cost::ConversationHash;
use xxhash_rust::xxh3::{Xxh3, xxh3_64_with_seed};

use super::ParsedRequest;
use super::checkpoints::{CheckpointCollector, PromptSegment};
use crate::hash::{RetriedRequestHash, TenantHash};
use crate::{RouteRequest, stable_hash};
use router_openai::ApiPath;
use router_openai::{BodyMemberName, ChatMessageSpan};

/// Shorter prefixes are not hashed.
const PREFIX_BYTES_MIN: usize = 256;

/// Each step is longer than the one before by 1 / `STEP_PARTS`.
pub(crate) const STEP_PARTS: usize = 8;

/// A step has up to so many fine steps, each of at least so many bytes.
const FINE_STEPS_MAX: usize = 32;
const FINE_STEP_BYTES_MIN: usize = 512;

/// A message's end gets a key only if the text has grown by 1 / `MESSAGE_PARTS` since the last key. That
/// keeps a prompt of tiny messages below the number of keys that a scorer takes.
const MESSAGE_PARTS: usize = 1024;

/// A long prefix doubles in this many steps.
const STEPS_PER_DOUBLING: usize = 6;

/// Headers that name a conversation. The first that is present counts. Codex gives each sub-agent a
/// thread within its session.
const ID_HEADERS: [&str; 7] = [
    "x-claude-code-session-id",
    "thread-id",
    "session-id",
    "session_id",
    "x-session-affinity",
    "x-session-id",
    "x-smg-routing-key",
];

/// Claude Code's sub-agents have the session's id, and a context of their own.
const AGENT_HEADER: &str = "x-claude-code-agent-id";

/// Whether a header says which conversation a request belongs to.
#[must_use]
pub fn names_conversation(header: &str) -> bool {
    ID_HEADERS.contains(&header) || header == AGENT_HEADER
}

#[derive(Debug, Default)]
pub(crate) struct PromptHashes {
    /// Shortest first, and the whole prompt last.
    pub(crate) prefixes: Vec<PrefixHash>,
    /// Those of them that end at a step: about 80 for 4 MiB.
    pub(crate) steps: Vec<PrefixHash>,
    pub(crate) keys_before_first_turn: usize,
    pub(crate) keys_before_last_part: usize,
    /// The client's name for the conversation, within its model, salt and tenant.
    pub(crate) id: Option<u64>,
    /// The same for all turns of a conversation, on every picker: `id`, else the hash of the
    /// prompt up to its first answer. `None` for a short prompt that is no chat.
    pub(crate) conversation: Option<ConversationHash>,
    /// The hash of a chat up to its first answer, whatever its `id`.
    pub(crate) chat_opening: Option<u64>,
    /// Packed for the decision's report.
    pub(crate) checkpoints: Bytes,
}

/// The hash of a prompt's first `bytes`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct PrefixHash {
    pub(crate) bytes: usize,
    pub(crate) hash: u64,
}

impl PromptHashes {
    pub(crate) fn of(route: &RouteRequest, request: &ParsedRequest<'_>) -> Self {
        // Such as counting a conversation's tokens, which is no turn of it.
        if request.path == ApiPath::Named {
            return Self::default();
        }

        let mut hasher = PrefixHasher::default();
        hasher.add_cache_scope(request);

        // Tenants share prefixes, but neither conversations nor checkpoints.
        let TenantHash(tenant) = route.tenant();
        let tenant_scope = hasher.state.digest() ^ tenant;
        hasher.checkpoints.scope = tenant_scope;
        let id = conversation_id(route, request, tenant_scope);

        if let Some(tokens) = &route.tokens {
            hasher.add_part(&tokens.ids_le, PromptSegment::WHOLE);
        }
        let opening = hasher.add_body(request).map(|hash| hash ^ tenant);

        let is_chat = request
            .text()
            .is_some_and(|(_, fields)| fields.turns.iter().any(|turn| turn.is_from_user));

        hasher.end_prefix_after(0);
        Self {
            prefixes: hasher.prefixes,
            steps: hasher.steps,
            keys_before_first_turn: hasher.keys_before_first_turn,
            keys_before_last_part: hasher.keys_before_last_part,
            id,
            conversation: id.or(opening).map(ConversationHash),
            chat_opening: opening.filter(|_| is_chat),
            checkpoints: hasher.checkpoints.finish(),
        }
    }

    pub(crate) fn keys(&self) -> impl Iterator<Item = u64> {
        self.prefixes.iter().map(|prefix| prefix.hash)
    }

    /// The longest keys that a next turn has if it replaces the last message, extends it, or adds another. The
    /// whole prompt's key is not among them, because it covers the JSON's closing bracket.
    pub(crate) fn last_keys(&self) -> Option<[u64; 3]> {
        let if_added = self.prefixes.len().checked_sub(2)?;
        let if_extended = if_added.saturating_sub(1);
        let if_replaced = self.keys_before_last_part.saturating_sub(1);
        Some([if_replaced, if_extended, if_added].map(|position| self.prefixes[position].hash))
    }

    /// The share of a chat that comes before its first turn: the tools and the system prompt.
    pub(crate) fn system_share(&self) -> Option<f64> {
        self.chat_opening
            .map(|_| self.share_of(self.keys_before_first_turn))
    }

    /// Lengths are not remembered: they come from the prompt that is compared with these hashes.
    pub(crate) fn to_remember(&self) -> Vec<u64> {
        self.keys()
            .chain(self.conversation.map(|hash| hash.0))
            .collect()
    }

    /// Keeps a conversation at one scorer, and tells apart those that share a system prompt or an id.
    pub(crate) fn scorer_affinity(&self) -> Option<u64> {
        if self.id.is_some() || self.chat_opening.is_some() {
            return Some(stable_hash(&(self.id, self.chat_opening)));
        }

        // A plain text does not show where its shared part ends. This prefix covers at least about half
        // of it, so a growing text moves only when it has doubled.
        let step = self.steps.len().checked_sub(1)?;
        Some(self.steps[step - step % STEPS_PER_DOUBLING].hash)
    }

    /// The same for all tries of one request, on every picker.
    pub(crate) fn of_request(&self) -> RetriedRequestHash {
        let whole = self.prefixes.last().map(|prefix| prefix.hash);
        RetriedRequestHash(stable_hash(&(self.conversation, whole)))
    }

    /// The hash of the longest step that covers at most this share of the prompt; 0 if there is none.
    pub(crate) fn hash_within(&self, share: f64) -> u64 {
        let bytes = self.prefixes.last().map_or(0, |whole| whole.bytes) as f64 * share;
        let mut longest_first = self.steps.iter().rev();
        let within = longest_first.find(|prefix| prefix.bytes as f64 <= bytes);
        within.map_or(0, |prefix| prefix.hash)
    }

    /// The share of the prompt that its shortest `count` prefixes cover.
    pub(crate) fn share_of(&self, count: usize) -> f64 {
        match (self.prefixes[..count].last(), self.prefixes.last()) {
            (Some(longest), Some(whole)) => longest.bytes as f64 / whole.bytes as f64,
            _ => 0.0,
        }
    }
}

/// The client's name for the conversation, if a header has one.
pub(crate) fn conversation_header(route: &RouteRequest) -> Option<&str> {
    ID_HEADERS
        .into_iter()
        .find_map(|name| id_in_header(route, name))
}

/// The client's name for the conversation, from a header or else from the body.
pub(crate) fn conversation_name<'a>(
    route: &'a RouteRequest,
    request: &'a ParsedRequest<'_>,
) -> Option<&'a str> {
    conversation_header(route)
        .or_else(|| request.member(BodyMemberName::SessionId))
        .or_else(|| request.member(BodyMemberName::CacheKey))
}

fn id_in_header<'a>(route: &'a RouteRequest, name: &str) -> Option<&'a str> {
    route.headers.get(name).filter(|id| !id.is_empty())
}

/// The hash of the client's name for the conversation, if it gives one.
fn conversation_id(route: &RouteRequest, request: &ParsedRequest<'_>, scope: u64) -> Option<u64> {
    let name = conversation_name(route, request)?;

    let session = xxh3_64_with_seed(name.as_bytes(), scope);
    match id_in_header(route, AGENT_HEADER) {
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
    fn add_cache_scope(&mut self, request: &ParsedRequest<'_>) {
        self.state.update(request.target_model().as_bytes());

        // The tags are bytes that no UTF-8 text has.
        for (tag, member) in [
            (0xfa, BodyMemberName::Adapter),
            (0xfb, BodyMemberName::Salt),
            (0xfc, BodyMemberName::ExtraKey),
        ] {
            if let Some(value) = request.member(member) {
                self.state.update(&[tag]);
                self.state.update(value.as_bytes());
            }
        }
    }

    /// Adds the body's prompt. Returns the hash of its opening, which all turns of a conversation share,
    /// unless the prompt is short and no chat.
    fn add_body(&mut self, request: &ParsedRequest<'_>) -> Option<u64> {
        let (body, fields) = request.text()?;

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

        let prompt = request.prompt_range().unwrap_or_default();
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
                self.add_part(&without(body, from..part.end, ignored), *part);
                from = part.end;
            }
        }

        self.add_text(&without(body, from..range.end, ignored), false);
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
pub(super) fn without<'a>(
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

#[cfg(test)]
mod tests;
