//! Reads a request: its path, its body's fields, and its model.

use std::borrow::Cow;
use std::time::Instant;

use bytes::Bytes;
use router_discovery::PoolView;

use crate::body::BodyFields;
use crate::encoding::{BodyDecoder, BodyText, is_encoded, parse_body};
use crate::model::{ResolvedModel, model_rules_matter, resolve};
use crate::multimodal::{MEDIA_BYTES, text_bytes};
use crate::{ModelNameRestorer, Refused, RefusedKind, RouteRequest};

pub(crate) struct ReadRequest<'a> {
    pub(crate) path: ApiPath,
    /// `None` where the body is not read.
    body: Option<(BodyText<'a>, BodyFields)>,
    pub(crate) model: ResolvedModel,
    /// Bytes that an engine may have to compute. Each media string counts as [`MEDIA_BYTES`].
    pub(crate) bytes: usize,
}

impl<'a> ReadRequest<'a> {
    pub(crate) async fn read(
        request: &RouteRequest,
        view: &PoolView,
        decoder: &'a BodyDecoder,
        until: Instant,
        keeps_document: bool,
    ) -> Result<Self, Refused> {
        // Some servers ignore a line end after a path, which would bypass the model's rules.
        if plain_path(&request.path).contains(char::is_control) {
            let message = "the path has a control character";
            return Err(Refused::new(RefusedKind::BadRequest, message));
        }
        let body = request.body.as_ref().filter(|body| !body.is_empty());
        let (path, read) = match (body, ApiPath::of(&request.path)) {
            // Nothing to read: any endpoint will do.
            (None, _) | (_, ApiPath::Unknown) => (ApiPath::Unknown, None),
            (Some(body), path) => {
                let text = decoder.read(&request.headers, body, until).await;
                let keeps_document = keeps_document && path != ApiPath::Named;
                (path, fields(request, text, view, keeps_document).await?)
            }
        };
        // No model rule applies to a body that is not read.
        let name = match &read {
            Some((_, fields)) => fields.model.as_deref(),
            None => Some(""),
        };
        let bytes = match (&read, body) {
            (Some((text, fields)), _) => text_bytes(&text.bytes, &fields.media),
            // The size of an upload or an unreadable body says nothing about its cost.
            (None, body) => body.map_or(0, Bytes::len).min(MEDIA_BYTES),
        };
        let mut model = resolve(view, &request.headers, name, &request.request_id);
        if let Some(priority) = request.client.and_then(|client| client.priority) {
            model.priority = priority;
        }
        Ok(Self {
            model,
            path,
            body: read,
            bytes,
        })
    }

    /// The body as UTF-8 text; `None` where it was not read.
    pub(crate) fn text(&self) -> Option<(&Bytes, &BodyFields)> {
        let (text, fields) = self.body.as_ref()?;
        Some((&text.bytes, fields))
    }

    /// Whether the request has a prompt that engines may have cached.
    pub(crate) fn is_scored(&self) -> bool {
        !matches!(self.path, ApiPath::Named | ApiPath::Unknown)
    }

    /// Whether the engine's model computes the request. An engine with a dead core still tokenises.
    pub(crate) fn is_computed(&self, path: &str) -> bool {
        let is_text_only = ["tokenize", "count_tokens", "render"].map(|last| path.ends_with(last));
        self.path != ApiPath::Unknown && !is_text_only.contains(&true)
    }

    /// The model as the client named it; empty where none was read.
    pub(crate) fn named_model(&self) -> &str {
        let model = self.text().and_then(|(_, fields)| fields.model.as_deref());
        model.unwrap_or_default()
    }

    /// The model that the engine is asked for; empty where none was read.
    pub(crate) fn target_model(&self) -> &str {
        self.text().map_or("", |_| self.model.target.as_str())
    }

    pub(crate) fn is_streamed(&self) -> bool {
        self.text().is_some_and(|(_, fields)| fields.is_streamed)
    }

    /// `None` where the engine answers under the name that the client knows.
    pub(crate) fn model_name(&self) -> Option<ModelNameRestorer> {
        let named = self.named_model();
        let is_other = self.model.renamed && !named.is_empty();
        is_other.then(|| ModelNameRestorer::new(self.target_model(), named))
    }

    /// The body with the target model, if the model was renamed, and whether the original was
    /// decoded.
    pub(crate) fn rewritten(&self) -> Option<(Bytes, bool)> {
        let (text, fields) = self.body.as_ref().filter(|_| self.model.renamed)?;
        let body = fields.renamed(&text.bytes, &self.model.target);
        Some((body.into(), text.decoded))
    }
}

/// Parses a body. An engine may or may not honour a `content-encoding` that cannot be decoded here.
/// Such a body is refused if it could bypass an InferenceModel. Otherwise it is routed, unread if
/// it is not JSON.
async fn fields<'a>(
    request: &RouteRequest,
    text: BodyText<'a>,
    view: &PoolView,
    keeps_document: bool,
) -> Result<Option<(BodyText<'a>, BodyFields)>, Refused> {
    let is_undecoded = !text.decoded && is_encoded(&request.headers);
    if is_undecoded && model_rules_matter(view) {
        return Err(Refused::new(
            RefusedKind::BadRequest,
            "the body's content-encoding cannot be read here, and this pool has InferenceModels \
             that depend on its model: send it uncompressed, or with gzip or zstd",
        ));
    }
    let read = move |bytes: &[u8]| BodyFields::read(bytes, keeps_document);
    match parse_body(&text.bytes, read).await {
        Ok(fields) => Ok(Some((text, fields))),
        Err(_) if is_undecoded => Ok(None),
        Err(error) => Err(Refused::new(RefusedKind::BadRequest, error.to_string())),
    }
}

