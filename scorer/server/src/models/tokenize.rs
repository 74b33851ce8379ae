//! From a query's input to its token ids.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use proto_api::{
    Document, Failure, FailureKind, Input, KeyList, MisplacedInputError, PromptExtent, limits,
};
use proto_model::{CacheSalt, PromptExtras, TokenId};
use scorer_prompt::{
    Body, BodyError, Budget, ChatApiKind, CompletionPrompt, CompletionRequest, Engine,
    LibraryError, Model, ModelLibrary, PartlyParsedChatBody, PartlyTokenizedPrompt, PlainPrompt,
    PromptError, RenderError, RequestLimits, TokenizeError, TokenizeOptions, with_causes,
};

use crate::token_list::{self, TokenList};

/// Stands for the token ids of a completion while the rest of its body is parsed.
const PLACEHOLDER_ID: TokenId = TokenId::MAX;

/// The models' tokenizers and templates, and the limits on their input.
#[derive(Debug)]
pub struct PromptTokenizers {
    library: Arc<ModelLibrary>,
    limits: RequestLimits,
    /// Whether prompts are expected, or a prompt has come whose model had no tokenizer.
    pub(crate) needs_tokenizers: AtomicBool,
}

/// An input, parsed as far as possible without its model.
pub(crate) enum ParsedInput {
    Text(String),
    /// A chat of any interface, with the input's field name for errors.
    Chat(&'static str, Box<PartlyParsedChatBody>),
    Completion(Box<CompletionRequest>),
    Tokens(Vec<TokenId>),
    Keys(KeyList),
}

/// A prompt from which keys can be computed.
#[derive(Debug)]
pub(crate) enum PreparedPrompt {
    Tokens(TokenPrompt),
    /// Hashes or keys that the caller computed.
    Keys(KeyList),
}

/// The token ids of a prompt's prefix, and the other inputs of its block keys.
#[derive(Debug)]
pub(crate) struct TokenPrompt {
    pub(crate) text: Box<PartlyTokenizedPrompt>,
    /// The model that tokenises the rest, and the input's field name for errors. `None` if the
    /// caller sent token ids.
    tokenizer: Option<(Arc<Model>, &'static str)>,
    pub(crate) extras: PromptExtras,
    extent: PromptExtent,
    /// See [`scorer_prompt::PromptLogprobs::reuse_limit`].
    reuse_limit: Option<u32>,
    /// For tokenising the rest.
    budget: Budget,
}

impl TokenPrompt {
    /// A whole prompt that the engine may find in its cache.
    fn new(
        text: PartlyTokenizedPrompt,
        tokenizer: Option<(Arc<Model>, &'static str)>,
        extras: PromptExtras,
    ) -> Self {
        Self {
            text: Box::new(text),
            tokenizer,
            extras,
            extent: PromptExtent::Whole,
            reuse_limit: None,
            budget: Budget::Unlimited,
        }
    }

    /// Tokenises until at least `tokens` ids are known or the prompt ends.
    pub(crate) fn tokenize(&mut self, tokens: usize) -> Result<(), PromptsError> {
        if let Some((model, field)) = &self.tokenizer {
            let failed = |error| PromptsError::Prompt { field, error };
            // One token beyond the limit is enough to refuse the prompt.
            let tokens = tokens.min(limits::TOKENS + 1);
            model
                .read(&mut self.text, tokens, &self.budget)
                .map_err(failed)?;
        }
        if self.text.ids().len() > limits::TOKENS {
            return Err(PromptsError::TooManyTokens(self.text.tokens()));
        }
        Ok(())
    }
}

impl PreparedPrompt {
    /// A whole prompt as an engine has tokenised it.
    pub(crate) fn of_engine(
        ids: Vec<TokenId>,
        extras: PromptExtras,
        reuse_limit: Option<u32>,
    ) -> Result<Self, PromptsError> {
        let mut prompt = TokenPrompt::new(PartlyTokenizedPrompt::of_ids(ids), None, extras);
        prompt.reuse_limit = reuse_limit;
        prompt.tokenize(usize::MAX)?;
        Ok(Self::Tokens(prompt))
    }

    /// Lets the rest of the prompt be tokenised after its query has ended.
    pub(crate) fn detach_from_caller(&mut self) {
        if let Self::Tokens(prompt) = self {
            prompt.budget = Budget::Unlimited;
        }
    }

    pub(crate) fn extent(&self) -> PromptExtent {
        match self {
            Self::Tokens(prompt) => prompt.extent,
            Self::Keys(_) => PromptExtent::Whole,
        }
    }

