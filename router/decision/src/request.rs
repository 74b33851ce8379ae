//! What the steps know of a request: its path, its body's fields, its model, and hashes of its prompt.

mod engine_naming;
mod mixed_adapters;
pub(crate) mod model;
pub(crate) mod prompt_hashes;
mod requirements;
mod reuse_limit;
mod route_request;
mod salt_gaps;
mod split;
mod subset;

use std::sync::Once;

use bytes::Bytes;
use common_openai::{
    ApiPath, BodyDecoder, BodyFields, BodyMemberName, BodyText, MULTIMODAL_ITEM_BYTES, Refused,
    RefusedKind, TransferBodyBuilder, is_encoded, is_steering, parse_body, plain_path, text_bytes,
};
pub use mixed_adapters::{TENANT_SALT_PREFIX, TENANT_WIDE_SALT_END};
use pool_discovery::PoolView;
pub(crate) use requirements::Purpose;
pub use requirements::{REGIONS_HEADER, Requirements};
pub use route_request::{ApiKeyRequestLimit, ClientOrigin, KnownClient, RouteRequest, TokenPrompt};
use serde::Deserialize;
pub(crate) use subset::AddressSet;
pub use subset::{Subset, SubsetEntry, allowed};
use tokio::time::Instant;

use self::model::{ResolvedModel, model_rules_matter, resolve};

/// The last parts of the paths that need only the engine's tokenizer.
const TOKENIZER_PATHS: [&str; 3] = ["tokenize", "count_tokens", "render"];

/// The last parts of further paths for which the model computes nothing.
const UNCOMPUTED_PATHS: [&str; 5] = [
    "/input_tokens",
    "/apply-template",
    "/api/show",
    "/cancel",
    "/abort_request",
];

/// Whether a request is known to give the model no work. One with an unknown path may be work.
#[must_use]
pub fn computes_nothing(path: &str) -> bool {
    let path = plain_path(path);
    let mut known = TOKENIZER_PATHS
        .iter()
        .chain(&UNCOMPUTED_PATHS)
        .chain(&requirements::WAKING_PATHS);
    known.any(|last| path.ends_with(last))
}

/// Whether a decision depends on a header, or continues the trace that it names. Our gateway passes on
/// no others.
#[must_use]
pub fn reads_header(name: &str) -> bool {
    name.starts_with("x-llm-d-")
        || name.starts_with("x-gateway-")
        || is_steering(name)
        || prompt_hashes::names_conversation(name)
        || requirements::HEADERS.contains(&name)
        || matches!(name, "content-encoding" | "traceparent" | "tracestate")
}

/// How much of a body is parsed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum BodyParseDepth {
    /// Only the fields that the picker reads.
    Fields,
    /// Also the whole document, which saves a scorer in this process from parsing it again.
    Document,
}

/// Holds a permit of the decoder while its body is decompressed.
pub(crate) struct ParsedRequest<'a> {
    /// `Unknown` also where the request has no body.
    pub(crate) path: ApiPath,
    /// `None` where the body is not read.
    body: Option<ParsedBody<'a>>,
    pub(crate) model: ResolvedModel,
    /// Bytes that an engine may have to compute. Each multimodal string counts as [`MULTIMODAL_ITEM_BYTES`].
    pub(crate) bytes: usize,
}

struct ParsedBody<'a> {
    text: BodyText<'a>,
    fields: BodyFields,
}

/// A body that the decision has changed. It has no content encoding.
pub(crate) struct RewrittenBody {
    pub(crate) bytes: Bytes,
    /// The client's `content-encoding` does not apply to it.
    pub(crate) was_decoded: bool,
}

impl<'a> ParsedRequest<'a> {
    pub(crate) async fn parse(
        route: &RouteRequest,
        view: &PoolView,
        decoder: &'a BodyDecoder,
        parsing: BodyParseDepth,
    ) -> Result<Self, Refused> {
        // Some servers ignore a line end after a path, which would bypass the model's rules.
        if plain_path(&route.path).contains(char::is_control) {
            let message = "the path has a control character";
            return Err(Refused::new(RefusedKind::BadRequest, message));
        }

        let sent_body = route.body.as_ref().filter(|body| !body.is_empty());
        let mut path = match sent_body {
            Some(_) => ApiPath::of(&route.path),
            None => ApiPath::Unknown,
        };

        // `/invocations` names a model. On both routes, SGLang's decode engine needs a prefill engine.
        let mut is_invocation = false;
        if sent_body.is_some()
            && let Some(cloud_path) = ApiPath::of_cloud_route(&route.path)
            && (cloud_path == ApiPath::Generate || !view.prefill_endpoints.is_empty())
        {
            path = cloud_path;
            is_invocation = cloud_path == ApiPath::Generate;
        }

        let mut body = None;
        if let Some(sent_body) = sent_body
            && (path != ApiPath::Unknown || route.path.is_empty())
        {
            let until = route.scoring_deadline().unwrap_or_else(Instant::now);
            let text = decoder.read(&route.headers, sent_body, until).await;
            body = ParsedBody::parse(text, route, path, view, parsing).await?;
        }

        if route.path.is_empty()
            && let Some(ParsedBody { text, fields }) = &body
        {
            path = ApiPath::of_body(&text.bytes, fields, &route.headers);
            body = body.filter(|_| path != ApiPath::Unknown);
        }
        if is_invocation {
            path = body
                .as_ref()
                .map_or(ApiPath::Unknown, ParsedBody::invoked_path);
        }

        let bytes = match (&route.tokens, &body) {
            (Some(tokens), _) => tokens.ids_le.len(),
            (None, Some(body)) => text_bytes(&body.text.bytes, &body.fields.multimodal_data),
            // The size of an upload or an unreadable body says nothing about its cost.
            (None, None) => sent_body.map_or(0, Bytes::len).min(MULTIMODAL_ITEM_BYTES),
        };

        let mut request = Self {
            path,
            body,
            model: ResolvedModel::default(),
            bytes,
        };
        request.model = request.resolve_model(route, view);
        Ok(request)
    }

