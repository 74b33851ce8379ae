//! Validates a `PickRequest`, and converts it to the HTTP request that an engine would get.

use std::sync::OnceLock;
use std::time::Duration;

use bytes::Bytes;
use common_openai::{Headers, parse_body, with_member};
use pool_discovery::HOP_HEADER;
use pool_monitor::{AllowedClusters, PoolSnapshot};
use proto_api::v1::pick_request::Input;
use proto_api::{Failure, MisplacedInputError, json_in_utf8, limits, v1};
use router_decision::{
    ClientOrigin, KnownClient, RouteRequest, Subset, TenantHash, TokenPrompt, allowed,
    has_several_models, stable_hash,
};
use serde_json::json;
use tokio::time::Instant;
use xxhash_rust::xxh3::xxh3_128;

use crate::clusters::clusters_in;
use crate::{at_most, invalid};

/// The TTL of a ticket whose request names none.
const TTL: Duration = Duration::from_secs(60);
const TTL_MAX: Duration = Duration::from_secs(60 * 60);

const COMPLETIONS: &str = "/v1/completions";

pub(crate) struct PickPrompt {
    /// The request without its input and its candidates.
    fields: v1::PickRequest,
    path: &'static str,
    content: Content,
    pub(crate) ttl: Duration,
    pub(crate) clusters: AllowedClusters,
    /// The caller has the right to write.
    pub(crate) is_trusted: bool,
    digest: OnceLock<u128>,
}

enum Content {
    /// With the name of its field.
    Body(&'static str, Bytes),
    Text(String),
    /// Little-endian.
    Tokens(Bytes),
}

impl PickPrompt {
    pub(crate) async fn read(
        mut fields: v1::PickRequest,
        is_trusted: bool,
    ) -> Result<Self, Failure> {
        let salt = fields.cache_salt.as_deref();
        for (field, text, limit) in [
            ("request_id", &*fields.request_id, limits::REQUEST_ID_BYTES),
            ("model", &fields.model, limits::NAME_BYTES),
            ("conversation", &fields.conversation, limits::NAME_BYTES),
            ("tenant", &fields.tenant, limits::NAME_BYTES),
            ("cache_salt", salt.unwrap_or_default(), limits::SALT_BYTES),
        ] {
            at_most(field, text.len(), limit)?;
        }

        fields.cache_salt.take_if(|salt| salt.is_empty());
        if !is_trusted {
            // Any caller may make its own request sheddable.
            fields.priority = fields.priority.filter(|priority| *priority < 0);
        }
        let ttl = match Duration::from_millis(fields.ttl_ms.into()) {
            Duration::ZERO => TTL,
            ttl if ttl <= TTL_MAX => ttl,
            ttl => return Err(invalid("ttl_ms", format!("{ttl:?} is more than an hour"))),
        };

        let (path, mut content) = content(fields.input.take())?;
        if let Content::Body(field, body) = &mut content {
            if fields.cache_salt.is_some() {
                return Err(invalid("cache_salt", "put the salt into the body"));
            }
            *body = with_model(field, body, fields.model.clone()).await?;
        }

        Ok(Self {
            clusters: clusters_in(&fields.regions)?,
            fields,
            path,
            content,
            ttl,
            is_trusted,
            digest: OnceLock::new(),
        })
    }

    /// The caller's id, or a new one.
    pub(crate) fn request_id(&self) -> String {
        match self.fields.request_id.as_str() {
            "" => format!("{:032x}", rand::random::<u128>()),
            id => id.to_owned(),
        }
    }

    pub(crate) fn bytes(&self) -> usize {
        self.content.bytes().len()
    }

    /// Equal for requests that an engine caches alike.
    pub(crate) fn digest(&self) -> u128 {
        *self.digest.get_or_init(|| {
            let scope = stable_hash(&(self.path, &self.fields.model, &self.fields.cache_salt));
            xxh3_128(self.content.bytes()) ^ u128::from(scope)
        })
    }

