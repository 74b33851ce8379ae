//! A prompt as estimates see it: hashes of ever longer prefixes of its text.

use axum::body::Bytes;
use common_openai::{
    ApiPath, BYTES_PER_TOKEN, BodyFields, BodyMemberName, MULTIMODAL_ITEM_BYTES,
    MultimodalItemPlace, PromptHashes, PromptSource, parse_body,
};
use proto_api::v1::ScoreResponse;
use proto_api::{
    Input, PromptExtent, ScoreQuery, label_of_conversation_name, label_of_conversation_opening,
    limits,
};
use proto_model::{BlockKey, CacheSalt};

/// The text that one of a caller's own keys is taken to stand for.
const CALLER_KEY_BYTES: usize = 256;

#[derive(Debug, Default)]
pub(crate) struct PromptText {
    /// Shortest first. A prompt of less than 256 bytes has none.
    pub(crate) keys: Vec<BlockKey>,
    /// The bytes up to each key. A multimodal item counts as at most [`MULTIMODAL_ITEM_BYTES`].
    ends: Vec<usize>,
    first_item: Option<MultimodalItemPlace>,
    pub(crate) facts: RequestFacts,
}

/// What a decision shows of its request.
#[derive(Debug, Default)]
pub(crate) struct RequestFacts {
    /// As the query or its body names it.
    pub(crate) model: String,
    pub(crate) conversation: Option<String>,
    pub(crate) checkpoints: Bytes,
    pub(crate) has_several_samples: bool,
    /// SGLang's events omit this field, although it separates caches as a salt does.
    pub(crate) has_extra_key: bool,
}

/// Turns matching keys into tokens. The text before a multimodal item has the tokens that the scorer
/// has counted, so that estimates and events agree on a system prompt.
#[derive(Debug, Clone, Copy)]
pub(crate) struct TokenScale<'a> {
    ends: &'a [usize],
    counted: Length,
    whole: Length,
    /// Tokens beyond `whole`, for an item that is no more than a URL in the body. URLs begin alike, so
    /// only a prefix with the item's whole message gets them.
    item: Length,
}

#[derive(Debug, Clone, Copy, Default)]
struct Length {
    bytes: usize,
    tokens: usize,
}

impl PromptText {
    /// `None` if the query wants no estimates, or its body is no JSON object.
    pub(crate) async fn of(query: &ScoreQuery, input: &Input) -> Option<Self> {
        if let Some(keys) = &query.text_keys {
            return Some(Self {
                keys: keys.clone(),
                ends: (1..=keys.len()).map(|n| n * CALLER_KEY_BYTES).collect(),
                ..Self::default()
            });
        }
        if !query.estimates {
            return None;
        }

        let (path, bytes) = match input {
            Input::Chat(body) => (ApiPath::Chat, body.clone()),
            Input::Completion(body) => (ApiPath::Completion, body.clone()),
            Input::Responses(body) => (ApiPath::Responses, body.clone()),
            Input::Messages(body) => (ApiPath::Messages, body.clone()),
            Input::Text(text) => (ApiPath::Unknown, text.clone().into()),
            Input::Tokens(ids) => {
                let bytes = ids.iter().flat_map(|id| id.to_le_bytes());
                (ApiPath::Unknown, bytes.collect())
            }
            Input::Keys(_) => (ApiPath::Unknown, Bytes::new()),
        };
        let scope = CacheScope {
            model: query.model.clone(),
            adapter: query.extras.lora.as_ref().map(|lora| lora.name.clone()),
            salt: query.extras.salt.clone(),
        };
        parse_body(&bytes, move |bytes| Self::read(bytes, path, &scope)).await
    }

