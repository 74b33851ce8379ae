//! Hashes a prompt in one pass: its prefixes, its marks, and the conversation that it belongs to.
//!
//! The JSON is hashed as the client wrote it, in the order tools, system text, messages. Model,
//! adapter and salt come first, because engines keep their caches apart.

use std::borrow::Cow;
use std::ops::Range;

use bytes::Bytes;
use proto_api::PromptPart;
use xxhash_rust::xxh3::{Xxh3, xxh3_64_with_seed};

use crate::RouteRequest;
use crate::admit::flow_control::tenant_of;
use crate::request::ReadRequest;
use crate::request::marks::{Marks, Part};
use router_openai::ApiPath;
use router_openai::{Member, Turn};

/// Shorter prefixes are not hashed.
const PREFIX_BYTES_MIN: usize = 256;

/// Each hashed prefix is longer than the one before by 1 / `STEP_PARTS`.
pub(crate) const STEP_PARTS: usize = 8;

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
    /// Shortest first, and the whole prompt last: about 80 for 4 MiB.
    pub(crate) prefixes: Vec<PrefixHash>,
    /// The client's name for the conversation, within its model, salt and tenant.
    pub(crate) id: Option<u64>,
    /// The same for all turns of a conversation, on every picker: `id`, else the hash of the
    /// prompt up to its first answer. `None` for a short prompt that is no chat.
    pub(crate) conversation: Option<u64>,
    pub(crate) marks: Bytes,
}

/// The hash of a prompt's first `bytes`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct PrefixHash {
    pub(crate) bytes: usize,
    pub(crate) hash: u64,
}

impl PromptHashes {
    pub(crate) fn of(route: &RouteRequest, request: &ReadRequest<'_>) -> Self {
        // Such as counting a conversation's tokens, which is no turn of it.
        if request.path == ApiPath::Named {
            return Self::default();
        }
        let mut hasher = PrefixHasher::default();
        hasher.state.update(request.target_model().as_bytes());
        let salts = [Member::Salt, Member::ExtraKey].map(|salt| request.member(salt));
        for (mark, scope) in (0xfa..).zip([request.adapter(), salts[0], salts[1]]) {
            if let Some(scope) = scope {
                // No text has such a byte.
                hasher.state.update(&[mark]);
                hasher.state.update(scope.as_bytes());
            }
        }
        let tenant = tenant_of(route);
        let header = |name| route.headers.get(name).filter(|id| !id.is_empty());
        let id = ID_HEADERS.into_iter().find_map(header);
        let id = id.or_else(|| request.member(Member::CacheKey)).map(|id| {
            let id = xxh3_64_with_seed(id.as_bytes(), hasher.state.digest() ^ tenant);
            header(AGENT_HEADER).map_or(id, |agent| xxh3_64_with_seed(agent.as_bytes(), id))
        });
        hasher.marks.scope = hasher.state.digest() ^ tenant;
        if let Some(tokens) = &route.tokens {
            hasher.update_marked(&tokens.ids_le, Part::WHOLE);
        }
        let mut opening = None;
        if let Some((body, fields)) = request.text() {
            let mut feed = |at, parts: &[Part]| hasher.feed(body, at, parts, &fields.ignored);
            for (member, kind) in [
                (Member::Tools, PromptPart::Tool),
                (Member::System, PromptPart::System),
                (Member::Instructions, PromptPart::System),
            ] {
                if let Some(at) = fields.at(member) {
                    feed(at.clone(), &Part::of(fields, at, kind));
                }
            }
            let prompt = request.prompt_at().unwrap_or_default();
            let parts = Part::of(fields, prompt.clone(), PromptPart::Message);
            let end = opening_end(&fields.turns, &prompt);
            let cut = end.unwrap_or(prompt.end);
            let hash = feed(prompt.start..cut, &parts);
            feed(cut..prompt.end, &parts);
            opening = (end.is_some() || !hasher.prefixes.is_empty()).then_some(hash ^ tenant);
        }
        Self {
            marks: std::mem::take(&mut hasher.marks).finish(),
            prefixes: hasher.finish(),
            id,
            conversation: id.or(opening),
        }
    }

