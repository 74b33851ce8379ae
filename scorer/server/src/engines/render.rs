//! The request that makes an engine tokenise a prompt, and the engine's response.
//!
//! `/tokenize` is not used for Anthropic Messages requests that disable thinking or have system
//! messages between turns. For DeepSeek V4, it gives wrong tokens of a Responses request that sets
//! `enable_thinking` to `null`.
//!
//! SGLang's `/tokenize` drops a tool's null fields and adds them again after the others, which its
//! other routes do not. No request avoids that.
//!
//! The order of null fields affects a Responses request whose tool lacks a `description` or
//! `parameters`, and a chat in which one of them is `null`. The scorer therefore keeps its own
//! tokens for such a request, with the trust `suspect` if a probe differs. Without a tokenizer, the
//! request matches only up to that tool.

use std::collections::BTreeMap;
use std::hash::{BuildHasher as _, Hash, RandomState};

use axum::body::Bytes;
use proto_api::{Document, Input, read_message};
use proto_model::{MediaItem, TokenId};
use scorer_prompt::{
    Budget, ChatApiKind, Engine, PartlyParsedChatBody, REUSE_LIMIT_FIELD, RequestLimits, json_text,
    parse_json,
};
use serde::Deserialize;
use serde_json::{Map, Value};

use crate::models::{ParsedInput, PromptTokenizers};

pub(super) const TOKENIZE: &str = "/tokenize";
const RESPONSES: &str = "/v1/responses/render";
const MESSAGES: &str = "/v1/messages/render";

/// Types of parts that only vLLM's render routes can read.
const RENDER_ONLY_PARTS: [&str; 2] = ["tool_search_output", "tool_result"];
/// The same for parts that only SGLang's conversion knows.
const SGLANG_PARTS: [&str; 1] = ["search_result"];

/// vLLM's route for an input of this kind.
pub(super) fn render_route(api: &str) -> &'static str {
    match api {
        "chat" => "/v1/chat/completions/render",
        "responses" => RESPONSES,
        "messages" => MESSAGES,
        _ => "/v1/completions/render",
    }
}

/// The client's request as it is sent to engines: the same fields, except for model name and salt.
#[derive(Debug)]
pub(crate) struct RenderRequest {
    /// The path of vLLM's render endpoint for this kind of request.
    pub(crate) render: &'static str,
    body: Bytes,
    /// The request as a chat or a completion, the only forms that `/tokenize` accepts. Other
    /// interfaces are converted as in vLLM.
    plain: Bytes,
    limits: RequestLimits,
    /// Whether the body names a model, which an engine may not know.
    pub(super) names_model: bool,
    pub(crate) is_multimodal: bool,
    /// See [`scorer_prompt::PromptLogprobs::reuse_limit`].
    pub(crate) reuse_limit: Option<u32>,
    /// Whether `/tokenize` ignores a field that the prompt depends on.
    needs_render: bool,
    /// Whether `/tokenize` ignores such a field up to vLLM 0.34.
    needs_new_tokenize: bool,
    /// Whether `/tokenize` gives other ids with some models or engine flags.
    is_approximate: bool,
    /// The engine that the request was made for.
    rules: Engine,
}

/// Equal for requests that get the same tokens.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct RequestHash(u128);

