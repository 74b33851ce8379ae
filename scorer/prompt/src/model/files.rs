//! Reads the files that determine a model's prompts, with limits on their sizes.

use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use serde_json::Value;

use super::TokenizerConfig;
use crate::json::{self, JsonError};
use crate::render::TemplateCompileError;

pub(crate) const TOKENIZER_FILE: &str = "tokenizer.json";
pub(crate) const TIKTOKEN_FILE: &str = "tiktoken.model";
pub(super) const TEKKEN_FILE: &str = "tekken.json";
pub(crate) const CONFIG_FILE: &str = "tokenizer_config.json";
const SPECIAL_TOKENS_FILE: &str = "special_tokens_map.json";
const ADDED_TOKENS_FILE: &str = "added_tokens.json";
const TEMPLATE_FILE: &str = "chat_template.jinja";
const TEMPLATE_JSON_FILE: &str = "chat_template.json";
const PROCESSOR_FILE: &str = "processor_config.json";
const MODEL_FILE: &str = "config.json";
const MISTRAL_FILE: &str = "params.json";

const MODEL_FILE_BYTES: u64 = 8 << 20;

/// A model needs one of these files. Each has its largest size in bytes.
pub(crate) const VOCABULARY_FILES: [(&str, u64); 3] = [
    (TOKENIZER_FILE, 256 << 20),
    (TIKTOKEN_FILE, 64 << 20),
    (TEKKEN_FILE, 256 << 20),
];

pub(crate) const OPTIONAL_FILES: [(&str, u64); 8] = [
    (CONFIG_FILE, 16 << 20),
    (SPECIAL_TOKENS_FILE, 4 << 20),
    (ADDED_TOKENS_FILE, 4 << 20),
    (TEMPLATE_FILE, 4 << 20),
    (TEMPLATE_JSON_FILE, 8 << 20),
    (PROCESSOR_FILE, 8 << 20),
    (MODEL_FILE, MODEL_FILE_BYTES),
    (MISTRAL_FILE, 1 << 20),
];

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ModelFiles {
    /// `tokenizer.json`; empty if the model has none.
    pub tokenizer: Vec<u8>,
    /// Kimi's `tiktoken.model`.
    pub tiktoken: Option<Vec<u8>>,
    /// Mistral's `tekken.json`.
    pub tekken: Option<Vec<u8>>,
    pub tokenizer_config: Option<Vec<u8>>,
    /// `special_tokens_map.json`, which older models have.
    pub special_tokens_map: Option<Vec<u8>>,
    /// `added_tokens.json`, which older models have.
    pub added_tokens: Option<Vec<u8>>,
    pub chat_template: Option<Vec<u8>>,
    /// `chat_template.json`, which processors of multimodal models have.
    pub chat_template_json: Option<Vec<u8>>,
    pub processor_config: Option<Vec<u8>>,
    /// `config.json`, which says what kind of model it is.
    pub config: Option<Vec<u8>>,
    /// `params.json`, which models in Mistral's own format have.
    pub mistral_params: Option<Vec<u8>>,
    /// `additional_chat_templates/NAME.jinja`, by name.
    pub additional_templates: Vec<(String, Vec<u8>)>,
}