    /// Tokens of the whole prompt, if known; estimated unless the prompt
    /// [is complete](Self::is_complete).
    pub(crate) fn prompt_tokens(&self) -> Option<u32> {
        match self {
            Self::Tokens(prompt) => u32::try_from(prompt.text.tokens()).ok(),
            Self::Keys(keys) => keys.prompt_tokens,
        }
    }

    pub(crate) fn is_complete(&self) -> bool {
        match self {
            Self::Tokens(prompt) => prompt.text.is_complete(),
            Self::Keys(_) => true,
        }
    }

    /// Whether the engine computes the whole prompt, whatever its cache holds.
    pub(crate) fn bypasses_cache(&self) -> bool {
        matches!(self, Self::Tokens(prompt) if prompt.reuse_limit == Some(0))
    }

    /// Tokens that an engine may reuse, if their number is known. It always computes the prompt's last
    /// token, and those whose log probabilities the request asks for.
    pub(crate) fn reusable_tokens(&self) -> Option<u32> {
        let tokens = match self.extent() {
            PromptExtent::UntilMedia => self.prompt_tokens()?,
            _ => self.prompt_tokens()?.saturating_sub(1),
        };
        match self {
            Self::Tokens(TokenPrompt {
                reuse_limit: Some(limit),
                ..
            }) => Some(tokens.min(*limit)),
            _ => Some(tokens),
        }
    }

    /// How many keys the caller gave; 0 if there are tokens.
    pub(crate) fn keys(&self) -> u32 {
        match self {
            Self::Tokens(_) => 0,
            Self::Keys(keys) => u32::try_from(keys.values.len()).unwrap_or(u32::MAX),
        }
    }
}

impl ParsedInput {
    /// The input that this was made of, unless it was a body.
    pub(crate) fn into_plain_input(self) -> Option<Input> {
        match self {
            Self::Text(text) => Some(Input::Text(text)),
            Self::Tokens(ids) => Some(Input::Tokens(ids)),
            Self::Keys(keys) => Some(Input::Keys(keys)),
            Self::Chat(..) | Self::Completion(_) => None,
        }
    }

    pub(crate) fn model(&self) -> Option<&str> {
        match self {
            Self::Chat(_, chat) => chat.model(),
            Self::Completion(completion) => completion.model(),
            Self::Text(_) | Self::Tokens(_) | Self::Keys(_) => None,
        }
    }

    pub(crate) fn lora_path(&self) -> Option<&str> {
        match self {
            Self::Chat(_, chat) => chat.lora_path(),
            Self::Completion(completion) => completion.lora_path(),
            Self::Text(_) | Self::Tokens(_) | Self::Keys(_) => None,
        }
    }

    pub(crate) fn salt(&self) -> Option<&CacheSalt> {
        match self {
            Self::Chat(_, chat) => chat.cache_salt(),
            Self::Completion(completion) => completion.cache_salt(),
            Self::Text(_) | Self::Tokens(_) | Self::Keys(_) => None,
        }
    }
}

impl PromptTokenizers {
    /// Token ids are bounded by `limits` and by the API's own limit.
    pub fn new(library: Arc<ModelLibrary>, limits: RequestLimits) -> Self {
        let limits = RequestLimits {
            token_ids: limits.token_ids.min(limits::TOKENS),
            ..limits
        };
        Self {
            library,
            limits,
            needs_tokenizers: AtomicBool::new(true),
        }
    }

    pub fn library(&self) -> &Arc<ModelLibrary> {
        &self.library
    }

    pub(crate) fn limits(&self) -> RequestLimits {
        self.limits
    }

    /// Uses up `document`, which is the parsed body of `input` or empty.
    pub(crate) fn parse(
        &self,
        input: Input,
        document: &Document,
        budget: &Budget,
    ) -> Result<ParsedInput, PromptsError> {
        let field = input.kind();
        let (interface, bytes) = match input {
            Input::Text(text) => return Ok(ParsedInput::Text(text)),
            Input::Tokens(ids) => return Ok(ParsedInput::Tokens(ids)),
            Input::Keys(keys) => return Ok(ParsedInput::Keys(keys)),
            Input::Completion(bytes) => (None, bytes),
            Input::Chat(bytes) => (Some(ChatApiKind::Completions), bytes),
            Input::Responses(bytes) => (Some(ChatApiKind::Responses), bytes),
            Input::Messages(bytes) => (Some(ChatApiKind::Messages), bytes),
        };

        let body = Body {
            bytes: &bytes[..],
            document: document.take(),
            budget,
        };
        let parsed = match interface {
            Some(interface) => PartlyParsedChatBody::of_body(interface, body, &self.limits)
                .map(|chat| ParsedInput::Chat(field, Box::new(chat))),
            None => self
                .parse_completion(body)
                .map(|request| ParsedInput::Completion(Box::new(request))),
        };
        parsed.map_err(|error| PromptsError::Body { field, error }.or_misplaced(&bytes))
    }