impl RenderRequest {
    /// `None` for inputs that engines are not asked about. `parsed` is the parsed `input`. `model`
    /// is the engines' name for the model, and is sent only where the API requires one.
    pub(crate) fn of(
        prompts: &PromptTokenizers,
        rules: Engine,
        input: Input,
        parsed: ParsedInput,
        model: &str,
        adapter: Option<&str>,
    ) -> Option<Self> {
        let render = render_route(input.kind());
        let original = match input {
            Input::Responses(body) | Input::Messages(body) | Input::Completion(body) => Some(body),
            Input::Chat(_) | Input::Text(_) => None,
            Input::Tokens(_) | Input::Keys(_) => return None,
        };
        let mut reuse_limit = match &parsed {
            ParsedInput::Completion(request) => request.prompt_logprobs().reuse_limit(rules),
            _ => None,
        };

        let vllm = match rules {
            Engine::Vllm(_) => rules,
            Engine::Sglang(_) => Engine::default(),
        };
        let mut original = original.and_then(|body| parse_object(&body));
        let mut fields = match parsed {
            ParsedInput::Chat(_, chat) => chat.into_completions_body(vllm).ok()?,
            ParsedInput::Text(text) => Map::from_iter([("prompt".to_owned(), text.into())]),
            ParsedInput::Completion(_) => one_prompt(original.take()?)?,
            ParsedInput::Tokens(_) | ParsedInput::Keys(_) => return None,
        };

        let has = |name: &str| fields.get(name).is_some_and(|value| !value.is_null());
        // Engines handle these two cases by probing their renderer. `/tokenize` does not.
        let is_probed = render == MESSAGES && (has("thinking_off") || has_late_system(&fields));
        let mut needs_render = has("truncate_prompt_tokens") || has("suffix") || is_probed;
        let forbids_tools = fields.get("tool_choice").and_then(Value::as_str) == Some("none");
        let needs_new_tokenize = ["reasoning_effort", "documents", "response_format"]
            .into_iter()
            .any(has);

        fields.shift_remove("model");
        let plain = body(&mut fields, adapter);
        needs_render |= remove_parts(&mut fields, &RENDER_ONLY_PARTS);
        remove_parts(&mut fields, &SGLANG_PARTS);

        // A chat that cannot be read here may be multimodal.
        let mut is_multimodal = render != render_route("completion");
        let readable = Document::new(Some(fields));
        if let Ok(ParsedInput::Chat(_, chat)) =
            prompts.parse(Input::Chat(plain.clone()), &readable, &Budget::Unlimited)
            && let Ok(chat) = chat.into_chat()
        {
            is_multimodal = chat.is_multimodal();
            reuse_limit = reuse_limit.or_else(|| chat.prompt_logprobs().reuse_limit(rules));
        }

        Some(Self {
            render,
            names_model: adapter.is_some() || original.is_some(),
            body: match original {
                Some(mut original) => body(&mut original, Some(adapter.unwrap_or(model))),
                None => plain.clone(),
            },
            plain,
            limits: prompts.limits(),
            is_multimodal,
            reuse_limit,
            needs_render,
            needs_new_tokenize,
            is_approximate: forbids_tools || matches!(render, RESPONSES | MESSAGES),
            rules,
        })
    }

    /// Rules out `/tokenize` where its ids may differ from the request's real ones. In a comparison
    /// such an answer would cause a false finding.
    pub(crate) fn require_exact(&mut self) {
        self.needs_render |= self.is_approximate;
        self.require_tool_field_order();
    }

    /// Rules out `/tokenize` where it would reorder a tool's fields. Tools are near a prompt's start, so
    /// the scorer's own tokens match more, even if its template differs from the engine's.
    pub(crate) fn require_tool_field_order(&mut self) {
        // Older versions have one fixed order.
        if !matches!(self.rules, Engine::Sglang(_)) || !self.rules.since(0, 5, 23) {
            return;
        }

        let mut chat = self.for_tokenize(self.rules);
        let mut tools = elements(&mut chat, "tools").iter();
        self.needs_render |= tools.any(|tool| is_reordered_by_sglang(&tool["function"]));
    }

    /// What is sent to the render endpoint or to [`TOKENIZE`].
    pub(super) fn body_for(&self, path: &str, engine: Engine) -> Bytes {
        if path != TOKENIZE {
            return self.body.clone();
        }
        read_message(self.plain.len(), || json_text(&self.for_tokenize(engine))).into()
    }

    fn for_tokenize(&self, engine: Engine) -> Value {
        let mut fields = parse_json(&self.plain).unwrap_or_default();
        if let Some(mut chat) = self.chat_of_sglang(engine) {
            let model = fields.get_mut("model").map(Value::take);
            chat.extend(model.map(|model| ("model".to_owned(), model)));
            fields = chat.into();
        }

        for message in elements(&mut fields, "messages") {
            self.normalize_content(message);
            if let Engine::Vllm(_) = engine {
                normalize_reasoning(message);
            }
            normalize_calls(message);
        }
        fields
    }

