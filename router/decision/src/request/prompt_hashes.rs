//! Hashes a request's prompt, with the conversation that its headers name.

use common_openai::{ApiPath, PromptHashes, PromptSource};

use super::ParsedRequest;
use crate::hash::{RetriedRequestHash, TenantHash};
use crate::{RouteRequest, stable_hash};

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

pub(crate) fn hash_prompt(route: &RouteRequest, request: &ParsedRequest<'_>) -> PromptHashes {
    // Such as counting a conversation's tokens, which is no turn of it.
    if request.path == ApiPath::Named {
        return PromptHashes::default();
    }

    let TenantHash(tenant) = route.tenant();
    PromptHashes::of(PromptSource {
        path: request.path,
        body: request.text().map(|(text, fields)| (&text[..], fields)),
        plain: route.tokens.as_ref().map(|tokens| &tokens.ids_le[..]),
        model: request.target_model(),
        adapter: None,
        salt: None,
        tenant,
        conversation: conversation_name(route, request),
        agent: id_in_header(route, AGENT_HEADER),
    })
}

/// Keeps a conversation at one scorer, and tells apart those that share a system prompt or an id.
pub(crate) fn scorer_affinity(hashes: &PromptHashes) -> Option<u64> {
    if hashes.id.is_some() || hashes.chat_opening.is_some() {
        return Some(stable_hash(&(hashes.id, hashes.chat_opening)));
    }

    // A plain text does not show where its shared part ends. This prefix covers at least about half
    // of it, so a growing text moves only when it has doubled.
    let step = hashes.steps.len().checked_sub(1)?;
    Some(hashes.steps[step - step % STEPS_PER_DOUBLING].hash)
}

/// The same for all tries of one request, on every picker.
pub(crate) fn hash_of_request(hashes: &PromptHashes) -> RetriedRequestHash {
    let whole = hashes.prefixes.last().map(|prefix| prefix.hash);
    RetriedRequestHash(stable_hash(&(hashes.conversation, whole)))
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
    conversation_header(route).or_else(|| {
        let (text, fields) = request.text()?;
        fields.conversation_name(text)
    })
}

fn id_in_header<'a>(route: &'a RouteRequest, name: &str) -> Option<&'a str> {
    route.headers.get(name).filter(|id| !id.is_empty())
}

#[cfg(test)]
mod tests;