    fn parse_completion(&self, body: Body<'_>) -> Result<CompletionRequest, BodyError> {
        if body.document.is_none()
            && body.bytes.len() <= self.limits.body_bytes
            && let Some(list) = token_list::find(body.bytes, "prompt")
        {
            let (count, limit) = (list.ids.len(), self.limits.token_ids);
            if count > limit {
                let path = "prompt".to_owned();
                return Err(BodyError::TooMany { path, count, limit });
            }
            match self.parse_completion_around(list, &body) {
                // The whole body has the right line and column.
                Err(BodyError::Json(_)) => {}
                parsed => return parsed,
            }
        }

        CompletionRequest::of_body(body, &self.limits)
    }

    /// Builds no JSON value for each id of the prompt's `list`.
    fn parse_completion_around(
        &self,
        list: TokenList,
        body: &Body<'_>,
    ) -> Result<CompletionRequest, BodyError> {
        let rest = Body {
            bytes: &list.replaced_in(body.bytes, format!("[{PLACEHOLDER_ID}]").as_bytes()),
            document: None,
            budget: body.budget,
        };
        let mut request = CompletionRequest::of_body(rest, &self.limits)?;

        // A second `prompt` or `prompt_embeds` may have taken the list's place.
        if let [CompletionPrompt::Tokens(ids)] = request.prompts_mut()
            && *ids == [PLACEHOLDER_ID]
        {
            *ids = list.ids;
        }
        Ok(request)
    }

    /// The first `max_bytes` of the input as plain bytes, and which part of the prompt they cover.
    /// Needs no model files.
    pub(crate) fn plain(
        &self,
        input: Input,
        document: &Document,
        max_bytes: usize,
        budget: &Budget,
    ) -> Result<(PlainPrompt, PromptExtent), PromptsError> {
        let kind = input.kind();
        let parsed = self.parse(input, document, budget)?;

        let has_token_ids = matches!(&parsed, ParsedInput::Completion(request)
            if matches!(request.prompts().first(), Some(CompletionPrompt::Tokens(_))));
        if !has_token_ids {
            self.needs_tokenizers.store(true, Ordering::Relaxed);
        }

        let plain = match parsed {
            ParsedInput::Text(text) => PlainPrompt::of_text(text, max_bytes),
            ParsedInput::Chat(field, body) => body
                .into_plain(max_bytes)
                .map_err(|error| PromptsError::Body { field, error })?,
            ParsedInput::Completion(request) => {
                let extent = extent_of(&request);
                return Ok((PlainPrompt::of_completion(*request, max_bytes), extent));
            }
            ParsedInput::Tokens(_) | ParsedInput::Keys(_) => {
                return Err(PromptsError::NoText(kind));
            }
        };
        Ok((plain, PromptExtent::Whole))
    }

    /// Sets the prompt up for tokenising as an engine with these `rules` would. A text has no token
    /// ids until [`TokenPrompt::tokenize`] is called.
    pub(crate) fn prepare(
        &self,
        model: &str,
        rules: Engine,
        parsed: ParsedInput,
        extras: PromptExtras,
        budget: &Budget,
    ) -> Result<PreparedPrompt, PromptsError> {
        let mut prompt = match parsed {
            ParsedInput::Keys(keys) => return Ok(PreparedPrompt::Keys(keys)),
            ParsedInput::Tokens(ids) => {
                TokenPrompt::new(PartlyTokenizedPrompt::of_ids(ids), None, extras)
            }
            // Needs no tokenizer, and an engine would give no tokens for it.
            ParsedInput::Text(text) if text.is_empty() => {
                TokenPrompt::new(PartlyTokenizedPrompt::of_ids(Vec::new()), None, extras)
            }
            ParsedInput::Text(text) => self.prepare_text(model, rules, text, extras)?,
            ParsedInput::Chat(field, body) => {
                self.prepare_chat(model, rules, field, *body, extras, budget)?
            }
            ParsedInput::Completion(request) => {
                self.prepare_completion(model, rules, *request, extras)?
            }
        };
        prompt.budget = budget.clone();
        Ok(PreparedPrompt::Tokens(prompt))
    }