    /// A responses or messages body as SGLang converts it; `None` for other engines and bodies.
    fn chat_of_sglang(&self, engine: Engine) -> Option<Map<String, Value>> {
        let interface = match (engine, self.render) {
            (Engine::Sglang(_), RESPONSES) => ChatApiKind::Responses,
            (Engine::Sglang(_), MESSAGES) => ChatApiKind::Messages,
            _ => return None,
        };
        let body = PartlyParsedChatBody::read(interface, &self.body, &self.limits).ok()?;
        body.into_completions_body(engine).ok()
    }

    /// Converts content parts to a chat's objects of type `text`. Engines refuse the parts of other
    /// APIs.
    fn normalize_content(&self, message: &mut Value) {
        if self.render == MESSAGES
            && message["role"] == "system"
            && let Some(texts) = message["content"].as_array()
            && texts.iter().all(Value::is_string)
        {
            let joined: String = texts.iter().filter_map(Value::as_str).collect();
            message["content"] = joined.into();
        }

        for part in elements(message, "content") {
            if part["type"] == "input_text" || part["type"] == "output_text" {
                part["type"] = "text".into();
            }
        }
    }

    /// Whether the engine's `/tokenize` returns the request's real ids. Before 0.33, vLLM's does
    /// not know the format of gpt-oss.
    pub(super) fn suits_tokenize(&self, engine: Engine) -> bool {
        if self.needs_render || self.is_multimodal {
            return false;
        }
        let reads_all_fields = matches!(engine, Engine::Sglang(_)) || engine.since(0, 35, 0);
        reads_all_fields || (!self.needs_new_tokenize && engine.since(0, 33, 0))
    }

    /// Whether the engine's render endpoints can serve the request. Before vLLM 0.32 they returned
    /// images as tensors.
    pub(super) fn suits_render(&self, engine: Engine) -> bool {
        let Engine::Vllm(_) = engine else {
            return false;
        };
        engine.since(0, if self.is_multimodal { 32 } else { 18 }, 0)
    }

    /// The cache key, which covers the request and its `scope`. Its 128 bits come from secret seeds, so
    /// clients cannot construct a collision.
    pub(crate) fn hash(&self, scope: impl Hash, seeds: &[RandomState; 2]) -> RequestHash {
        let all = (&scope, self.render, &self.body);
        let [one, other] = seeds.each_ref().map(|seed| seed.hash_one(all));
        RequestHash((u128::from(one) << 64) | u128::from(other))
    }
}

/// vLLM's `/tokenize` reads the reasoning of earlier turns under one field name only.
fn normalize_reasoning(message: &mut Value) {
    let fields = message.as_object_mut();
    if let Some(thinking) = fields.and_then(|fields| fields.shift_remove("reasoning_content"))
        && message["reasoning"].as_str().is_none_or(str::is_empty)
    {
        message["reasoning"] = thinking;
    }
}

/// The chat API has a tool call's arguments as a JSON string.
fn normalize_calls(message: &mut Value) {
    for call in elements(message, "tool_calls") {
        if let Some(arguments) = call.pointer_mut("/function/arguments")
            && arguments.is_object()
        {
            *arguments = Value::String(json_text(arguments));
        }
    }
}

/// Whether SGLang's `/tokenize` puts a function's fields into another order than its other routes.
fn is_reordered_by_sglang(function: &Value) -> bool {
    let fields = function.as_object().into_iter().flatten();
    let mut from_first_null = fields.skip_while(|(name, value)| {
        !value.is_null() || !matches!(name.as_str(), "description" | "parameters")
    });
    from_first_null.any(|(_, value)| !value.is_null())
}

