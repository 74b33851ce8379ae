//! How a template handles reasoning, as SGLang 1.0.1 detects it from the template's source.
//!
//! The engine is taken to have the reasoning parser that fits the template.

pub(crate) const THINK_TAGS: [&str; 2] = ["<think>", "</think>"];

/// A text that only certain models' templates have, and the tags of those models' parser.
const TAGS: [(&str, [&str; 2]); 8] = [
    ("<|inner_prefix|>", ["<|inner_prefix|>", "<|inner_suffix|>"]),
    ("<|channel>", ["<|channel>thought\n", "<channel|>"]),
    ("◁think▷", ["◁think▷", "◁/think▷"]),
    ("[THINK]", ["[THINK]", "[/THINK]"]),
    ("<|channel|>", ["<|channel|>analysis<|message|>", "<|end|>"]),
    ("<mm:think>", ["<mm:think>", "</mm:think>"]),
    ("think>", THINK_TAGS),
    ("enable_thinking", THINK_TAGS),
];

#[derive(Debug, Clone, Copy)]
pub(crate) struct ReasoningStyle {
    /// Whether the template reads `reasoning_content`.
    pub(crate) reads_field: bool,
    /// The variable that switches thinking on and off.
    pub(crate) switch: &'static str,
    /// What encloses reasoning in a text; `None` if the model does not reason.
    pub(crate) tags: Option<[&'static str; 2]>,
    pub(crate) efforts: ReasoningEffortDialect,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ReasoningEffortDialect {
    Usual,
    /// The effort is also the switch.
    Mistral,
    /// The effort is also the switch, and is `no_think`, `low` or `high`.
    Hunyuan,
    /// A low effort is the flag `low_effort`.
    Nemotron,
}

impl ReasoningStyle {
    pub(crate) const QWEN3: Self = Self {
        reads_field: true,
        switch: "enable_thinking",
        tags: Some(THINK_TAGS),
        efforts: ReasoningEffortDialect::Usual,
    };

    pub(crate) fn detect(source: &str) -> Self {
        let has_all = |texts: &[&str]| texts.iter().all(|text| source.contains(text));
        let efforts = if has_all(&["reasoning_effort", "[THINK]"]) {
            ReasoningEffortDialect::Mistral
        } else if has_all(&["reasoning_effort", "reasoning_mode_token", "no_think"]) {
            ReasoningEffortDialect::Hunyuan
        } else if has_all(&["low_effort", "truncate_history_thinking"]) {
            ReasoningEffortDialect::Nemotron
        } else {
            ReasoningEffortDialect::Usual
        };

        let tags = TAGS.iter().find(|(sign, _)| source.contains(sign));
        Self {
            reads_field: source.contains("reasoning_content"),
            switch: if source.contains("enable_thinking") {
                "enable_thinking"
            } else {
                "thinking"
            },
            tags: tags.map(|(_, tags)| *tags),
            efforts,
        }
    }
}