    fn resolve_model(&self, route: &RouteRequest, view: &PoolView) -> ResolvedModel {
        // No model rule applies to a body that is not read.
        let named_model = match &self.body {
            Some(body) => body.fields.model.as_deref(),
            None => Some(""),
        };
        let conversation = || split::conversation_key(route, self);

        let mut model = resolve(view, &route.headers, named_model, conversation);
        if route.path.is_empty() && (model.renamed || !model.split.is_empty()) {
            keep_named_model(&mut model, named_model);
        }
        if let Some(priority) = route.client.as_ref().and_then(|client| client.priority) {
            model.priority = priority;
        }
        model
    }

    /// The body as UTF-8 text; `None` where it was not read.
    pub(crate) fn text(&self) -> Option<(&Bytes, &BodyFields)> {
        let body = self.body.as_ref()?;
        Some((&body.text.bytes, &body.fields))
    }

    pub(crate) fn member(&self, member: BodyMemberName) -> Option<&str> {
        let (text, fields) = self.text()?;
        fields.member(text, member)
    }

    /// The model as the client named it; empty where none was read.
    pub(crate) fn named_model(&self) -> &str {
        let model = self.text().and_then(|(_, fields)| fields.model.as_deref());
        model.unwrap_or_default()
    }

    /// The model that the engine is asked for; empty where none was read.
    pub(crate) fn target_model(&self) -> &str {
        if self.body.is_some() {
            &self.model.target
        } else {
            ""
        }
    }

    /// The adapter that SGLang's field `lora_path` names.
    pub(crate) fn adapter(&self) -> Option<&str> {
        self.member(BodyMemberName::Adapter)
    }

    pub(crate) fn is_streamed(&self) -> bool {
        match self.member(BodyMemberName::Stream) {
            Some(value) => value == "true",
            None => matches!(self.path, ApiPath::OllamaChat | ApiPath::OllamaGenerate),
        }
    }

    pub(crate) fn is_multimodal(&self) -> bool {
        self.text()
            .is_some_and(|(_, fields)| fields.has_multimodal_parts)
    }

    /// Whether the request has a prompt that engines may have cached.
    pub(crate) fn is_scored(&self) -> bool {
        !matches!(self.path, ApiPath::Named | ApiPath::Unknown)
    }

    /// Whether the engine's model computes the request. An engine with a dead core still tokenises.
    pub(crate) fn is_computed(&self, path: &str) -> bool {
        let needs_only_tokenizer = TOKENIZER_PATHS.iter().any(|last| path.ends_with(last));
        self.path != ApiPath::Unknown && !needs_only_tokenizer
    }

    /// A client with its own `kv_transfer_params` is a router itself.
    pub(crate) fn has_transfer_params(&self) -> bool {
        self.member(BodyMemberName::TransferParams).is_some()
    }

    /// Whether the client's `kv_transfer_params` name blocks of a prefill engine.
    pub(crate) async fn has_kv_transfer(&self) -> bool {
        #[derive(Deserialize)]
        struct Params {
            do_remote_prefill: bool,
        }

        let Some((text, fields)) = self.text() else {
            return false;
        };
        let Some(range) = fields.at(BodyMemberName::TransferParams) else {
            return false;
        };

        let is_remote = |json: &[u8]| {
            serde_json::from_slice(json).is_ok_and(|params: Params| params.do_remote_prefill)
        };
        parse_body(&text.slice(range), is_remote).await
    }

    /// Whether vLLM could fetch the request's prefix from a P2P source.
    pub(crate) async fn may_fetch(&self) -> bool {
        if !self.is_scored() || self.has_transfer_params() {
            return false;
        }
        let Some((text, _)) = self.text() else {
            return false;
        };

        let path = self.path;
        let suits_vllm = move |body: &[u8]| {
            TransferBodyBuilder::read(body, path).is_some_and(|bodies| bodies.suit_vllm())
        };
        parse_body(text, suits_vllm).await
    }

