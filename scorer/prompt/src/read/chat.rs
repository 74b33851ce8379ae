//! `/v1/chat/completions` bodies. The other chat interfaces are converted to this one.

use serde_json::{Map, Value};

use super::body::ChatErrorJsonPaths;
use super::fields::{ObjectFields, Path, within};
use super::message::Message;
use super::tools::{self, Tool, ToolChoice};
use super::{BodyError, ChatApiKind, CommonRequestFields, PartlyParsedChatBody, PromptLogprobs};
use crate::limits::RequestLimits;

/// A `/v1/chat/completions` body, as far as it decides the prompt.
#[derive(Debug, Clone)]
pub struct ChatRequest {
    pub(crate) common: CommonRequestFields,
    pub(crate) parts: ChatTemplateFields,
    /// The request's own template, or the error to report if the engine would use it.
    pub(crate) template: Option<Result<String, BodyError>>,
    /// See [`ObjectFields::forwarded_ids`].
    pub(crate) forwarded_ids: Option<Vec<u32>>,
    /// The size of the client's body, which limits that of the prompt's text.
    pub(crate) body_bytes: usize,
}

#[derive(Debug, Clone)]
pub(crate) struct ChatTemplateFields {
    /// Which of the engine's interfaces made the chat from its body.
    pub(crate) interface: ChatApiKind,
    pub(crate) messages: Vec<Message>,
    pub(crate) tools: Option<Vec<Tool>>,
    pub(crate) tool_choice: ToolChoice,
    pub(crate) add_generation_prompt: bool,
    pub(crate) continue_final_message: bool,
    pub(crate) documents: Option<Value>,
    /// A name, or the text of a number.
    pub(crate) reasoning_effort: Option<String>,
    /// Whether a `/v1/messages` body asks for no thinking.
    pub(crate) thinking_off: bool,
    pub(crate) variables: Map<String, Value>,
    pub(crate) sglang: SglangFields,
}

/// The fields of a chat that only SGLang reads. Other engines ignore them, so no value is refused.
#[derive(Debug, Clone)]
pub(crate) struct SglangFields {
    pub(crate) thinking: Value,
    pub(crate) reasoning: Value,
    /// The prompt, in place of the messages.
    pub(crate) input_ids: Option<Vec<u32>>,
    pub(crate) has_session: bool,
    /// The last message is the assistant's, with DeepSeek's `prefix: true`.
    pub(crate) ends_with_prefix: bool,
}

impl SglangFields {
    /// `fields` must still have its messages.
    fn parse(fields: &mut ObjectFields<'_>) -> Self {
        let is_prefix = |message: &Value| {
            let role = message["role"].as_str().unwrap_or_default();
            message["prefix"] == true && role.eq_ignore_ascii_case("assistant")
        };

        let ids = fields.take("input_ids");
        Self {
            thinking: fields.take("thinking").unwrap_or_default(),
            reasoning: fields.take("reasoning").unwrap_or_default(),
            input_ids: ids.and_then(|ids| serde_json::from_value(ids).ok()),
            has_session: fields.has("session_id"),
            ends_with_prefix: fields.last_of("messages").is_some_and(is_prefix),
        }
    }
}

impl ChatTemplateFields {
    pub(crate) fn is_multimodal(&self) -> bool {
        self.messages
            .iter()
            .any(|message| message.content.is_multimodal())
    }

    /// The length of the messages' content.
    pub(crate) fn text_bytes(&self) -> usize {
        self.messages
            .iter()
            .map(|message| message.content.text_bytes())
            .sum()
    }

    /// Refuses variables that the engine sets itself. It depends on the engine and its flags whether
    /// they replace its own.
    pub(crate) fn check_variables(&self) -> Result<(), BodyError> {
        const RESERVED: [&str; 5] = [
            "chat_template",
            "tokenize",
            "messages",
            "conversation",
            "tools",
        ];

        let is_set = |name: &&str| {
            self.variables
                .get(*name)
                .is_some_and(|value| !value.is_null())
        };
        match RESERVED.into_iter().find(is_set) {
            Some(name) => Err(BodyError::ReservedVariable { name }),
            None => Ok(()),
        }
    }
}