/// The kind of body that a path expects.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ApiPath {
    /// OpenAI's chat completions: scored.
    Chat,
    /// OpenAI's completions: scored.
    Completion,
    /// OpenAI's responses, which Codex uses: scored.
    Responses,
    /// Anthropic's messages, which Claude Code uses: scored.
    Messages,
    /// Another body that names a model: routed by load.
    Named,
    /// Anything else: routed by load, and not read.
    Unknown,
}

/// Matched as suffixes: a gateway may serve the API under a prefix, and rewrite the path only after
/// the picker.
const API_PATHS: [(&str, ApiPath); 17] = [
    ("/chat/completions", ApiPath::Chat),
    ("/completions", ApiPath::Completion),
    ("/responses", ApiPath::Responses),
    ("/messages", ApiPath::Messages),
    ("/messages/count_tokens", ApiPath::Named),
    ("/tokenize", ApiPath::Named),
    ("/detokenize", ApiPath::Named),
    ("/completions/render", ApiPath::Named),
    ("/embeddings", ApiPath::Named),
    ("/v2/embed", ApiPath::Named),
    ("/rerank", ApiPath::Named),
    ("/score", ApiPath::Named),
    ("/classify", ApiPath::Named),
    ("/pooling", ApiPath::Named),
    ("/moderations", ApiPath::Named),
    ("/images/generations", ApiPath::Named),
    ("/inference/v1/generate", ApiPath::Named),
];

impl ApiPath {
    /// Classifies a `:path` without its query. Accepts every spelling that engines do, because an
    /// unrecognised path is routed unread and would bypass its model's rules.
    pub(crate) fn of(path: &str) -> Self {
        let path = plain_path(path);
        let known = API_PATHS.iter().find(|(suffix, _)| path.ends_with(suffix));
        known.map_or(Self::Unknown, |(_, kind)| *kind)
    }
}

/// Whether the model is read from the body of requests for a path.
pub fn names_model(path: &str) -> bool {
    ApiPath::of(path) != ApiPath::Unknown
}

/// Normalises a path: decodes escapes once, as servers do, and resolves empty, `.` and `..`
/// segments. Invalid UTF-8 matches no path of the API.
pub fn plain_path(path: &str) -> Cow<'_, str> {
    let is_plain = path.starts_with('/') && !path.ends_with('/');
    if is_plain && !["%", "//", "/."].iter().any(|part| path.contains(part)) {
        return Cow::Borrowed(path);
    }
    let decoded = percent_encoding::percent_decode_str(path).decode_utf8_lossy();
    let mut segments = Vec::new();
    for segment in decoded.split('/') {
        match segment {
            "" | "." => {}
            ".." => {
                segments.pop();
            }
            _ => segments.push(segment),
        }
    }
    Cow::Owned(format!("/{}", segments.join("/")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_suffix_decides() {
        for (path, expected) in [
            ("/v1/chat/completions", ApiPath::Chat),
            ("/team-a/v1/chat/completions", ApiPath::Chat),
            ("/v1/completions", ApiPath::Completion),
            ("/v1/completions/", ApiPath::Completion),
            ("/v1/embeddings", ApiPath::Named),
            ("/v2/rerank", ApiPath::Named),
            ("/llm/qwen/chat/completions", ApiPath::Chat),
            ("/openai/v1/responses", ApiPath::Responses),
            ("/v1/responses/resp_1", ApiPath::Unknown),
            ("/anthropic/v1/messages", ApiPath::Messages),
            ("/v1/messages/count_tokens", ApiPath::Named),
            ("/v1/chat/completions/render", ApiPath::Named),
            ("/v1/chat/%63ompletions", ApiPath::Chat),
            ("/%76%31%2Fchat%2fcompletions", ApiPath::Chat),
            ("/v1/chat/completions//", ApiPath::Chat),
            ("//v1///chat/completions", ApiPath::Chat),
            ("/v1/./chat/x/../completions/.", ApiPath::Chat),
            // Decoded once: servers do not decode what they decoded.
            ("/v1/chat/%2563ompletions", ApiPath::Unknown),
            ("/v1/chat/Completions", ApiPath::Unknown),
            ("/v1/chat/completions%", ApiPath::Unknown),
            ("/v1/chat/completions%6", ApiPath::Unknown),
            ("/v1/chat/completions%zz", ApiPath::Unknown),
            ("/v1/chat/completions%ff", ApiPath::Unknown),
            ("/../..", ApiPath::Unknown),
            ("/v1/models", ApiPath::Unknown),
            ("/v1/audio/transcriptions", ApiPath::Unknown),
            ("/v1/chat/completionsx", ApiPath::Unknown),
            ("/", ApiPath::Unknown),
            ("", ApiPath::Unknown),
        ] {
            assert_eq!(ApiPath::of(path), expected, "{path}");
        }
    }
}