    /// The `/v1/completions` body with the same prompt, for paths that scorers do not know.
    pub(crate) fn as_completion(&self) -> Option<Vec<u8>> {
        let (text, fields) = self.text()?;
        let prompt = &text[fields.prompt_range(self.path)?];

        let mut body = b"{".to_vec();
        for (name, member) in [
            ("cache_salt", BodyMemberName::Salt),
            ("lora_path", BodyMemberName::Adapter),
        ] {
            if let Some(range) = fields.at(member) {
                body.extend([b"\"", name.as_bytes(), b"\":", &text[range], b","].concat());
            }
        }

        if let Some(limit) = reuse_limit::of_native_body(text, fields) {
            body.extend(format!(r#""kvatlas_reuse_limit":{limit},"#).bytes());
        }

        body.extend(br#""prompt":"#);
        if let Some(system) = self.member(BodyMemberName::System)
            && let Some(rest) = prompt.strip_prefix(b"\"")
        {
            // SGLang joins the system text and the prompt in this way.
            body.extend([b"\"", system.as_bytes(), br"\n\n", rest].concat());
        } else {
            body.extend_from_slice(prompt);
        }

        body.push(b'}');
        Some(body)
    }

    /// The client's name for the model, if a rule of the pool has replaced it.
    pub(crate) fn replaced_model(&self) -> Option<&str> {
        let named = self.named_model();
        (self.model.renamed && !named.is_empty()).then_some(named)
    }

    /// The body with the engine's name for the target model, and with the fields `lora_path` and `priority`.
    /// `None` if that changes nothing.
    pub(crate) fn rewritten(
        &self,
        engine_model: Option<&str>,
        lora_path: Option<&str>,
        priority: Option<i64>,
    ) -> Option<RewrittenBody> {
        let body = self.body.as_ref()?;

        let mut members = Vec::new();
        let target = self.model.renamed.then_some(self.model.target.as_str());
        if let Some(model) = engine_model.or(target) {
            members.push(("model", model.into()));
        }
        if let Some(adapter) = lora_path {
            members.push(("lora_path", adapter.into()));
        }
        if let Some(priority) = priority {
            members.push(("priority", priority.into()));
        }
        if members.is_empty() {
            return None;
        }

        Some(RewrittenBody {
            bytes: body.fields.with(&body.text.bytes, members).into(),
            was_decoded: body.text.decoded,
        })
    }
}

/// The gateway that sends no path also forwards the client's own body, which the target's engines would refuse.
fn keep_named_model(model: &mut ResolvedModel, named: Option<&str>) {
    static WARNING: Once = Once::new();
    WARNING.call_once(|| {
        tracing::warn!(
            "the gateway sends no :path, like NGINX Gateway Fabric, which ignores changes to the body. \
             Model rewrites are not applied: use `kvatlas gateway` for them"
        );
    });

    named.unwrap_or_default().clone_into(&mut model.target);
    model.renamed = false;
    model.split.clear();
}

impl<'a> ParsedBody<'a> {
    /// The API to which engines pass this body of SageMaker's `/invocations`.
    fn invoked_path(&self) -> ApiPath {
        if self.fields.at(BodyMemberName::Messages).is_some() {
            ApiPath::Chat
        } else if self.fields.at(BodyMemberName::Prompt).is_some() {
            ApiPath::Completion
        } else {
            ApiPath::Named
        }
    }

    /// `None` if the request is routed without its body having been read. Such a body is refused
    /// instead where it could bypass the rules of an InferenceModel.
    async fn parse(
        text: BodyText<'a>,
        route: &RouteRequest,
        path: ApiPath,
        view: &PoolView,
        parsing: BodyParseDepth,
    ) -> Result<Option<Self>, Refused> {
        // An engine may or may not honour a `content-encoding` that cannot be decoded here.
        let is_undecoded = !text.decoded && is_encoded(&route.headers);
        if is_undecoded && !route.path.is_empty() && model_rules_matter(view) {
            return Err(Refused::new(
                RefusedKind::BadRequest,
                "the body's content-encoding cannot be read here, and this pool has InferenceModels \
                 or rewrites that depend on its model: send it uncompressed, or with gzip or zstd",
            ));
        }

        let keeps_document = parsing == BodyParseDepth::Document && path.is_scored_as_sent();
        let read_fields = move |bytes: &[u8]| BodyFields::read(bytes, keeps_document);

        match parse_body(&text.bytes, read_fields).await {
            Ok(fields) => Ok(Some(Self { text, fields })),
            Err(_) if is_undecoded => Ok(None),
            // Without a path, the body may be any upload.
            Err(_) if route.path.is_empty() => Ok(None),
            // Other servers use the engines' native paths for other bodies.
            Err(_) if path.is_native() && !model_rules_matter(view) => Ok(None),
            Err(error) => Err(Refused::new(RefusedKind::BadRequest, error.to_string())),
        }
    }
}
