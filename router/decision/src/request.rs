//! Reads a request: its path, its body's fields, and its model.

pub(crate) mod marks;
pub(crate) mod model;
pub(crate) mod prompt_hashes;

use std::ops::Range;
use std::time::Instant;

use bytes::Bytes;
use router_discovery::PoolView;

use crate::RouteRequest;
use crate::request::model::{ResolvedModel, model_rules_matter, resolve};
use router_openai::{ApiPath, ModelNameRestorer, Refused, RefusedKind, plain_path};
use router_openai::{BodyDecoder, BodyText, is_encoded, parse_body};
use router_openai::{BodyFields, Member};
use router_openai::{MEDIA_BYTES, text_bytes};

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
                let keeps_document = keeps_document && path.is_scored_as_sent();
                match fields(request, text, view, keeps_document).await {
                    // Other servers use these paths for other bodies.
                    Err(_) if path.is_native() && !model_rules_matter(view) => (path, None),
                    read => (path, read?),
                }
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
        let bytes = request.tokens.as_ref().map_or(bytes, |it| it.ids_le.len());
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

    /// A short member's JSON, without the quotes of a string; `None` where it is missing or empty.
    pub(crate) fn member(&self, member: Member) -> Option<&str> {
        let (text, fields) = self.text()?;
        let json = str::from_utf8(&text[fields.at(member)?]).ok()?;
        let unquoted = || json.strip_prefix('"')?.strip_suffix('"');
        Some(unquoted().unwrap_or(json))
    }

    /// The adapter that SGLang's field `lora_path` names.
    pub(crate) fn adapter(&self) -> Option<&str> {
        self.member(Member::Adapter)
    }

    /// The prompt's messages, text or token ids.
    pub(crate) fn prompt_at(&self) -> Option<Range<usize>> {
        let members: &[_] = match self.path {
            ApiPath::Chat | ApiPath::Messages | ApiPath::OllamaChat => &[Member::Messages],
            ApiPath::Completion | ApiPath::OllamaGenerate => &[Member::Prompt],
            ApiPath::Responses => &[Member::Input],
            ApiPath::Generate => &[Member::TokenIds, Member::Text, Member::Prompt],
            ApiPath::Named | ApiPath::Unknown => &[],
        };
        members.iter().find_map(|member| self.text()?.1.at(*member))
    }

    /// The `/v1/completions` body with the same prompt, for paths that scorers do not know.
    pub(crate) fn as_completion(&self) -> Option<Vec<u8>> {
        let ((text, fields), prompt) = (self.text()?, self.prompt_at()?);
        let mut body = b"{".to_vec();
        for (name, member) in [("cache_salt", Member::Salt), ("lora_path", Member::Adapter)] {
            if let Some(at) = fields.at(member) {
                body.extend([b"\"", name.as_bytes(), b"\":", &text[at], b","].concat());
            }
        }
        body.extend(br#""prompt":"#);
        match (self.member(Member::System), text[prompt].split_first()?) {
            // As SGLang joins them.
            (Some(system), (b'"', rest)) => {
                body.extend([b"\"", system.as_bytes(), br"\n\n", rest].concat())
            }
            (_, (first, rest)) => {
                body.push(*first);
                body.extend_from_slice(rest);
            }
        }
        body.push(b'}');
        Some(body)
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
        let by_default = matches!(self.path, ApiPath::OllamaChat | ApiPath::OllamaGenerate);
        self.member(Member::Stream)
            .map_or(by_default, |value| value == "true")
    }

    /// `None` where the engine answers under the name that the client knows.
    pub(crate) fn model_name(&self) -> Option<ModelNameRestorer> {
        let named = self.named_model();
        let is_other = self.model.renamed && !named.is_empty();
        is_other.then(|| ModelNameRestorer::new(self.target_model(), named))
    }

    /// The body with the target model and the field `priority`, if that changes it, and whether the
    /// original was decoded.
    pub(crate) fn rewritten(&self, priority: Option<i64>) -> Option<(Bytes, bool)> {
        let model = self
            .model
            .renamed
            .then(|| ("model", self.model.target.as_str().into()));
        let priority = priority.map(|priority| ("priority", priority.into()));
        let members = Vec::from_iter(model.into_iter().chain(priority));
        let (text, fields) = self.body.as_ref().filter(|_| !members.is_empty())?;
        Some((fields.with(&text.bytes, members).into(), text.decoded))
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