    /// The request for the decision, which may take `timeout` from now.
    pub(crate) fn route(
        &self,
        request_id: String,
        subset: Subset,
        snapshot: &PoolSnapshot,
        timeout: Duration,
    ) -> RouteRequest {
        let fields = &self.fields;
        let (body, tokens) = match &self.content {
            Content::Body(_, body) => (body.clone(), None),
            Content::Text(text) => (self.completion(Some(text), snapshot, &subset), None),
            Content::Tokens(ids) => {
                let tokens = TokenPrompt {
                    ids_le: ids.clone(),
                    cache_salt: fields.cache_salt.clone(),
                };
                (self.completion(None, snapshot, &subset), Some(tokens))
            }
        };

        let has_conversation = !fields.conversation.is_empty();
        let conversation =
            has_conversation.then(|| ("x-session-id".to_owned(), fields.conversation.clone()));
        // The caller sends the request itself, and has no key for a peer.
        let no_hops = (HOP_HEADER.to_owned(), "0".to_owned());

        let arrived = Instant::now();
        RouteRequest {
            request_id,
            path: self.path.to_owned(),
            headers: Headers::new(conversation.into_iter().chain([no_hops])),
            body: Some(body),
            tokens,
            subset,
            client: Some(KnownClient {
                tenant: TenantHash(stable_hash(&fields.tenant.as_str())),
                priority: fields.priority,
                tenant_name: (!fields.tenant.is_empty()).then(|| fields.tenant.as_str().into()),
                origin: ClientOrigin::Scheduler,
                ..KnownClient::default()
            }),
            arrived,
            deadline: arrived + timeout,
        }
    }

    /// The body of a completion, for a caller that has sent only text or token ids.
    fn completion(&self, prompt: Option<&str>, snapshot: &PoolSnapshot, subset: &Subset) -> Bytes {
        let model = match self.fields.model.as_str() {
            "" => first_model(snapshot, subset),
            model => Some(model.to_owned()),
        };
        let body = json!({"model": model, "prompt": prompt, "cache_salt": self.fields.cache_salt});
        Bytes::from(body.to_string())
    }
}

impl Content {
    fn bytes(&self) -> &[u8] {
        match self {
            Self::Body(_, bytes) | Self::Tokens(bytes) => bytes,
            Self::Text(text) => text.as_bytes(),
        }
    }
}

/// The checked input, and the path of the engine's API that takes it.
fn content(input: Option<Input>) -> Result<(&'static str, Content), Failure> {
    let body = |field, body| Content::Body(field, json_in_utf8(body));
    let (path, content) = match input {
        Some(Input::Text(text)) => (COMPLETIONS, Content::Text(text)),
        Some(Input::Chat(chat)) => ("/v1/chat/completions", body("chat", chat)),
        Some(Input::Completion(completion)) => (COMPLETIONS, body("completion", completion)),
        Some(Input::Responses(responses)) => ("/v1/responses", body("responses", responses)),
        Some(Input::Messages(messages)) => ("/v1/messages", body("messages", messages)),
        Some(Input::TokenIdsLe(ids)) => (COMPLETIONS, Content::Tokens(ids)),
        Some(Input::Tokens(tokens)) => {
            let ids: Vec<_> = tokens.ids.into_iter().map(u32::to_le_bytes).collect();
            (COMPLETIONS, Content::Tokens(ids.into_flattened().into()))
        }
        None => {
            let message = "no prompt: set one of text, chat, completion, responses, messages, \
                           tokens, token_ids_le";
            return Err(invalid("input", message));
        }
    };

    let bytes = content.bytes().len();
    if bytes == 0 {
        return Err(invalid("input", "the prompt is empty"));
    }
    if matches!(content, Content::Tokens(_)) {
        if bytes % size_of::<u32>() != 0 {
            let message = format!("{bytes} bytes are no whole number of 32-bit token ids");
            return Err(invalid("token_ids_le", message));
        }
        at_most("tokens", bytes / size_of::<u32>(), limits::TOKENS)?;
    }
    Ok((path, content))
}

/// The body with this model, unless that is empty. The other members' values stay byte for byte.
async fn with_model(field: &'static str, body: &Bytes, model: String) -> Result<Bytes, Failure> {
    // A list is a common mistake, and would be routed without its prompt.
    let first = body.trim_ascii_start().first();
    if model.is_empty() && first != Some(&b'[') {
        return Ok(body.clone());
    }
    if first != Some(&b'{') {
        return Err(match MisplacedInputError::find(field, body) {
            Some(misplaced) => invalid("input", misplaced.to_string()),
            None => invalid("input", "the body is not a JSON object"),
        });
    }

    // The decision refuses a malformed object, and that fails no other request of a batch.
    let name = move |_: Option<&str>| Ok(Some(json!(model).to_string()));
    let named = parse_body(body, move |body| with_member(body, "model", name)).await;
    Ok(named
        .ok()
        .flatten()
        .map_or_else(|| body.clone(), Bytes::from))
}

/// The model that engines use for a request that names none. If they have several, the decision refuses it.
fn first_model(snapshot: &PoolSnapshot, subset: &Subset) -> Option<String> {
    let engines = Vec::from_iter(allowed(&snapshot.engines, subset));
    if has_several_models(&engines, matches!(subset, Subset::Whole)) {
        return None;
    }

    let mut engines = engines.into_iter();
    engines.find_map(|engine| Some(engine.models()?.base_models().next()?.id.clone()))
}
