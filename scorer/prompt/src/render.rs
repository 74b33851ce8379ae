//! Chat templates: Jinja configured as in `transformers`, which engines render with.

mod allowance;
mod bounds;
mod environment;
mod error;
mod filters;
mod methods;
mod python;
mod syntax;
mod tojson;

pub(crate) use allowance::RenderAllowance;
pub use error::{RenderError, TemplateCompileError};
pub(crate) use tojson::JsonStyle;

use std::borrow::Cow;
use std::sync::OnceLock;

use minijinja::{Environment, Value};
use serde_json::Value as Json;

use self::allowance::BoundedOutput;
use self::syntax::{assignments, finished_loops, operators, shape, source};
use crate::budget::OverBudget;
use crate::conversation::{
    CONTINUE_TAG, ChatConversionRules, Conversation, MultimodalRenderMode, PromptEnding,
};
use crate::engine::Engine;
use crate::limits::RenderLimits;
use crate::read::{ChatApiKind, ChatTemplateFields, SglangConversionRules};
use crate::reasoning::ReasoningStyle;
use crate::serving::{ContentFormat, ServingSettings, SpecialTokensAndFamily};
use crate::values::from_json;

const NAME: &str = "chat_template";

#[derive(Debug)]
pub(crate) struct RenderedChat {
    pub(crate) text: String,
    /// Whether the text ends before the first part that is not text.
    pub(crate) until_multimodal: bool,
    /// Byte offsets that no token may span.
    pub(crate) cuts: Vec<usize>,
}

/// A compiled chat template.
#[derive(Debug)]
pub struct Template {
    environment: Environment<'static>,
    format: ContentFormat,
    /// Continuing a message needs a template that mentions its field.
    mentions_content: bool,
    /// Whether the template mentions the role `developer`.
    knows_developer: bool,
    reasoning: ReasoningStyle,
    takes_encoded_tools: bool,
    takes_late_system: OnceLock<bool>,
    limits: RenderLimits,
}

impl Template {
    pub fn compile(
        source: &str,
        limits: RenderLimits,
        options: &ServingSettings,
    ) -> Result<Self, TemplateCompileError> {
        let prepared = source::prepare(source);
        shape::check(&prepared)?;

        let mut template = shape::with_stack(shape::COMPILE, || {
            Self::compile_shallow(prepared, limits, options)
        })
        .map_err(|reason| TemplateCompileError { line: 0, reason })??;

        // Engines test for late system messages in a Jinja that lacks this tag, so their test fails.
        if source.contains("endgeneration") {
            template.refuse_late_system();
        }
        Ok(template)
    }

    fn compile_shallow(
        source: String,
        limits: RenderLimits,
        options: &ServingSettings,
    ) -> Result<Self, TemplateCompileError> {
        let detect = || ContentFormat::detect(&source, options.engine);
        let format = options.content_format.unwrap_or_else(detect);
        let mentions_content = source.contains("content");
        let knows_developer = source.contains("'developer'") || source.contains("\"developer\"");

        let mut environment = environment::new(limits, options.clock.clone());
        let rewritten = operators::rewrite(&assignments::rewrite(&source));
        let rewritten = finished_loops::add_breaks(rewritten);
        environment
            .add_template_owned(NAME, source::split_sums(&rewritten))
            .map_err(|error| TemplateCompileError::new(&error))?;

        Ok(Self {
            environment,
            format,
            mentions_content,
            knows_developer,
            reasoning: ReasoningStyle::detect(&source),
            takes_encoded_tools: source.contains("tools_ts_str"),
            takes_late_system: OnceLock::new(),
            limits,
        })
    }

    pub fn content_format(&self) -> ContentFormat {
        self.format
    }

    /// Whether the template prints tools as the model's Python code has written them.
    pub(crate) fn takes_encoded_tools(&self) -> bool {
        self.takes_encoded_tools
    }

    pub(crate) fn sglang_rules(&self, engine: Engine) -> SglangConversionRules {
        SglangConversionRules {
            engine,
            late_system: self.takes_late_system(engine),
            reasoning: self.reasoning,
        }
    }

