//! A model's tokenizer and templates, loaded and ready.

mod family;
mod files;
mod hybrid_layers;
mod kimi;
mod pieces;
mod prompt_text;
mod ranks;
mod tekken;
mod templates;
mod tokenizer;
mod tokenizer_config;
mod vocabularies;

pub(crate) use files::{
    CONFIG_FILE, OPTIONAL_FILES, TIKTOKEN_FILE, TOKENIZER_FILE, VOCABULARY_FILES, has_vocabulary,
    read_model_config,
};
pub use files::{LoadError, ModelFiles};
pub use hybrid_layers::HybridLayerKind;
pub use prompt_text::PartlyTokenizedPrompt;

use std::path::Path;
use std::sync::{Arc, OnceLock};

use parking_lot::RwLock;
use proto_model::CacheSalt;
use serde_json::json;

use crate::budget::Budget;
use crate::engine::Engine;
use crate::harmony;
use crate::limits::{RenderLimits, RequestLimits};
use crate::prompt::{PromptError, TokenizedPrompt};
use crate::read::{
    BodyError, ChatApiKind, ChatRequest, ChatTemplateFields, CompletionPrompt, CompletionRequest,
    PartlyParsedChatBody, TokenizeOptions, TruncationTarget,
};
use crate::render::{RenderAllowance, RenderedChat, Template, TemplateCompileError};
use crate::serving::{ModelFamily, ServingSettings, SpecialTokensAndFamily};
use crate::token_cache::{MODEL_BYTES, TokenCache};
use templates::Templates;
use tokenizer::{ModelTokenizer, Truncation};
use tokenizer_config::{SpecialTokens, TokenizerConfig};
use vocabularies::Vocabularies;

/// How many renderings for other engines a model keeps. The oldest is dropped first.
const OTHER_RENDERINGS_MAX: usize = 16;

/// A loaded model, as one kind and version of engine renders it. Shared between threads.
#[derive(Debug)]
pub struct Model {
    name: String,
    tokenizer: Arc<ModelTokenizer>,
    token_cache: Arc<TokenCache>,
    sources: Arc<ModelRenderingAssets>,
    templates: Templates,
    /// The model's kind, if the engine renders its chats in code instead of a template.
    own_renderer: Option<String>,
    is_harmony: bool,
    /// See [`effort_without_thinking`](Self::effort_without_thinking).
    least_effort: OnceLock<&'static str>,
    options: ServingSettings,
    /// See [`rendered_by`](Self::rendered_by).
    other_renderings: RwLock<Vec<Arc<Self>>>,
}

/// What every rendering is made from.
#[derive(Debug)]
struct ModelRenderingAssets {
    /// Without the vocabularies.
    files: ModelFiles,
    config: TokenizerConfig,
    vocabularies: Vocabularies,
    traits: SpecialTokensAndFamily,
}

impl Model {
    pub fn from_directory(
        name: &str,
        directory: &Path,
        options: ServingSettings,
    ) -> Result<Self, LoadError> {
        Self::from_files(name, ModelFiles::read(directory)?, options)
    }

    pub fn from_files(
        name: &str,
        mut files: ModelFiles,
        options: ServingSettings,
    ) -> Result<Self, LoadError> {
        let config = files.tokenizer_config()?;
        let special_tokens = SpecialTokens::of(&config, &files)?;
        let family = ModelFamily::of(&files, &config)?;
        let vocabularies = Vocabularies::load(&mut files, &config, &special_tokens)?;

        let sources = Arc::new(ModelRenderingAssets {
            files,
            config,
            vocabularies,
            traits: SpecialTokensAndFamily {
                special_tokens: special_tokens.into_variables(),
                family,
            },
        });
        let token_cache = Arc::new(TokenCache::new(MODEL_BYTES));
        Self::with_templates(name, sources, token_cache, options)
    }

    /// Replaces the model's own cache by one that it shares with others.
    pub(crate) fn with_token_cache(mut self, token_cache: Arc<TokenCache>) -> Self {
        self.token_cache = token_cache;
        self
    }

