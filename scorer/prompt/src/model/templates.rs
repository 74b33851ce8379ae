//! Which of a model's chat templates a request gets.

use serde_json::Value;

use super::tokenizer_config::templates;
use super::{LoadError, ModelFiles, TokenizerConfig};
use crate::engine::Engine;
use crate::render::Template;
use crate::serving::ServingSettings;

/// A model's templates, chosen as vLLM chooses: a configured one for everything;
/// else the processor's, unless there are tools; else the tokenizer's.
#[derive(Debug, Default)]
pub(super) struct Templates {
    configured: Option<Template>,
    processor: Option<Template>,
    default: Option<Template>,
    tool_use: Option<Template>,
}

impl Templates {
    pub(super) fn load(
        files: &ModelFiles,
        config: &TokenizerConfig,
        options: &ServingSettings,
    ) -> Result<Self, LoadError> {
        if let Some(source) = &options.chat_template {
            let configured = compile("configuration", "default", source, options)?;
            return Ok(Self {
                configured: Some(configured),
                ..Self::default()
            });
        }

        let mut loaded = Self::default();
        if let Some(source) = processor_source(files)? {
            loaded.processor = Some(compile("processor", "default", &source, options)?);
        }

        for (file, name, source) in tokenizer_sources(files, config)? {
            let target = match name.as_str() {
                "default" => &mut loaded.default,
                "tool_use" => &mut loaded.tool_use,
                _ => continue,
            };
            *target = Some(compile(file, &name, &source, options)?);
        }

        let has_several = loaded.processor.is_some() || loaded.tool_use.is_some();
        if has_several && matches!(options.engine, Engine::Vllm(_)) {
            loaded.agree_on_late_system(options.engine);
        }
        Ok(loaded)
    }

    /// vLLM leaves late system messages in place only if the templates with and without tools both take them.
    fn agree_on_late_system(&mut self, engine: Engine) {
        let used = [self.pick(false), self.pick(true)];
        if used
            .into_iter()
            .flatten()
            .all(|template| template.takes_late_system(engine))
        {
            return;
        }

        let all = [&mut self.processor, &mut self.default, &mut self.tool_use];
        for template in all.into_iter().flatten() {
            template.refuse_late_system();
        }
    }

    pub(super) fn pick(&self, has_tools: bool) -> Option<&Template> {
        let preferred = if has_tools {
            &self.tool_use
        } else {
            &self.processor
        };

        // A model whose only template is the processor's serves tools with it.
        [&self.configured, preferred, &self.default, &self.processor]
            .into_iter()
            .find_map(Option::as_ref)
    }
}

/// The template of a multimodal model's processor, in a file of its own.
fn processor_source(files: &ModelFiles) -> Result<Option<String>, LoadError> {
    for (file, content) in [
        ("chat_template.json", files.chat_template_json()?),
        ("processor_config.json", files.processor_config()?),
    ] {
        let given =
            content.and_then(|mut content| content.get_mut("chat_template").map(Value::take));
        if let Some(given) = given.filter(|given| !given.is_null()) {
            let named = templates(given, file)?;
            return Ok(named
                .into_iter()
                .find(|(name, _)| name == "default")
                .map(|(_, source)| source));
        }
    }
    Ok(None)
}

/// The tokenizer's templates as (file, name, source). Template files take precedence over the
/// configuration.
fn tokenizer_sources(
    files: &ModelFiles,
    config: &TokenizerConfig,
) -> Result<Vec<(&'static str, String, String)>, LoadError> {
    const FILE: &str = "chat_template.jinja";
    let Some(content) = &files.chat_template else {
        return Ok(config
            .chat_templates
            .iter()
            .map(|(name, source)| ("tokenizer_config.json", name.clone(), source.clone()))
            .collect());
    };

    let mut sources = vec![(FILE, "default".to_owned(), text(content, FILE)?)];
    for (name, content) in &files.additional_templates {
        sources.push((
            "additional_chat_templates",
            name.clone(),
            text(content, name)?,
        ));
    }
    Ok(sources)
}

fn text(content: &[u8], file: &str) -> Result<String, LoadError> {
    std::str::from_utf8(content)
        .map(str::to_owned)
        .map_err(|_| LoadError::NotText {
            file: file.to_owned(),
        })
}

fn compile(
    file: &str,
    name: &str,
    source: &str,
    options: &ServingSettings,
) -> Result<Template, LoadError> {
    Template::compile(source, options.render, options).map_err(|source| LoadError::Template {
        file: file.to_owned(),
        template: name.to_owned(),
        source,
    })
}
