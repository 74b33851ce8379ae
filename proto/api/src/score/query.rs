//! A checked score request.

use std::sync::{Arc, Mutex};

use bytes::Bytes;
use proto_model::{BlockKey, Medium, PromptExtras, TokenId};
use serde_json::{Map, Value};

use crate::Candidate;
#[cfg(doc)]
use crate::limits;
use crate::v1::MediumWeights;

/// Asks how much of a prompt each endpoint holds.
#[derive(Clone)]
pub struct ScoreQuery {
    /// Echoed in a stream's response.
    pub request_id: String,
    /// The model, alias or adapter; empty if the body names it.
    pub model: String,
    pub input: Input,
    /// The body in `input`, if the caller has parsed it.
    pub document: Document,
    /// The adapter is set if `model` is the base model. Items come with [`Input::Tokens`] only.
    pub extras: PromptExtras,
    /// The endpoints to score; empty means all.
    pub candidates: Vec<Candidate>,
    /// Above 0: also score this many endpoints that hold the most, and no others.
    pub best_holders: usize,
    /// With `best_holders`: further endpoints to score. Unlike candidates, they are sent no prompt.
    pub further_holders: Vec<Candidate>,
    /// Breaks ties among the endpoints that `best_holders` adds.
    pub seed: u64,
    /// Weights that differ from the scorer's own.
    pub weights: MediumWeights,
    /// At most this many endpoints in the answer; `None`: the scorer's limit.
    pub limit: Option<usize>,
    /// Whether endpoints that hold nothing are listed too.
    pub include_unmatched: bool,
    /// Return the prompt's token ids too.
    pub include_token_ids: bool,
    /// Return the prompt's keys too, for `Routes.Record`.
    pub include_route_keys: bool,
    /// Answer from recorded routes alone, by the prompt's text; with
    /// [`Input::Text`] and request bodies only.
    pub estimation: Option<Estimation>,
    /// Add estimates by the scorer's own hashes of the prompt, and a ticket. Never set with `text_keys`.
    pub estimates: bool,
    /// Add estimates by the caller's own keys.
    pub text_keys: Option<Vec<BlockKey>>,
    /// Whether tokenising may stop at the first block that no endpoint holds. The prompt's length
    /// is then estimated.
    pub held_prefix_only: bool,
    /// Return what each endpoint can serve to other engines too.
    pub include_servable: bool,
    /// Return what has become of the blocks that the candidates lack.
    pub include_trace: bool,
}

impl ScoreQuery {
    /// A query about all endpoints, with everything else left to the scorer.
    #[must_use]
    pub fn new(model: impl Into<String>, input: Input) -> Self {
        Self {
            request_id: String::new(),
            model: model.into(),
            input,
            document: Document::default(),
            extras: PromptExtras::default(),
            candidates: Vec::new(),
            best_holders: 0,
            further_holders: Vec::new(),
            seed: 0,
            weights: MediumWeights::default(),
            limit: None,
            include_unmatched: false,
            include_token_ids: false,
            include_route_keys: false,
            estimation: None,
            estimates: false,
            text_keys: None,
            held_prefix_only: false,
            include_servable: false,
            include_trace: false,
        }
    }

    /// Whether the prompt gets an answer even without its tokens.
    #[must_use]
    pub fn has_estimates(&self) -> bool {
        self.estimates || self.text_keys.is_some()
    }
}

/// A parsed request body, on its way from a picker to the scorer of its process. Reading a prompt
/// uses the document up, so clones share it and only the first reader gets it.
#[derive(Clone, Default)]
pub struct Document(Option<Arc<Mutex<Option<JsonObject>>>>);

type JsonObject = Map<String, Value>;

impl Document {
    #[must_use]
    pub fn new(body: Option<JsonObject>) -> Self {
        Self(body.map(|body| Arc::new(Mutex::new(Some(body)))))
    }

    #[must_use]
    pub fn take(&self) -> Option<JsonObject> {
        self.0.as_ref()?.lock().ok()?.take()
    }
}

/// How a prompt's text is cut into blocks for estimated routes. Recording and querying must use the
/// same values, or nothing matches.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Estimation {
    /// Bytes per block, 1 to [`limits::BLOCK_SIZE`].
    pub block_bytes: u32,
    /// Text after this many blocks is ignored; 1 to [`limits::TEXT_BLOCKS`].
    pub max_blocks: u32,
}

impl Default for Estimation {
    fn default() -> Self {
        Self {
            block_bytes: 64,
            max_blocks: 4096,
        }
    }
}

/// A prompt in one of its forms.
#[derive(Clone, PartialEq)]
pub enum Input {
    Text(String),
    Chat(Bytes),
    Completion(Bytes),
    Responses(Bytes),
    Messages(Bytes),
    Tokens(Vec<TokenId>),
    /// One number per whole block.
    Keys(KeyList),
}

impl Input {
    /// The form's name, for metrics and traces; never the content.
    #[must_use]
    pub fn kind(&self) -> &'static str {
        match self {
            Self::Text(_) => "text",
            Self::Chat(_) => "chat",
            Self::Completion(_) => "completion",
            Self::Responses(_) => "responses",
            Self::Messages(_) => "messages",
            Self::Tokens(_) => "tokens",
            Self::Keys(_) => "keys",
        }
    }

    /// Bytes of a text or a body.
    #[must_use]
    pub fn text_bytes(&self) -> Option<usize> {
        match self {
            Self::Text(text) => Some(text.len()),
            Self::Chat(body)
            | Self::Completion(body)
            | Self::Responses(body)
            | Self::Messages(body) => Some(body.len()),
            Self::Tokens(_) | Self::Keys(_) => None,
        }
    }

    /// Whether it is a request body as an engine takes it, which may name the
    /// model and bring its own salt.
    #[must_use]
    pub fn is_body(&self) -> bool {
        match self {
            Self::Chat(_) | Self::Completion(_) | Self::Responses(_) | Self::Messages(_) => true,
            Self::Text(_) | Self::Tokens(_) | Self::Keys(_) => false,
        }
    }
}

/// Block hashes or keys, one per whole block, first to last.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeyList {
    pub values: Vec<u64>,
    pub form: KeyForm,
    /// Tokens per block; `None` where the model's endpoints agree on one.
    pub block_size: Option<u32>,
    /// Tokens of the whole prompt, if known.
    pub prompt_tokens: Option<u32>,
}

/// What the numbers of a [`KeyList`] are.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum KeyForm {
    /// Block keys, in the model's scope.
    Key,
    /// Chain values: Dynamo's sequence hashes, Mooncake's `seq_hashes`.
    Rolling,
    /// Local hashes: Dynamo's `block_hashes`.
    Local,
    /// The hashes in the engine's own events, of any adapter and block size: sgl-router's `hashes`.
    EngineHash,
}

impl MediumWeights {
    /// What a token is worth on the medium, 0 to 1, if that is given.
    #[must_use]
    pub fn get(&self, medium: Medium) -> Option<f64> {
        match medium {
            Medium::Gpu => self.gpu,
            Medium::Cpu => self.cpu,
            Medium::Disk => self.disk,
            Medium::Remote => self.remote,
        }
    }
}