    /// The model as `engine` renders it. All renderings share the tokenizers and the cache. The
    /// first call for an engine compiles the templates, and reads no file.
    pub fn rendered_by(self: Arc<Self>, engine: Engine) -> Result<Arc<Self>, LoadError> {
        if engine == self.engine() {
            return Ok(self);
        }
        let find = |all: &[Arc<Self>]| all.iter().find(|model| model.engine() == engine).cloned();
        if let Some(known) = find(&self.other_renderings.read()) {
            return Ok(known);
        }

        let mut renderings = self.other_renderings.write();
        if let Some(known) = find(&renderings) {
            return Ok(known);
        }
        let rendering = Arc::new(Self::with_templates(
            &self.name,
            Arc::clone(&self.sources),
            Arc::clone(&self.token_cache),
            ServingSettings {
                engine,
                ..self.options.clone()
            },
        )?);
        tracing::info!(model = self.name, %engine, "prompts are made as the model's engine makes them");

        if renderings.len() >= OTHER_RENDERINGS_MAX {
            renderings.remove(0);
        }
        renderings.push(Arc::clone(&rendering));
        Ok(rendering)
    }

    fn with_templates(
        name: &str,
        sources: Arc<ModelRenderingAssets>,
        token_cache: Arc<TokenCache>,
        options: ServingSettings,
    ) -> Result<Self, LoadError> {
        let templates = Templates::load(&sources.files, &sources.config, &options)?;
        let (tokenizer, is_tekken) = sources.vocabularies.pick(&sources.files, &options);

        let mut own_renderer =
            family::own_renderer(&sources.files, &sources.config, options.engine)?;
        // A tokenizer without the format's tokens belongs to another model.
        let is_harmony = own_renderer
            .as_ref()
            .is_some_and(|kind| kind.starts_with("GptOss"))
            && tokenizer.is_added_token("<|channel|>");
        if is_tekken {
            own_renderer = Some(family::MISTRAL_FORMAT.to_owned());
        } else if options.chat_template.is_some() {
            own_renderer = None;
        }

        Ok(Self {
            name: name.to_owned(),
            is_harmony,
            tokenizer,
            token_cache,
            sources,
            templates,
            least_effort: OnceLock::new(),
            own_renderer,
            options,
            other_renderings: RwLock::default(),
        })
    }

    /// Whether chats are in the format of gpt-oss, and not rendered by a template.
    pub fn is_harmony(&self) -> bool {
        self.is_harmony
    }

    pub fn name(&self) -> &str {
        &self.name
    }

    pub fn engine(&self) -> Engine {
        self.options.engine
    }

    /// Converts a body of any interface to a chat, as the model's engine does.
    pub fn read_chat(&self, body: PartlyParsedChatBody) -> Result<ChatRequest, BodyError> {
        let engine = self.engine();
        let template = self.templates.pick(false).filter(|_| self.is_sglang());
        body.into_chat_by(
            engine,
            template.map(|template| template.sglang_rules(engine)),
        )
    }

    pub fn chat(&self, request: ChatRequest) -> Result<TokenizedPrompt, PromptError> {
        let model = request.common.model.clone();
        let salt = request.common.salt.clone();

        let mut prompt = self.begin_chat(request, salt.as_ref(), &Budget::Unlimited)?;
        self.read(&mut prompt, usize::MAX, &Budget::Unlimited)?;

        Ok(TokenizedPrompt {
            until_multimodal: prompt.until_multimodal(),
            token_ids: prompt.into_ids(),
            salt,
            model: model.unwrap_or_else(|| self.name.clone()),
        })
    }

    /// Renders a chat request without tokenising it; see [`begin`](Self::begin).
    pub fn begin_chat(
        &self,
        mut request: ChatRequest,
        salt: Option<&CacheSalt>,
        budget: &Budget,
    ) -> Result<PartlyTokenizedPrompt, PromptError> {
        if self.is_sglang() {
            if let Some(ids) = request.parts.sglang.input_ids.take() {
                return Ok(PartlyTokenizedPrompt::of_ids(ids));
            }
            // The engine salts such a prompt with its multimodal items, so no other request shares
            // its start.
            if request.parts.sglang.has_session
                && request.is_multimodal()
                && self.engine().since(1, 0, 0)
            {
                return Ok(PartlyTokenizedPrompt::of_ids(Vec::new()).before_multimodal());
            }
        } else if let Some(ids) = request.forwarded_ids.take()
            && self.engine().since(0, 27, 0)
            && !request.is_multimodal()
        {
            return Ok(PartlyTokenizedPrompt::of_ids(ids));
        }

        let mut options = request.common.tokenize;
        if self.is_harmony || self.is_sglang() {
            options.truncate = None;
            options.add_special_tokens = false;
        }

        let rendered = self.prompt_text(request, budget)?;
        let until_multimodal = rendered.until_multimodal;
        if until_multimodal && options.truncate.is_some() {
            return Err(PromptError::TruncatedMultimodal);
        }

        let prompt = self
            .begin(rendered.text, options, salt)?
            .cut_at(rendered.cuts);
        Ok(if until_multimodal {
            prompt.before_multimodal()
        } else {
            prompt
        })
    }