    /// Lengths are not remembered: they come from the prompt that is compared with these hashes.
    pub(crate) fn to_remember(&self) -> Vec<u64> {
        let prefixes = self.prefixes.iter().map(|prefix| prefix.hash);
        prefixes.chain(self.conversation).collect()
    }
}

/// Where the questions before the first answer end. A long question after a short greeting belongs
/// to them, because many conversations begin with the same greeting.
fn opening_end(turns: &[Turn], prompt: &Range<usize>) -> Option<usize> {
    let turns = turns.iter().filter(|turn| prompt.contains(&turn.at.start));
    let turns = turns.skip_while(|turn| !turn.is_question);
    let first = turns.clone().next()?.at.start;
    let greeting = turns
        .clone()
        .take_while(|turn| turn.at.start < first + PREFIX_BYTES_MIN);
    let task = greeting.filter(|turn| turn.is_question && turn.at.len() >= PREFIX_BYTES_MIN);
    let questions = turns.take_while(|turn| turn.is_question);
    questions.chain(task).map(|turn| turn.at.end).max()
}

#[derive(Default)]
struct PrefixHasher {
    state: Xxh3,
    bytes: usize,
    prefixes: Vec<PrefixHash>,
    marks: Marks,
}

impl PrefixHasher {
    /// Adds a range of a body without what is `ignored`, and marks the `parts` that end in it.
    /// Returns the hash of all so far.
    fn feed(
        &mut self,
        body: &[u8],
        range: Range<usize>,
        parts: &[Part],
        ignored: &[Range<usize>],
    ) -> u64 {
        let mut from = range.start;
        for part in parts
            .iter()
            .filter(|part| range.start < part.end && part.end <= range.end)
        {
            self.update_marked(&without(body, from..part.end, ignored), *part);
            from = part.end;
        }
        self.update(&without(body, from..range.end, ignored));
        self.state.digest()
    }

    fn update_marked(&mut self, text: &[u8], part: Part) {
        let mut from = 0;
        for cut in Part::cuts(text, self.bytes).chain([text.len()]) {
            self.update(&text[from..cut]);
            let is_end = cut == text.len();
            if !is_end || from > 0 || self.marks.wants_end(part, self.bytes) {
                self.marks
                    .add(part, &text[..cut], is_end, self.bytes, self.state.digest());
            }
            from = cut;
        }
    }

    fn update(&mut self, mut text: &[u8]) {
        while !text.is_empty() {
            let last = self.prefixes.last().map_or(0, |prefix| prefix.bytes);
            let next = last + PREFIX_BYTES_MIN.max(last / STEP_PARTS);
            let (now, later) = text.split_at(text.len().min(next - self.bytes));
            self.state.update(now);
            self.bytes += now.len();
            if self.bytes == next {
                self.end_prefix();
            }
            text = later;
        }
    }

    fn end_prefix(&mut self) {
        let (bytes, hash) = (self.bytes, self.state.digest());
        self.prefixes.push(PrefixHash { bytes, hash });
    }

    fn finish(mut self) -> Vec<PrefixHash> {
        if self.prefixes.last().is_some_and(|it| it.bytes < self.bytes) {
            self.end_prefix();
        }
        self.prefixes
    }
}

/// A range of a body, without the `ignored` ranges that begin in it.
fn without<'a>(body: &'a [u8], range: Range<usize>, ignored: &[Range<usize>]) -> Cow<'a, [u8]> {
    let before = |at| ignored.partition_point(|gap| gap.start < at);
    let gaps = ignored.get(before(range.start)..before(range.end));
    let Some(gaps @ [_, ..]) = gaps else {
        return Cow::Borrowed(&body[range]);
    };
    let (mut text, mut from) = (Vec::new(), range.start);
    for gap in gaps {
        text.extend_from_slice(&body[from..gap.start.clamp(from, range.end)]);
        from = gap.end.clamp(from, range.end);
    }
    text.extend_from_slice(&body[from..range.end]);
    Cow::Owned(text)
}

#[cfg(test)]
mod tests;