    /// With [`ApiPath::Unknown`], the bytes are the prompt itself.
    fn read(bytes: &[u8], path: ApiPath, scope: &CacheScope) -> Option<Self> {
        let fields = match path {
            ApiPath::Unknown => None,
            _ => Some(BodyFields::read(bytes, false).ok()?),
        };
        let fields = fields.as_ref();
        let model = match fields.and_then(|fields| fields.model.as_deref()) {
            Some(named) if scope.model.is_empty() => named,
            _ => &scope.model,
        };
        let conversation = fields.and_then(|fields| fields.conversation_name(bytes));

        let hashes = PromptHashes::of(PromptSource {
            path,
            body: fields.map(|fields| (bytes, fields)),
            plain: fields.is_none().then_some(bytes),
            model,
            adapter: scope.adapter.as_deref(),
            salt: scope.salt.as_ref().map(CacheSalt::expose),
            tenant: 0,
            conversation,
            agent: None,
        });
        let prefixes = hashes.prefixes.iter().take(limits::TEXT_BLOCKS as usize);

        Some(Self {
            keys: prefixes.clone().map(|end| BlockKey(end.hash)).collect(),
            ends: prefixes.map(|end| end.bytes).collect(),
            first_item: fields.and_then(|fields| fields.first_multimodal_item(bytes, path)),
            facts: RequestFacts {
                model: model.to_owned(),
                conversation: match conversation {
                    Some(name) => Some(label_of_conversation_name(name)),
                    None => hashes.conversation.map(label_of_conversation_opening),
                },
                checkpoints: hashes.checkpoints,
                has_several_samples: fields.is_some_and(|fields| fields.has_several_samples(bytes)),
                has_extra_key: fields
                    .is_some_and(|fields| fields.at(BodyMemberName::ExtraKey).is_some()),
            },
        })
    }

    /// `answer` has the tokens that the scorer has counted, if any.
    pub(crate) fn scale(&self, answer: &ScoreResponse) -> TokenScale<'_> {
        let bytes = self.ends.last().copied().unwrap_or(0);
        let counted_tokens = answer.prompt_tokens as usize;
        let by_bytes = bytes / BYTES_PER_TOKEN;

        let mut counted = Length::default();
        let mut item = Length::default();
        let tokens = match (answer.prompt_extent(), self.first_item) {
            _ if answer.no_tokens.is_some() => by_bytes,
            (PromptExtent::UntilMedia, Some(place)) => {
                counted = Length {
                    bytes: bytes.saturating_sub(place.bytes_to_prompt_end),
                    tokens: counted_tokens,
                };
                let missing = MULTIMODAL_ITEM_BYTES.saturating_sub(place.bytes_to_message_end);
                item = Length {
                    bytes: bytes.min(counted.bytes + place.bytes_to_message_end),
                    tokens: missing / BYTES_PER_TOKEN,
                };
                counted_tokens + place.bytes_to_prompt_end / BYTES_PER_TOKEN
            }
            (PromptExtent::UntilMedia, None) => {
                by_bytes.max(counted_tokens + MULTIMODAL_ITEM_BYTES / BYTES_PER_TOKEN)
            }
            (PromptExtent::Whole, _) if counted_tokens > 0 => counted_tokens,
            _ => by_bytes.max(counted_tokens),
        };

        TokenScale {
            ends: &self.ends,
            counted,
            item,
            whole: Length {
                bytes,
                tokens: tokens.max(1),
            },
        }
    }
}

/// What the query itself says that engines keep their caches apart by.
struct CacheScope {
    model: String,
    adapter: Option<String>,
    salt: Option<CacheSalt>,
}

impl TokenScale<'_> {
    /// At least 1.
    pub(crate) fn prompt_tokens(self) -> u32 {
        (self.whole.tokens + self.item.tokens) as u32
    }

    /// The tokens of the first `keys`, without the prompt's last token, which an engine always computes.
    pub(crate) fn tokens_of(self, keys: u32) -> u32 {
        let Some(&bytes) = self.ends[..keys as usize].last() else {
            return 0;
        };

        let (from, to) = if bytes <= self.counted.bytes {
            (Length::default(), self.counted)
        } else {
            (self.counted, self.whole)
        };
        let within = (to.tokens - from.tokens) * (bytes - from.bytes) / (to.bytes - from.bytes);
        let of_item = if bytes >= self.item.bytes {
            self.item.tokens
        } else {
            0
        };
        ((from.tokens + within + of_item) as u32).min(self.prompt_tokens() - 1)
    }
}