#[derive(Debug, thiserror::Error)]
pub enum LoadError {
    #[error("{}: no such directory; name the one with the model's tokenizer", .directory.display())]
    NoDirectory { directory: PathBuf },
    #[error("{}: has no tokenizer.json, tiktoken.model or tekken.json", .directory.display())]
    Missing { directory: PathBuf },
    #[error("{}: cannot be read; check that it exists and its permissions", .path.display())]
    Read {
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    #[error("{}: only Git LFS's note of the file; fetch the file with `git lfs pull`", .path.display())]
    NotFetched { path: PathBuf },
    #[error("{}: larger than {limit} bytes; is it the right file?", .path.display())]
    TooLarge { path: PathBuf, limit: u64 },
    #[error("{file}: not usable JSON; download it again")]
    Json {
        file: String,
        #[source]
        source: JsonError,
    },
    #[error("{file}: {path}: found {found}, allowed is {allowed}")]
    Malformed {
        file: String,
        path: String,
        found: &'static str,
        allowed: &'static str,
    },
    #[error("{file}: not UTF-8 text; download it again")]
    NotText { file: String },
    #[error("tokenizer.json: {reason}; it must be a tokenizer of the `tokenizers` library")]
    Tokenizer { reason: String },
    #[error("{file}: {reason}")]
    Vocabulary { file: &'static str, reason: String },
    #[error("{file}: template {template:?} cannot be compiled")]
    Template {
        file: String,
        template: String,
        #[source]
        source: TemplateCompileError,
    },
}

impl ModelFiles {
    pub fn read(directory: &Path) -> Result<Self, LoadError> {
        if matches!(directory.try_exists(), Ok(false)) {
            let directory = directory.to_owned();
            return Err(LoadError::NoDirectory { directory });
        }

        let read = |(file, limit): (&str, u64)| read_bounded(&directory.join(file), limit);
        let [tokenizer, tiktoken, tekken] = VOCABULARY_FILES.map(read);
        let (tokenizer, tiktoken, tekken) = match tokenizer? {
            // This file is enough, even if Git LFS has not fetched the others.
            Some(tokenizer) => (Some(tokenizer), None, tekken.unwrap_or_default()),
            None => (None, tiktoken?, tekken?),
        };
        if tokenizer.is_none() && tiktoken.is_none() && tekken.is_none() {
            let directory = directory.to_owned();
            return Err(LoadError::Missing { directory });
        }

        // Each call of `next` reads one file, in the order of `OPTIONAL_FILES`.
        let mut optional = OPTIONAL_FILES.into_iter().map(read);
        let mut next = || optional.next().transpose().map(Option::flatten);
        Ok(Self {
            tokenizer: tokenizer.unwrap_or_default(),
            tiktoken,
            tekken,
            tokenizer_config: next()?,
            special_tokens_map: next()?,
            added_tokens: next()?,
            chat_template: next()?,
            chat_template_json: next()?,
            processor_config: next()?,
            config: next()?,
            mistral_params: next()?,
            additional_templates: read_additional(&directory.join("additional_chat_templates"))?,
        })
    }

    pub(super) fn tokenizer_config(&self) -> Result<TokenizerConfig, LoadError> {
        match parse_object(self.tokenizer_config.as_deref(), CONFIG_FILE)? {
            Some(Value::Object(fields)) => TokenizerConfig::from_fields(fields),
            _ => Ok(TokenizerConfig::default()),
        }
    }

    pub(super) fn special_tokens_map(&self) -> Result<Option<Value>, LoadError> {
        parse_object(self.special_tokens_map.as_deref(), SPECIAL_TOKENS_FILE)
    }

    pub(super) fn added_tokens(&self) -> Result<Option<Value>, LoadError> {
        parse_object(self.added_tokens.as_deref(), ADDED_TOKENS_FILE)
    }

    pub(super) fn chat_template_json(&self) -> Result<Option<Value>, LoadError> {
        parse_object(self.chat_template_json.as_deref(), TEMPLATE_JSON_FILE)
    }

    pub(super) fn config(&self) -> Result<Option<Value>, LoadError> {
        parse_object(self.config.as_deref(), MODEL_FILE)
    }

    pub(super) fn processor_config(&self) -> Result<Option<Value>, LoadError> {
        parse_object(self.processor_config.as_deref(), PROCESSOR_FILE)
    }
}

pub(crate) fn has_vocabulary(directory: &Path) -> bool {
    VOCABULARY_FILES
        .iter()
        .any(|(file, _)| directory.join(file).exists())
}

/// Reads `config.json` alone. `None` if the file is missing or not usable.
pub(crate) fn read_model_config(directory: &Path) -> Option<Value> {
    let content = read_bounded(&directory.join(MODEL_FILE), MODEL_FILE_BYTES).ok()?;
    parse_object(content.as_deref(), MODEL_FILE).ok()?
}

fn parse_object(content: Option<&[u8]>, file: &str) -> Result<Option<Value>, LoadError> {
    let Some(content) = content else {
        return Ok(None);
    };
    match json::parse_file(content) {
        Ok(value @ Value::Object(_)) => Ok(Some(value)),
        Ok(other) => Err(malformed(file, "the file", &other, "an object")),
        Err(source) => Err(LoadError::Json {
            file: file.to_owned(),
            source,
        }),
    }
}

pub(super) fn malformed(file: &str, path: &str, found: &Value, allowed: &'static str) -> LoadError {
    LoadError::Malformed {
        file: file.to_owned(),
        path: path.to_owned(),
        found: json::kind(found),
        allowed,
    }
}

fn read_bounded(path: &Path, limit: u64) -> Result<Option<Vec<u8>>, LoadError> {
    let failed = |source| LoadError::Read {
        path: path.to_owned(),
        source,
    };
    let file = match File::open(path) {
        Ok(file) => file,
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(failed(error)),
    };

    let too_large = || LoadError::TooLarge {
        path: path.to_owned(),
        limit,
    };
    if file.metadata().map_err(failed)?.len() > limit {
        return Err(too_large());
    }

    // The file may still grow while it is read.
    let mut content = Vec::new();
    file.take(limit + 1)
        .read_to_end(&mut content)
        .map_err(failed)?;
    if content.len() as u64 > limit {
        return Err(too_large());
    }

    if content.starts_with(b"version https://git-lfs") {
        let path = path.to_owned();
        return Err(LoadError::NotFetched { path });
    }
    Ok(Some(content))
}

/// At most 64 named templates of the usual template size.
fn read_additional(directory: &Path) -> Result<Vec<(String, Vec<u8>)>, LoadError> {
    let Ok(entries) = directory.read_dir() else {
        return Ok(Vec::new());
    };

    let mut paths: Vec<_> = entries
        .filter_map(|entry| Some(entry.ok()?.path()))
        .collect();
    paths.retain(|path| {
        path.extension()
            .is_some_and(|extension| extension == "jinja")
    });
    paths.sort();
    paths.truncate(64);

    let mut templates = Vec::with_capacity(paths.len());
    for path in paths {
        let name = path
            .file_stem()
            .map(|stem| stem.to_string_lossy().into_owned());
        if let Some(content) = read_bounded(&path, 4 << 20)?
            && let Some(name) = name
        {
            templates.push((name, content));
        }
    }
    Ok(templates)
}