    fn prepare_text(
        &self,
        model: &str,
        rules: Engine,
        text: String,
        extras: PromptExtras,
    ) -> Result<TokenPrompt, PromptsError> {
        let field = "text";
        let options = TokenizeOptions {
            add_special_tokens: true,
            truncate: None,
            truncate_right: false,
        };

        let model = self.model(model, rules)?;
        let text = model
            .begin(text, options, extras.salt.as_ref())
            .map_err(|error| PromptsError::Prompt { field, error })?;
        Ok(TokenPrompt::new(text, Some((model, field)), extras))
    }

    fn prepare_chat(
        &self,
        model: &str,
        rules: Engine,
        field: &'static str,
        body: PartlyParsedChatBody,
        extras: PromptExtras,
        budget: &Budget,
    ) -> Result<TokenPrompt, PromptsError> {
        // A fault of the body is reported before a missing tokenizer.
        let model = self.model(model, rules);
        let read = match &model {
            Ok(model) => model.read_chat(body),
            Err(_) => body.into_chat(),
        };
        let chat = read.map_err(|error| PromptsError::Body { field, error })?;
        let model = model?;

        let reuse_limit = chat.prompt_logprobs().reuse_limit(model.engine());
        let text = model
            .begin_chat(chat, extras.salt.as_ref(), budget)
            .map_err(|error| PromptsError::Prompt { field, error })?;

        let mut prompt = TokenPrompt::new(text, Some((model, field)), extras);
        prompt.reuse_limit = reuse_limit;
        if prompt.text.until_multimodal() {
            prompt.extent = PromptExtent::UntilMedia;
        }
        Ok(prompt)
    }

    fn prepare_completion(
        &self,
        model: &str,
        rules: Engine,
        request: CompletionRequest,
        extras: PromptExtras,
    ) -> Result<TokenPrompt, PromptsError> {
        let field = "completion";
        let failed = |error| PromptsError::Prompt { field, error };
        let extent = extent_of(&request);
        let reuse_limit = request.prompt_logprobs().reuse_limit(rules);

        let options = request.tokenize_options();
        let (first, suffix) = request.into_first_prompt();
        let mut prompt = match first {
            CompletionPrompt::Text(text) => {
                let model = self.model(model, rules)?;
                let text = model.completion_text(text, suffix.as_deref());
                let options = model.completion_options(options);
                let text = model
                    .begin(text, options, extras.salt.as_ref())
                    .map_err(failed)?;
                TokenPrompt::new(text, Some((model, field)), extras)
            }
            CompletionPrompt::Tokens(mut ids) => {
                let mut is_truncated = false;
                // Ready-made tokens need the model's files only to be truncated.
                if options.truncate.is_some() {
                    let model = self.model(model, rules)?;
                    let options = model.completion_options(options);
                    let given = ids.len();
                    ids = model.truncate(ids, options).map_err(failed)?;
                    is_truncated = ids.len() < given && !options.truncate_right;
                }
                TokenPrompt::new(
                    PartlyTokenizedPrompt::of_kept_ids(ids, is_truncated),
                    None,
                    extras,
                )
            }
        };

        prompt.extent = extent;
        prompt.reuse_limit = reuse_limit;
        Ok(prompt)
    }

    /// A model's tokenizer and templates. The first call for a model starts to load them.
    pub(crate) fn model(&self, model: &str, rules: Engine) -> Result<Arc<Model>, PromptsError> {
        self.library
            .try_get_for(model, rules)
            .inspect_err(|_| self.needs_tokenizers.store(true, Ordering::Relaxed))
            .map_err(|error| PromptsError::NoTokenizer {
                model: model.to_owned(),
                error,
            })
    }
}

/// All prompts of a body go to one engine, which is chosen by the first prompt.
fn extent_of(request: &CompletionRequest) -> PromptExtent {
    match request.prompts().len() {
        0 => PromptExtent::UntilMedia,
        1 => PromptExtent::Whole,
        _ => PromptExtent::FirstPrompt,
    }
}

/// Why a prompt could not be turned into tokens.
#[derive(Debug, thiserror::Error)]
pub enum PromptsError {
    #[error(
        "no tokenizer for model {model:?}; set models[].source to its directory or hub name, \
         send token ids, or see kvatlas doctor for why no engine gives them"
    )]
    NoTokenizer {
        model: String,
        #[source]
        error: LibraryError,
    },
    #[error("{field} body rejected")]
    Body {
        field: &'static str,
        #[source]
        error: BodyError,
    },
    #[error(transparent)]
    Misplaced(MisplacedInputError),
    #[error("{field} has no tokens")]
    Prompt {
        field: &'static str,
        #[source]
        error: PromptError,
    },
    #[error("the prompt has about {0} tokens; at most {max} are allowed", max = limits::TOKENS)]
    TooManyTokens(usize),
    #[error("{0} has no text that recorded routes could be found by")]
    NoText(&'static str),
}

impl PromptsError {
    /// Replaces the refusal of a `body` that belongs in another field.
    pub(crate) fn or_misplaced(self, body: &[u8]) -> Self {
        match self {
            Self::Body { field, .. } if !self.is_over_budget() => {
                MisplacedInputError::find(field, body).map_or(self, Self::Misplaced)
            }
            _ => self,
        }
    }