    /// Renders a conversation as the engine does, with the model's special tokens as
    /// variables.
    pub(crate) fn render(
        &self,
        parts: ChatTemplateFields,
        model: &SpecialTokensAndFamily,
        options: &ServingSettings,
        allowance: &RenderAllowance,
    ) -> Result<RenderedChat, RenderError> {
        let render =
            |parts, multimodal| self.render_with(parts, model, options, multimodal, allowance);

        // The text ends where it begins to depend on how multimodal parts are passed.
        let until_multimodal = parts.is_multimodal();
        // The copy has no spare capacity, so it takes less memory to render the original first.
        let copy = until_multimodal.then(|| parts.clone());
        let (mut text, cut) = render(parts, MultimodalRenderMode::Given)?;
        if let Some(copy) = copy {
            let (marked, _) = render(copy, MultimodalRenderMode::Marked)?;
            text.truncate(common_length(&text, &marked));
        }

        let cuts = cut.filter(|cut| *cut < text.len()).into_iter().collect();
        Ok(RenderedChat {
            text,
            until_multimodal,
            cuts,
        })
    }

    /// The prompt's text, and the byte offset that no token may span, if there is one.
    fn render_with(
        &self,
        parts: ChatTemplateFields,
        model: &SpecialTokensAndFamily,
        options: &ServingSettings,
        multimodal: MultimodalRenderMode,
        allowance: &RenderAllowance,
    ) -> Result<(String, Option<usize>), RenderError> {
        let rules = ChatConversionRules {
            options,
            family: model.family,
            efforts: self.reasoning.efforts,
            format: self.format,
            knows_developer: self.knows_developer,
            multimodal,
            late_system: parts.interface != ChatApiKind::Messages
                || self.takes_late_system(options.engine),
        };
        let mut conversation = Conversation::new(parts, rules);
        self.check_continuation(&conversation)?;

        let expected_bytes = conversation.text_bytes();
        let messages = conversation.take_messages();

        // Of two variables with the same name, the later one counts.
        let converted = |(name, json)| (name, from_json(json, options.engine));
        let mut variables: Vec<(String, Value)> = model.special_tokens.clone();
        variables.extend(
            options
                .template_variables
                .clone()
                .into_iter()
                .map(converted),
        );
        variables.push(("documents".to_owned(), Value::from(())));
        variables.extend(conversation.variables.into_iter().map(converted));
        variables.push(("messages".to_owned(), messages));
        variables.push((
            allowance::VARIABLE.to_owned(),
            Value::from_object(allowance.clone()),
        ));

        let rendered = self.run_with_tools(
            &variables,
            conversation.tools,
            options.engine,
            expected_bytes,
            allowance,
        )?;

        match conversation.ending {
            PromptEnding::Template => Ok((rendered, None)),
            PromptEnding::LastMessage(text) => {
                cut_at_tag(rendered, &text.unwrap_or_default()).map(|text| (text, None))
            }
            PromptEnding::Text(text) => {
                let cut = rendered.len();
                Ok((rendered + &text, Some(cut)))
            }
        }
    }

    /// Refuses a request to continue the last message where `transformers` refuses it.
    fn check_continuation(&self, conversation: &Conversation) -> Result<(), RenderError> {
        let PromptEnding::LastMessage(text) = &conversation.ending else {
            return Ok(());
        };

        let generation_prompt = conversation.variables.get("add_generation_prompt");
        let reason = if generation_prompt == Some(&Json::Bool(true)) {
            "add_generation_prompt has to be false, and its default is true"
        } else if !self.mentions_content {
            "the template does not use the field \"content\""
        } else if text.is_none() {
            "the last message has no text"
        } else {
            return Ok(());
        };
        Err(RenderError::NothingToContinue { reason })
    }

    /// Runs the template with these variables and `tools`.
    fn run_with_tools(
        &self,
        variables: &[(String, Value)],
        tools: Option<Vec<Json>>,
        engine: Engine,
        expected_bytes: usize,
        allowance: &RenderAllowance,
    ) -> Result<String, RenderError> {
        let run = |tools: Value| {
            let context = variables
                .iter()
                .cloned()
                .chain([("tools".to_owned(), tools)]);
            self.run(Value::from_pairs(context), expected_bytes, allowance)
        };
        let Some(tools) = tools else {
            return run(Value::from(()));
        };

        let tools: Value = tools
            .into_iter()
            .map(|tool| from_json(tool, engine))
            .collect();
        let result = run(tools.clone());
        // The other errors are limits that the engine does not have.
        let has_failed = matches!(
            result,
            Err(RenderError::Refused { .. } | RenderError::Failed { .. })
        );
        if !has_failed || !matches!(engine, Engine::Sglang(_)) {
            return result;
        }

        // SGLang tries again with the bare functions.
        let functions = tools
            .try_iter()
            .into_iter()
            .flatten()
            .filter_map(|tool| tool.get_attr("function").ok())
            .collect();
        run(functions)
    }

