//! Bodies of all interfaces that take a chat.

use std::fmt;

use proto_model::CacheSalt;
use serde_json::{Map, Value};

use super::fields::{ObjectFields, Path};
use super::{
    Body, BodyError, ChatRequest, PlainPrompt, SglangConversionRules, messages, responses, sglang,
};
use crate::engine::Engine;
use crate::limits::RequestLimits;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ChatApiKind {
    Completions,
    Responses,
    Messages,
}

/// A request body with a chat, parsed as far as possible without its model.
pub struct PartlyParsedChatBody {
    interface: ChatApiKind,
    model: Option<String>,
    salt: Option<CacheSalt>,
    rest: ObjectFields<'static>,
    bytes: usize,
    limits: RequestLimits,
}

impl fmt::Debug for PartlyParsedChatBody {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PartlyParsedChatBody")
            .field("interface", &self.interface)
            .field("model", &self.model)
            .finish_non_exhaustive()
    }
}

impl PartlyParsedChatBody {
    pub fn read(
        interface: ChatApiKind,
        body: &[u8],
        limits: &RequestLimits,
    ) -> Result<Self, BodyError> {
        Self::of_body(interface, body.into(), limits)
    }

    pub fn of_body(
        interface: ChatApiKind,
        body: Body<'_>,
        limits: &RequestLimits,
    ) -> Result<Self, BodyError> {
        let bytes = body.bytes.len();
        let mut fields = ObjectFields::of_body(body, limits)?;
        Ok(Self {
            interface,
            model: fields.string("model")?,
            salt: fields.salt()?,
            rest: fields,
            bytes,
            limits: *limits,
        })
    }

    pub fn model(&self) -> Option<&str> {
        self.model.as_deref()
    }

    pub fn cache_salt(&self) -> Option<&CacheSalt> {
        self.salt.as_ref()
    }

    /// The adapter that SGLang's field `lora_path` names. Only chat completions have the field.
    pub fn lora_path(&self) -> Option<&str> {
        if self.interface != ChatApiKind::Completions {
            return None;
        }
        self.rest.lora_path()
    }

    /// The chat as vLLM converts it. For a prompt use [`Model::read_chat`](crate::Model::read_chat),
    /// which converts as the model's engine does.
    pub fn into_chat(self) -> Result<ChatRequest, BodyError> {
        self.into_chat_by(Engine::default(), None)
    }

    pub(crate) fn into_chat_by(
        self,
        engine: Engine,
        sglang: Option<SglangConversionRules>,
    ) -> Result<ChatRequest, BodyError> {
        let model = self.model.clone();
        let salt = self.salt.clone();
        let limits = self.limits;
        let bytes = self.bytes;

        let (fields, paths) = self.into_fields(engine, sglang)?;
        let mut chat = ChatRequest::from_fields(fields, &paths, &limits, bytes)?;
        chat.common.model = model;
        chat.common.salt = salt;
        Ok(chat)
    }

    /// The first `max_bytes` of the chat as plain bytes.
    pub fn into_plain(self, max_bytes: usize) -> Result<PlainPrompt, BodyError> {
        let model = self.model.clone();
        let salt = self.salt.clone();
        let limits = self.limits;

        let (fields, paths) = self.into_fields(Engine::default(), None)?;
        PlainPrompt::of_chat(fields, &paths, model, salt, &limits, max_bytes)
    }

    /// The `/v1/chat/completions` body that the engine converts this one to, without the model's
    /// name and the salt. Where that depends on the template, a common one is assumed.
    pub fn into_completions_body(self, engine: Engine) -> Result<Map<String, Value>, BodyError> {
        let (fields, _) = self.into_fields(engine, SglangConversionRules::assumed(engine))?;
        let mut fields = fields.into_rest();
        fields.retain(|_, value| !value.is_null());
        Ok(fields)
    }

    /// The fields of the equivalent `/v1/chat/completions` body, and their paths in the client's
    /// body.
    fn into_fields(
        self,
        engine: Engine,
        rules: Option<SglangConversionRules>,
    ) -> Result<(ObjectFields<'static>, ChatErrorJsonPaths), BodyError> {
        use ChatApiKind::{Completions, Messages, Responses};

        let body = self.rest;
        let limits = &self.limits;
        let (fields, messages) = match (self.interface, rules) {
            (Completions, _) => (body, Vec::new()),
            (Responses, None) => responses::to_chat(body, engine, limits)?,
            (Messages, None) => messages::to_chat(body, limits)?,
            (Responses, Some(rules)) => sglang::responses::to_chat(body, rules, limits)?,
            (Messages, Some(rules)) => sglang::messages::to_chat(body, rules, limits)?,
        };

        let paths = ChatErrorJsonPaths {
            interface: self.interface,
            messages,
        };
        Ok((fields, paths))
    }
}

/// The paths of a chat's parts in the client's body, for errors.
pub(super) struct ChatErrorJsonPaths {
    pub(super) interface: ChatApiKind,
    /// Each message's index in the client's own list; empty if the indexes are the same.
    messages: Vec<usize>,
}

impl ChatErrorJsonPaths {
    /// Calls `read` with the path of a message.
    pub(super) fn message<T>(&self, index: usize, read: impl FnOnce(Path<'_>) -> T) -> T {
        let name = match self.interface {
            ChatApiKind::Responses => "input",
            _ => "messages",
        };
        let list = Path::Root.field(name);
        let index = self.messages.get(index).unwrap_or(&index);
        self.read(list.index(*index), read)
    }

    /// Calls `read` with the path of a tool. Tools of `/v1/responses` may be nested, so their paths
    /// have no index.
    pub(super) fn tool<T>(&self, index: usize, read: impl FnOnce(Path<'_>) -> T) -> T {
        match self.interface {
            ChatApiKind::Responses => self.read(Path::Root.field("tools[]"), read),
            _ => self.read(Path::Root.field("tools").index(index), read),
        }
    }

    fn read<T>(&self, path: Path<'_>, read: impl FnOnce(Path<'_>) -> T) -> T {
        match self.interface {
            ChatApiKind::Completions => read(path),
            _ => read(Path::Converted(&path)),
        }
    }
}
