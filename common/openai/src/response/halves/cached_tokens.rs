//! The members of `usage` that say how much of the prompt was cached.
//!
//! The client gets the prefill engine's number. It can include the decode engine's own hits if the
//! connector uses shared KV storage, or if SGLang's decode engine responds first.

use super::raw_json::RawObject;

/// Of chats and completions, of responses, and of Anthropic's messages.
const CACHE_MEMBERS: [&str; 4] = [
    "prompt_tokens_details",
    "input_tokens_details",
    "cache_read_input_tokens",
    "cache_creation_input_tokens",
];

/// Events of responses and of messages have `usage` within one of these.
const ENVELOPES: [&str; 2] = ["response", "message"];

pub(super) struct PrefillCachedTokenFields {
    members: Vec<(String, String)>,
    prompt_tokens: Option<usize>,
}

impl PrefillCachedTokenFields {
    /// `None` if the decode engine knows at least as much as the prefill engine's `answer` says.
    pub(super) fn read(answer: &RawObject<'_>) -> Option<Self> {
        let usage = answer.object("usage")?;
        let is_reported = CACHE_MEMBERS.iter().any(|name| usage.get(name).is_some());

        // SGLang and newer vLLM pass the count on with the KV transfer. Older vLLM omits a count of
        // 0, and its decode engine reports every transferred token as cached.
        let is_passed_on = answer
            .object("kv_transfer_params")
            .is_none_or(|params| params.get("remote_prefill_cached_tokens").is_some());
        if is_passed_on && !is_reported {
            return None;
        }

        Some(Self {
            members: usage.copy(depends_on_cache),
            prompt_tokens: usage.number("prompt_tokens"),
        })
    }

    pub(super) fn join(&self, json: &str) -> Option<String> {
        // Few events count the prompt's tokens, and the others are not parsed.
        if !json.contains("\"prompt_tokens\"") && !json.contains("\"input_tokens\"") {
            return None;
        }

        let mut answer = RawObject::parse(json)?;
        for name in ENVELOPES {
            if let Some(joined) = answer.object(name).and_then(|inner| self.join_usage(inner)) {
                answer.set(name, joined);
                return Some(answer.to_string());
            }
        }
        self.join_usage(answer)
    }

    fn join_usage(&self, mut parent: RawObject<'_>) -> Option<String> {
        let mut usage = parent.object("usage")?;

        // An event of a batch may count only one of the prompts.
        if usage.number("prompt_tokens") < self.prompt_tokens {
            return None;
        }

        usage.replace(depends_on_cache, &self.members);
        let usage = usage.to_string();
        parent.set("usage", usage);
        Some(parent.to_string())
    }
}

/// Anthropic's `input_tokens` leaves the cached tokens out.
fn depends_on_cache(name: &str) -> bool {
    CACHE_MEMBERS.contains(&name) || name == "input_tokens"
}