    pub(crate) fn is_over_budget(&self) -> bool {
        match self {
            Self::Body { error, .. } => matches!(error, BodyError::OverBudget(_)),
            Self::Prompt { error, .. } => error.is_over_budget(),
            _ => false,
        }
    }

    /// Whether an engine of the model may be able to tokenise the prompt despite this error.
    pub(crate) fn engines_may_know(&self) -> bool {
        match self {
            // A prompt that is too costly here would hold up an engine for far longer.
            Self::Prompt { error, .. } if exceeds_limit(error) => false,
            Self::NoTokenizer { error, .. } => !matches!(error, LibraryError::Loading),
            // An engine would refuse the first of these too. For the second, the scorer's settings forbid
            // the request's template, which the LiteLLM plugin uses to have a chat matched by text.
            Self::Prompt { error, .. } => !matches!(
                error,
                PromptError::ContextTooSmall { .. }
                    | PromptError::Body(BodyError::TemplateNotAllowed | BodyError::TooMany { .. })
            ),
            Self::Body { error, .. } => matches!(error, BodyError::UnknownPart { .. }),
            Self::Misplaced(_) | Self::TooManyTokens(_) | Self::NoText(_) => false,
        }
    }
}

fn exceeds_limit(error: &PromptError) -> bool {
    use RenderError::{OutOfFuel, TooLong};
    use TokenizeError::{NoCut, NumberTooLong};

    match error {
        PromptError::Render(error) => matches!(error, OutOfFuel { .. } | TooLong { .. }),
        PromptError::Tokenizer { error, .. } => {
            matches!(error, NumberTooLong { .. } | NoCut { .. })
        }
        _ => false,
    }
}

impl From<&PromptsError> for Failure {
    fn from(error: &PromptsError) -> Self {
        use FailureKind as Kind;
        let text = with_causes(error);
        match error {
            // Not `Unavailable`, even if a retry may help: callers would stop using this scorer for
            // all models.
            PromptsError::NoTokenizer {
                error: LibraryError::Loading,
                ..
            } => Self::loading(text),
            PromptsError::NoTokenizer { .. } => {
                Self::of_field(Kind::FailedPrecondition, "model", text)
            }
            PromptsError::Body { field, error } => {
                let kind = match error {
                    BodyError::TooLarge { .. }
                    | BodyError::TooMany { .. }
                    | BodyError::TooDense { .. } => Kind::TooLarge,
                    _ => Kind::InvalidArgument,
                };
                Self::of_field(kind, field, text)
            }
            PromptsError::Misplaced(misplaced) => {
                Self::of_field(Kind::InvalidArgument, misplaced.field, text)
            }
            PromptsError::Prompt { field, error } => {
                let kind = match error {
                    _ if exceeds_limit(error) => Kind::TooLarge,
                    PromptError::NoTemplate { .. }
                    | PromptError::OwnRenderer { .. }
                    | PromptError::ContextUnknown { .. } => Kind::FailedPrecondition,
                    PromptError::Tokenizer { .. } => Kind::Internal,
                    PromptError::Body(_)
                    | PromptError::Template(_)
                    | PromptError::Render(_)
                    | PromptError::TruncatedMultimodal
                    | PromptError::ContextTooSmall { .. } => Kind::InvalidArgument,
                };
                Self::of_field(kind, field, text)
            }
            PromptsError::TooManyTokens(_) => Self::of_field(Kind::TooLarge, "input", text),
            PromptsError::NoText(_) => Self::of_field(Kind::InvalidArgument, "estimation", text),
        }
    }
}
