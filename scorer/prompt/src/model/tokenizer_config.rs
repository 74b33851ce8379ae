//! `tokenizer_config.json` and the special tokens that it defines.

use serde_json::{Map, Value};

use super::files::{CONFIG_FILE, malformed};
use super::{LoadError, ModelFiles};

/// `tokenizer_config.json`, as far as it decides prompts.
#[derive(Debug, Clone, Default, PartialEq)]
pub(super) struct TokenizerConfig {
    /// The chat templates by name; a lone one is called `default`.
    pub(super) chat_templates: Vec<(String, String)>,
    /// The Python class that the engine loads the tokenizer with.
    pub(super) tokenizer_class: Option<String>,
    /// Whether that class puts the `bos_token` before a text.
    pub(super) add_bos_token: Option<bool>,
    /// Whether that class puts the `eos_token` after a text.
    pub(super) add_eos_token: Option<bool>,
    /// Tokens in addition to the tokenizer's own, with their ids and in that order.
    pub(super) added_tokens: Vec<(u32, Token)>,
    /// Whether the file lists added tokens. If so, the legacy files are ignored.
    pub(super) lists_added_tokens: bool,
    /// The remaining fields, among them those that name special tokens.
    pub(super) special_tokens: Map<String, Value>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Token {
    pub(super) content: String,
    pub(super) single_word: bool,
    pub(super) lstrip: bool,
    pub(super) rstrip: bool,
    pub(super) normalized: bool,
    pub(super) special: bool,
}

impl TokenizerConfig {
    pub(super) fn from_fields(mut fields: Map<String, Value>) -> Result<Self, LoadError> {
        let mut take = |name: &str| {
            fields
                .get_mut(name)
                .map(Value::take)
                .filter(|value| !value.is_null())
        };

        let chat_templates = match take("chat_template") {
            Some(given) => templates(given, CONFIG_FILE)?,
            None => Vec::new(),
        };
        let decoder = take("added_tokens_decoder");

        Ok(Self {
            chat_templates,
            tokenizer_class: take("tokenizer_class")
                .and_then(|value| value.as_str().map(str::to_owned)),
            add_bos_token: take("add_bos_token").and_then(|value| value.as_bool()),
            add_eos_token: take("add_eos_token").and_then(|value| value.as_bool()),
            lists_added_tokens: decoder.as_ref().is_some_and(Value::is_object),
            added_tokens: added_tokens(decoder)?,
            special_tokens: fields,
        })
    }
}

/// A `chat_template` field: one source, a list of named ones, or an object of
/// them.
pub(super) fn templates(given: Value, file: &str) -> Result<Vec<(String, String)>, LoadError> {
    const ALLOWED: &str = "a template, or a list of objects with name and template";
    match given {
        Value::String(source) => Ok(vec![("default".to_owned(), source)]),
        Value::Array(entries) => {
            let entries = entries.into_iter().map(|mut entry| {
                let mut text = |name: &str| match entry.get_mut(name).map(Value::take) {
                    Some(Value::String(text)) => Some(text),
                    _ => None,
                };
                match (text("name"), text("template")) {
                    (Some(name), Some(source)) => Ok((name, source)),
                    _ => Err(malformed(file, "chat_template[]", &entry, ALLOWED)),
                }
            });
            entries.collect()
        }
        Value::Object(entries) => {
            let entries = entries.into_iter().map(|(name, source)| match source {
                Value::String(source) => Ok((name, source)),
                other => Err(malformed(file, "chat_template.*", &other, "a template")),
            });
            entries.collect()
        }
        other => Err(malformed(file, "chat_template", &other, ALLOWED)),
    }
}

fn added_tokens(given: Option<Value>) -> Result<Vec<(u32, Token)>, LoadError> {
    let bad =
        |found: &Value, allowed| malformed(CONFIG_FILE, "added_tokens_decoder", found, allowed);
    let entries = match given {
        None | Some(Value::Null) => return Ok(Vec::new()),
        Some(Value::Object(entries)) => entries,
        Some(other) => return Err(bad(&other, "an object of tokens by id")),
    };

    let mut tokens = Vec::with_capacity(entries.len());
    for (id, token) in entries {
        let Ok(id) = id.parse::<u32>() else {
            return Err(bad(&Value::String(id), "token ids as keys"));
        };
        let Some(token) = Token::from_json(&token) else {
            return Err(bad(&token, "an object with content"));
        };
        tokens.push((id, token));
    }

    tokens.sort_by_key(|(id, _)| *id);
    Ok(tokens)
}

impl Token {
    /// A token as an object with its flags, or as bare text.
    pub(super) fn from_json(value: &Value) -> Option<Self> {
        if let Some(content) = value.as_str() {
            return Some(Self::special(content));
        }

        let flag = |name: &str| value.get(name).and_then(Value::as_bool);
        let special = flag("special").unwrap_or(false);
        Some(Self {
            content: value.get("content")?.as_str()?.to_owned(),
            single_word: flag("single_word").unwrap_or(false),
            lstrip: flag("lstrip").unwrap_or(false),
            rstrip: flag("rstrip").unwrap_or(false),
            normalized: flag("normalized").unwrap_or(!special),
            special,
        })
    }