    /// Whether the template accepts system messages after other messages. Like the engines, this
    /// renders a test conversation with almost no other variables. SGLang also looks for the text.
    pub(crate) fn takes_late_system(&self, engine: Engine) -> bool {
        const LATE: &str = "a late system message";
        *self.takes_late_system.get_or_init(|| {
            let turn = |(role, text)| Value::from_pairs([("role", role), ("content", text)]);
            let turns = [
                ("system", "t"),
                ("user", "t"),
                ("system", LATE),
                ("user", "t"),
            ]
            .map(turn);
            let given = Value::from_pairs([("messages", Value::from(turns.to_vec()))]);

            let mut environment = self.environment.clone();
            environment.remove_global("strftime_now");
            let template = environment.get_template(NAME);
            let text = template.and_then(|template| template.render(given));
            text.is_ok_and(|text| matches!(engine, Engine::Vllm(_)) || text.contains(LATE))
        })
    }

    pub(crate) fn refuse_late_system(&mut self) {
        self.takes_late_system = false.into();
    }

    /// Like [`render`](Self::render), on a stack large enough for any value that an untrusted
    /// template can build with [`RenderLimits::REQUEST_FUEL`].
    pub(crate) fn render_untrusted(
        &self,
        parts: ChatTemplateFields,
        model: &SpecialTokensAndFamily,
        options: &ServingSettings,
        allowance: &RenderAllowance,
    ) -> Result<RenderedChat, RenderError> {
        shape::with_stack(shape::RENDER, || {
            self.render(parts, model, options, allowance)
        })
        .map_err(|reason| RenderError::Failed { line: 0, reason })?
    }

    /// The template's output, which has about `expected` bytes.
    fn run(
        &self,
        context: Value,
        expected: usize,
        allowance: &RenderAllowance,
    ) -> Result<String, RenderError> {
        let mut environment = Cow::Borrowed(&self.environment);
        let has_less_fuel = allowance.budget.fuel() < self.limits.fuel;
        if has_less_fuel {
            environment.to_mut().set_fuel(Some(allowance.budget.fuel()));
        }

        let mut output = BoundedOutput::new(allowance, expected);
        let template = environment.get_template(NAME);
        let result = template.and_then(|template| {
            let rendered = template.render_captured_to(context, &mut output);
            rendered.map(drop)
        });

        // An output that has stopped also fails the rendering, but with a less helpful error.
        let text = output.into_text()?;
        match result.map_err(|error| RenderError::from_jinja(&error, self.limits.fuel)) {
            Ok(()) => Ok(text),
            Err(RenderError::OutOfFuel { .. }) if has_less_fuel => Err(OverBudget.into()),
            Err(error) => Err(error),
        }
    }
}

/// Python's `json.dumps`.
pub(crate) fn python_json(
    json: &Json,
    style: JsonStyle,
    engine: Engine,
) -> Result<String, RenderError> {
    let text = tojson::dumps(&from_json(json.clone(), engine), style);
    text.map_err(|error| RenderError::from_jinja(&error, 0))
}

/// Python's `str`.
pub(crate) fn python_str(json: &Json, engine: Engine) -> Result<String, RenderError> {
    let text = python::str_of(&from_json(json.clone(), engine));
    text.map_err(|error| RenderError::from_jinja(&error, 0))
}

/// Python's `str.splitlines`.
pub(crate) fn python_lines(text: &str) -> Vec<&str> {
    python::lines(text, false)
}

/// The length in bytes of the common prefix of two texts, in whole characters.
fn common_length(one: &str, other: &str) -> usize {
    for ((offset, character), other_character) in one.char_indices().zip(other.chars()) {
        if character != other_character {
            return offset;
        }
    }
    one.len().min(other.len())
}

/// Ends the prompt where the message to continue ends, dropping what the
/// template puts after it.
fn cut_at_tag(mut rendered: String, last_text: &str) -> Result<String, RenderError> {
    let tag_start = match rendered.rfind(CONTINUE_TAG.trim_end()) {
        Some(offset) if rendered.contains(python::strip(last_text)) => offset,
        _ => {
            return Err(RenderError::NothingToContinue {
                reason: "the template changes or drops the last message",
            });
        }
    };

    // A template that trims the tag's space would have trimmed the message's white space too.
    let keeps_spaces = rendered[tag_start..].starts_with(CONTINUE_TAG);
    rendered.truncate(tag_start);
    if !keeps_spaces {
        rendered.truncate(python::rstrip(&rendered).len());
    }
    Ok(rendered)
}
