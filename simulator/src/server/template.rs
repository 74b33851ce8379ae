//! The model's chat template, in the Jinja environment of `transformers`.
//!
//! The scorer has a renderer of its own. This one is its ground truth in tests, so they share no code.

use std::fmt::Write as _;
use std::io::ErrorKind::NotFound;
use std::path::Path;

use anyhow::{Context as _, Result};
use minijinja::syntax::SyntaxConfig;
use minijinja::value::{Kwargs, Serde};
use minijinja::{Environment, Error, ErrorKind};
use serde::Serialize as _;
use serde_json::ser::{PrettyFormatter, Serializer};
use serde_json::{Map, Value};

use super::chat::Chat;

const DEFAULT: &str = "default";
/// A model with several templates has this one for chats with tools.
const TOOL_USE: &str = "tool_use";

/// For engines without a model's template.
const CHAT_ML: &str = "{% for message in messages %}\
    {{ '<|im_start|>' + message.role + '\\n' + message.content + '<|im_end|>\\n' }}{% endfor %}\
    {% if add_generation_prompt %}{{ '<|im_start|>assistant\\n' }}{% endif %}";

pub(super) struct ChatTemplate {
    environment: Environment<'static>,
}

impl ChatTemplate {
    pub(super) fn chat_ml() -> Self {
        let mut environment = Environment::new();
        let syntax = SyntaxConfig::builder()
            .trim_blocks(true)
            .lstrip_blocks(true)
            .build();
        environment.set_syntax(syntax.unwrap_or_default());
        environment
            .set_unknown_method_callback(minijinja_contrib::pycompat::unknown_method_callback);
        environment.add_filter("tojson", tojson);
        environment.add_function("strftime_now", strftime_now);
        environment.add_function("raise_exception", |message: String| {
            Err::<String, _>(invalid(message))
        });
        Self { environment }
    }

    /// Reads `chat_template.jinja` or `tokenizer_config.json`. A model without a template gets ChatML.
    pub(super) fn of_model(folder: &Path) -> Result<Self> {
        let config: Map<String, Value> =
            match read_if_present(&folder.join("tokenizer_config.json"))? {
                Some(text) => serde_json::from_str(&text).context("tokenizer_config.json")?,
                None => Map::new(),
            };

        let Self { mut environment } = Self::chat_ml();
        for (name, token) in config.iter().filter(|(name, _)| name.ends_with("_token")) {
            if let Some(text) = token.get("content").unwrap_or(token).as_str() {
                environment.add_global(name.clone(), text.to_owned());
            }
        }

        let own_file = read_if_present(&folder.join("chat_template.jinja"))?;
        let sources = match (&own_file, config.get("chat_template")) {
            (Some(source), _) | (None, Some(Value::String(source))) => {
                vec![(DEFAULT, source.as_str())]
            }
            (None, Some(Value::Array(named))) => named
                .iter()
                .filter_map(|each| each["name"].as_str().zip(each["template"].as_str()))
                .collect(),
            _ => Vec::new(),
        };
        for (name, source) in sources {
            environment.add_template_owned(name.to_owned(), source.to_owned())?;
        }
        Ok(Self { environment })
    }

    pub(super) fn render(&self, chat: Chat) -> Result<String> {
        let name = if chat.tools.is_some() {
            TOOL_USE
        } else {
            DEFAULT
        };
        let template = self
            .environment
            .get_template(name)
            .or_else(|_| self.environment.get_template(DEFAULT))
            .or_else(|_| self.environment.template_from_str(CHAT_ML))?;

        let source = template.source();
        let has_developer_role = source.contains("'developer'") || source.contains("\"developer\"");
        let variables = chat.variables(has_developer_role)?;
        template.render(Serde(&variables)).context("chat template")
    }
}

fn read_if_present(file: &Path) -> Result<Option<String>> {
    match std::fs::read_to_string(file) {
        Err(error) if error.kind() == NotFound => Ok(None),
        read => read.map(Some).with_context(|| file.display().to_string()),
    }
}

/// Python's `json.dumps`, which has spaces after commas and colons. Of its options only `indent` counts.
fn tojson(Serde(value): Serde<Value>, options: Kwargs) -> Result<String, Error> {
    let indent: Option<usize> = options.get("indent")?;
    let spaces = " ".repeat(indent.unwrap_or(0));

    let mut bytes = Vec::new();
    let formatter = PrettyFormatter::with_indent(spaces.as_bytes());
    let written = value.serialize(&mut Serializer::with_formatter(&mut bytes, formatter));
    written.map_err(|error| invalid(error.to_string()))?;

    // Line breaks within strings are escaped, so all of these are the formatter's.
    let lines = String::from_utf8_lossy(&bytes);
    Ok(match indent {
        Some(_) => lines.into_owned(),
        None => lines.replace(",\n", ", ").replace('\n', ""),
    })
}

fn strftime_now(format: &str) -> Result<String, Error> {
    let mut text = String::new();
    write!(text, "{}", jiff::ZonedDateTime::now().strftime(format))?;
    Ok(text)
}

fn invalid(message: String) -> Error {
    Error::new(ErrorKind::InvalidOperation, message)
}

#[cfg(test)]
mod tests {
    use super::super::body::{Api, Prompt, read};
    use super::*;

    /// Recorded requests with features that the simulator does not have.
    const UNSUPPORTED: [&str; 6] = [
        "part-thinking",
        "part-refusal",
        "tool-outer-field",
        "continue",
        "billing",
        "r-codex",
    ];

    #[test]
    fn prompts_equal_those_of_a_real_vllm() {
        let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("../testdata/vllm/prompts");
        let mut compared = 0;
        let mut different = Vec::new();

        for model in ["qwen3", "deepseek_v3"] {
            let template = ChatTemplate::of_model(&folder.join(model)).unwrap();
            let recording = folder.join(format!("v0.35.0-{model}.jsonl"));
            for line in std::fs::read_to_string(recording).unwrap().lines() {
                let recorded: Value = serde_json::from_str(line).unwrap();
                let field = |name: &str| recorded[name].as_str().unwrap();
                if UNSUPPORTED
                    .iter()
                    .any(|name| field("case").starts_with(name))
                {
                    continue;
                }

                let api = match field("path") {
                    "/v1/messages" => Api::Messages,
                    "/v1/responses" => Api::Responses,
                    _ => Api::Chat,
                };
                let body = recorded["body"].to_string();
                let prompt = read(api, body.as_bytes(), &template).map(|(_, prompt)| prompt);
                if !matches!(&prompt, Ok(Prompt::Text(text)) if text == field("text")) {
                    different.push(format!("{model}, {}: {prompt:?}", field("case")));
                }
                compared += 1;
            }
        }

        assert!(different.is_empty(), "{}", different.join("\n"));
        assert!(compared > 50, "only {compared} prompts were compared");
    }
}