    /// The text that a chat request's template gives, up to the first part that is
    /// not text.
    pub fn render(&self, request: ChatRequest) -> Result<String, PromptError> {
        Ok(self.prompt_text(request, &Budget::Unlimited)?.text)
    }

    /// SGLang's requests lack vLLM's fields for templates and the tokenizer.
    fn is_sglang(&self) -> bool {
        matches!(self.options.engine, Engine::Sglang(_))
    }

    /// The reasoning effort that the engine uses for a request that disables thinking. Newer vLLM
    /// tests whether `none` renders differently from the other efforts, and uses `low` if not.
    fn effort_without_thinking(&self) -> Option<&'static str> {
        let engine = self.options.engine;
        if !engine.since(0, 33, 0) {
            return engine.since(0, 31, 0).then_some("none");
        }

        let prompt = |effort: &str| {
            let messages = json!([{ "role": "user", "content": "Hi" }]);
            let body = json!({ "messages": messages, "reasoning_effort": effort }).to_string();
            let chat = ChatRequest::parse(body.as_bytes(), &RequestLimits::default());
            self.render(chat.ok()?).ok()
        };

        let least = self.least_effort.get_or_init(|| {
            let Some(without_effort) = prompt("none") else {
                return "low";
            };
            let is_ambiguous = ["low", "medium", "high", "xhigh", "max"]
                .into_iter()
                .any(|effort| prompt(effort).as_ref() == Some(&without_effort));
            if is_ambiguous { "low" } else { "none" }
        });
        Some(least)
    }

    fn prompt_text(
        &self,
        request: ChatRequest,
        budget: &Budget,
    ) -> Result<RenderedChat, PromptError> {
        let ChatRequest {
            mut parts,
            template,
            body_bytes,
            ..
        } = request;
        parts.check_variables().map_err(PromptError::Body)?;

        // An empty list in a chat counts as no tools. vLLM 0.26 to 0.32 refuse such a chat.
        if parts.interface == ChatApiKind::Completions
            && !self.is_sglang()
            && self.engine().since(0, 33, 0)
        {
            parts.tools.take_if(|tools| tools.is_empty());
        }
        if parts.thinking_off
            && let Some(effort) = self.effort_without_thinking()
        {
            parts.reasoning_effort = Some(effort.to_owned());
        }

        let output_bytes = self.options.render.for_body(body_bytes).output_bytes;
        if self.is_harmony {
            return harmony::render(parts, &self.options, output_bytes)
                .map_err(PromptError::Render);
        }
        let allowance = &RenderAllowance {
            budget: budget.clone(),
            output_bytes,
        };

        // SGLang uses the template of gpt-oss for its other interfaces only.
        if parts.interface == ChatApiKind::Responses
            && self.is_sglang()
            && self.tokenizer.is_added_token("<|channel|>")
        {
            return Err(self.rendered_in_code("gpt-oss, responses"));
        }

        if !self.is_sglang()
            && let Some(source) = template
        {
            let source = source.map_err(PromptError::Body)?;
            // Compiling a template takes milliseconds.
            budget
                .allow_long_step()
                .map_err(|error| PromptError::Render(error.into()))?;

            let template = self.compile(&source, &parts)?;
            return template
                .render_untrusted(parts, &self.sources.traits, &self.options, allowance)
                .map_err(PromptError::Render);
        }

        let template = self.template(parts.tools.is_some())?;
        let has_tools = parts.tools.as_ref().is_some_and(|tools| !tools.is_empty());
        if has_tools
            && template.takes_encoded_tools()
            && self.sources.traits.family == ModelFamily::Kimi
        {
            return Err(self.rendered_in_code("Kimi, with tools"));
        }
        template
            .render(parts, &self.sources.traits, &self.options, allowance)
            .map_err(PromptError::Render)
    }

    /// The error that prevents rendering any chat of this model, if there is one.
    pub fn chat_error(&self) -> Option<PromptError> {
        if self.is_harmony {
            return None;
        }
        self.template(false).err()
    }

    fn template(&self, has_tools: bool) -> Result<&Template, PromptError> {
        if let Some(kind) = &self.own_renderer {
            return Err(self.rendered_in_code(kind));
        }

        self.templates
            .pick(has_tools)
            .ok_or_else(|| PromptError::NoTemplate {
                model: self.name.clone(),
                tools: has_tools,
            })
    }

    fn rendered_in_code(&self, kind: &str) -> PromptError {
        PromptError::OwnRenderer {
            model: self.name.clone(),
            kind: kind.to_owned(),
            engine: self.engine(),
        }
    }

    /// The options with which the engine tokenises a completion. SGLang ignores the request's.
    pub fn completion_options(&self, asked: TokenizeOptions) -> TokenizeOptions {
        if self.is_sglang() {
            return TokenizeOptions {
                add_special_tokens: true,
                truncate: None,
                ..asked
            };
        }
        asked
    }

    /// A completion's text as the engine tokenises it. Only vLLM's renderer for DeepSeek V4 uses
    /// the suffix.
    pub fn completion_text(&self, text: String, suffix: Option<&str>) -> String {
        let own = self.own_renderer.as_deref().unwrap_or_default();
        match suffix {
            Some(suffix) if own.starts_with("DeepseekV4") && !self.is_sglang() => {
                format!("<｜fim▁begin｜>{text}<｜fim▁hole｜>{suffix}<｜fim▁end｜>")
            }
            _ => text,
        }
    }

    pub fn completion(
        &self,
        request: CompletionRequest,
    ) -> Result<Vec<TokenizedPrompt>, PromptError> {
        let options = self.completion_options(request.common.tokenize);
        let model = request.common.model.unwrap_or_else(|| self.name.clone());
        let salt = request.common.salt;

        let prompts = request.prompts.into_iter().map(|prompt| {
            let token_ids = match prompt {
                CompletionPrompt::Text(text) => {
                    let text = self.completion_text(text, request.suffix.as_deref());
                    self.tokenize(text, options, salt.as_ref())?
                }
                CompletionPrompt::Tokens(tokens) => self.truncate(tokens, options)?,
            };
            Ok(TokenizedPrompt {
                token_ids,
                until_multimodal: false,
                salt: salt.clone(),
                model: model.clone(),
            })
        });
        prompts.collect()
    }

    pub fn tokenize(
        &self,
        text: String,
        options: TokenizeOptions,
        salt: Option<&CacheSalt>,
    ) -> Result<Vec<u32>, PromptError> {
        let mut prompt = self.begin(text, options, salt)?;
        self.read(&mut prompt, usize::MAX, &Budget::Unlimited)?;
        Ok(prompt.into_ids())
    }

    fn compile(&self, source: &str, chat: &ChatTemplateFields) -> Result<Template, PromptError> {
        let limit = RenderLimits::REQUEST_TEMPLATE_BYTES;
        if source.len() > limit {
            return Err(PromptError::Template(TemplateCompileError {
                line: 0,
                reason: format!("{} bytes are more than {limit}", source.len()),
            }));
        }

        let messages = chat.messages.len();
        let limits = self.options.render.for_request(messages, chat.text_bytes());
        Template::compile(source, limits, &self.options).map_err(PromptError::Template)
    }

    pub fn truncate(
        &self,
        mut tokens: Vec<u32>,
        options: TokenizeOptions,
    ) -> Result<Vec<u32>, PromptError> {
        if let Some(truncation) = self.truncation(options)? {
            truncation.truncate(&mut tokens);
        }
        Ok(tokens)
    }

    /// Which tokens of a prompt the request keeps; `None` if it keeps all.
    fn truncation(&self, options: TokenizeOptions) -> Result<Option<Truncation>, PromptError> {
        let limit = match options.truncate {
            None => return Ok(None),
            Some(TruncationTarget::To(limit)) => limit,
            Some(TruncationTarget::ToContext { output_tokens }) => {
                self.context_limit(output_tokens)?
            }
        };
        Ok(Some(Truncation {
            limit,
            keeps_first: options.truncate_right,
        }))
    }

    /// The most prompt tokens of a request that truncates to the model's context.
    fn context_limit(&self, output_tokens: Option<usize>) -> Result<usize, PromptError> {
        let Some(context) = self.options.max_model_len else {
            let model = self.name.clone();
            return Err(PromptError::ContextUnknown { model });
        };
        let output = output_tokens.unwrap_or(0);
        let Some(rest) = context.checked_sub(output) else {
            return Err(PromptError::ContextTooSmall { context, output });
        };

        // From 0.32 on, vLLM reserves only one token for the output.
        if !self.options.engine.since(0, 32, 0) {
            Ok(rest)
        } else if output_tokens == Some(0) {
            Ok(context)
        } else {
            Ok(context.saturating_sub(1))
        }
    }
}