    pub(super) fn special(content: &str) -> Self {
        Self {
            content: content.to_owned(),
            special: true,
            ..Self::default()
        }
    }
}

/// The names under which templates know special tokens.
const NAMES: [&str; 7] = [
    "bos_token",
    "eos_token",
    "unk_token",
    "sep_token",
    "pad_token",
    "cls_token",
    "mask_token",
];
const ADDITIONAL: [&str; 2] = ["additional_special_tokens", "extra_special_tokens"];

/// A model's special tokens by the name that its templates use.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct SpecialTokens {
    named: Vec<(String, String)>,
    additional: Vec<String>,
    /// All special tokens with their matching flags, in the order in which they are added.
    pub(super) tokens: Vec<Token>,
}

impl SpecialTokens {
    /// From the configuration or, for models older than it, from the files that
    /// it replaced.
    pub(super) fn of(config: &TokenizerConfig, files: &ModelFiles) -> Result<Self, LoadError> {
        let older = if config.lists_added_tokens {
            None
        } else {
            files.special_tokens_map()?
        };
        let field = |name: &str| {
            let old = older.as_ref().and_then(|map| map.get(name));
            old.filter(|value| !value.is_null())
                .or_else(|| config.special_tokens.get(name))
        };

        let mut found = Self::default();
        for name in NAMES {
            if let Some(token) = field(name).and_then(Token::from_json) {
                found.add_named(name, token);
            }
        }

        for name in ADDITIONAL {
            match field(name) {
                Some(Value::Array(tokens)) => found.add_additional(tokens),
                Some(Value::Object(tokens)) => {
                    for (name, token) in tokens {
                        if let Some(token) = Token::from_json(token) {
                            found.add_named(name, token);
                        }
                    }
                }
                _ => {}
            }
        }
        Ok(found)
    }

    /// The token with this name, such as `bos_token`.
    pub(super) fn get(&self, name: &str) -> Option<&str> {
        self.named
            .iter()
            .find(|(known, _)| known == name)
            .map(|(_, token)| token.as_str())
    }

    fn add_named(&mut self, name: &str, token: Token) {
        self.named.push((name.to_owned(), token.content.clone()));
        self.tokens.push(Token {
            special: true,
            ..token
        });
    }

    fn add_additional(&mut self, tokens: &[Value]) {
        for token in tokens.iter().filter_map(Token::from_json) {
            self.additional.push(token.content.clone());
            self.tokens.push(Token {
                special: true,
                ..token
            });
        }
    }

    /// As template variables; a token that is not set stays undefined.
    pub(super) fn into_variables(self) -> Vec<(String, minijinja::Value)> {
        let mut variables: Vec<_> = self
            .named
            .into_iter()
            .map(|(name, token)| (name, minijinja::Value::from(token)))
            .collect();
        if !self.additional.is_empty() {
            variables.push((
                ADDITIONAL[0].to_owned(),
                self.additional.into_iter().collect(),
            ));
        }
        variables
    }
}