/// Removes the content parts of these types from a chat, and returns whether it had any. A part with a `uuid`
/// stays, because it can make vLLM load media whatever its type.
fn remove_parts(chat: &mut Map<String, Value>, kinds: &[&str]) -> bool {
    let messages = chat.get_mut("messages").and_then(Value::as_array_mut);
    let mut had_any = false;
    for message in messages.into_iter().flatten() {
        if let Some(Value::Array(parts)) = message.get_mut("content") {
            let count = parts.len();
            let is_of_kinds = |part: &Value| kinds.iter().any(|kind| part["type"] == *kind);
            parts.retain(|part| !is_of_kinds(part) || !part["uuid"].is_null());
            had_any |= parts.len() < count;
        }
    }
    had_any
}

fn parse_object(body: &[u8]) -> Option<Map<String, Value>> {
    match parse_json(body) {
        Ok(Value::Object(fields)) => Some(fields),
        _ => None,
    }
}

/// Empty if the field is not an array.
fn elements<'a>(object: &'a mut Value, field: &str) -> &'a mut [Value] {
    let array = object.get_mut(field).and_then(Value::as_array_mut);
    array.map(Vec::as_mut_slice).unwrap_or_default()
}

fn has_late_system(fields: &Map<String, Value>) -> bool {
    let messages = fields.get("messages").and_then(Value::as_array);
    let mut later = messages.into_iter().flatten().skip(1);
    later.any(|message| message["role"] == "system")
}

/// The body of a completion with a single text prompt. Engines are not asked about several prompts, and
/// embeddings count as one.
fn one_prompt(mut fields: Map<String, Value>) -> Option<Map<String, Value>> {
    if fields
        .get("prompt_embeds")
        .is_some_and(|embeds| !embeds.is_null())
    {
        return None;
    }
    fields.shift_remove(REUSE_LIMIT_FIELD);

    let prompt = fields.get_mut("prompt")?;
    if let Value::Array(prompts) = prompt {
        if prompts.len() != 1 {
            return None;
        }
        *prompt = prompts.pop()?;
    }
    prompt.is_string().then_some(fields)
}

fn body(fields: &mut Map<String, Value>, model: Option<&str>) -> Bytes {
    if let Some(model) = model {
        fields.insert("model".to_owned(), model.into());
    }
    // Ask only for the positions and hashes of images, not for their pixels.
    fields.insert("mm_payload".to_owned(), "none".into());
    json_text(fields).into()
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct EngineTokens {
    pub(crate) ids: Vec<TokenId>,
    /// Multimodal items, ordered by offset.
    pub(crate) items: Vec<MediaItem>,
}

/// vLLM's `GenerateRequest`, or the answer of `/tokenize`.
#[derive(Deserialize)]
struct Rendered {
    #[serde(alias = "tokens")]
    token_ids: Vec<TokenId>,
    features: Option<Features>,
}

/// By kind: `image`, `video`, `audio`.
#[derive(Deserialize)]
struct Features {
    mm_hashes: BTreeMap<String, Vec<String>>,
    mm_placeholders: BTreeMap<String, Vec<Placeholder>>,
}

#[derive(Deserialize)]
struct Placeholder {
    offset: u32,
    length: u32,
}

impl EngineTokens {
    pub(crate) fn read(answer: &[u8]) -> Result<Self, serde_json::Error> {
        // The route for completions answers with a list.
        let [rendered]: [Rendered; 1] = if answer.trim_ascii_start().starts_with(b"[") {
            serde_json::from_slice(answer)?
        } else {
            [serde_json::from_slice(answer)?]
        };

        let mut items = Vec::new();
        if let Some(mut features) = rendered.features {
            for (kind, names) in features.mm_hashes {
                let placeholders = features.mm_placeholders.remove(&kind).unwrap_or_default();
                let named = placeholders.into_iter().zip(names);
                items.extend(named.map(|(placeholder, identifier)| MediaItem {
                    identifier,
                    offset: placeholder.offset,
                    length: placeholder.length,
                }));
            }
            items.sort_by_key(|item| item.offset);
        }
        Ok(Self {
            ids: rendered.token_ids,
            items,
        })
    }

    /// About the memory that the tokens take in the cache.
    pub(crate) fn bytes(&self) -> u64 {
        let items = self.items.iter().map(|item| item.identifier.len() + 64);
        (self.ids.capacity() * size_of::<u32>() + items.sum::<usize>() + 128) as u64
    }
}