impl ChatRequest {
    pub fn parse(body: &[u8], limits: &RequestLimits) -> Result<Self, BodyError> {
        PartlyParsedChatBody::read(ChatApiKind::Completions, body, limits)?.into_chat()
    }

    pub(super) fn from_fields(
        mut fields: ObjectFields<'_>,
        paths: &ChatErrorJsonPaths,
        limits: &RequestLimits,
        body_bytes: usize,
    ) -> Result<Self, BodyError> {
        let forwarded_ids = fields.forwarded_ids(limits)?;
        let common = fields.common(false)?;
        let template = parse_template(&mut fields, limits);
        let sglang = SglangFields::parse(&mut fields);
        let messages = parse_messages(&mut fields, paths, limits)?;
        let tools = tools::definitions(&mut fields, paths, limits)?;

        let interface = paths.interface;
        Ok(Self {
            common,
            parts: ChatTemplateFields {
                interface,
                thinking_off: interface == ChatApiKind::Messages && fields.has("thinking_off"),
                messages,
                tools,
                tool_choice: tools::choice(&mut fields),
                add_generation_prompt: fields.bool("add_generation_prompt").unwrap_or(true),
                continue_final_message: fields.bool("continue_final_message").unwrap_or(false),
                documents: parse_documents(&mut fields, limits)?,
                reasoning_effort: fields
                    .take("reasoning_effort")
                    .as_ref()
                    .and_then(effort_text),
                variables: parse_variables(&mut fields, limits)?,
                sglang,
            },
            template,
            forwarded_ids,
            body_bytes,
        })
    }

    pub fn prompt_logprobs(&self) -> PromptLogprobs {
        self.common.prompt_logprobs
    }

    pub fn is_multimodal(&self) -> bool {
        self.parts.is_multimodal()
    }
}

fn parse_template(
    fields: &mut ObjectFields<'_>,
    limits: &RequestLimits,
) -> Option<Result<String, BodyError>> {
    // vLLM falls back to the model's template if this one is empty.
    let template = match fields.take("chat_template")? {
        Value::String(template) if !template.is_empty() => template,
        _ => return None,
    };

    let checked = match limits.template_bytes {
        0 => Err(BodyError::TemplateNotAllowed),
        limit if template.len() > limit => Err(BodyError::TooMany {
            path: "chat_template (in bytes)".to_owned(),
            count: template.len(),
            limit,
        }),
        _ => Ok(template),
    };
    Some(checked)
}

fn parse_messages(
    fields: &mut ObjectFields<'_>,
    paths: &ChatErrorJsonPaths,
    limits: &RequestLimits,
) -> Result<Vec<Message>, BodyError> {
    let Some(messages) = fields.array("messages", limits.messages)? else {
        return Err(fields.missing("messages", "an array of messages"));
    };

    messages
        .into_iter()
        .enumerate()
        .map(|(index, message)| paths.message(index, |path| Message::parse(message, path, limits)))
        .collect()
}

fn parse_variables(
    fields: &mut ObjectFields<'_>,
    limits: &RequestLimits,
) -> Result<Map<String, Value>, BodyError> {
    let Some(Value::Object(mut variables)) = fields.take("chat_template_kwargs") else {
        return Ok(Map::new());
    };

    // An engine that is asked for the tokens would run this template.
    let template = variables.get("chat_template");
    if limits.template_bytes == 0 && template.is_some_and(|template| !template.is_null()) {
        return Err(BodyError::TemplateNotAllowed);
    }

    variables.shift_remove("continue_final_message");
    Ok(variables)
}

fn parse_documents(
    fields: &mut ObjectFields<'_>,
    limits: &RequestLimits,
) -> Result<Option<Value>, BodyError> {
    let Some(Value::Array(documents)) = fields.take("documents") else {
        return Ok(None);
    };
    let documents = within(Path::Root.field("documents"), documents, limits.items)?;
    Ok(Some(Value::Array(documents)))
}

/// Any name is accepted, because engines differ in their names and add new ones.
pub(crate) fn effort_text(effort: &Value) -> Option<String> {
    match effort {
        Value::String(name) => Some(name.clone()),
        Value::Number(share) => Some(share.to_string()),
        _ => None,
    }
}
