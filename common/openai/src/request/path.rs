//! The paths of the engines' APIs.

use std::borrow::Cow;

/// The kind of body that a path expects.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ApiPath {
    /// OpenAI's chat completions: scored.
    Chat,
    /// OpenAI's completions: scored.
    Completion,
    /// OpenAI's responses, which Codex uses: scored.
    Responses,
    /// Anthropic's messages, which Claude Code uses: scored.
    Messages,
    /// Text or token ids, on an engine's own path: scored as a completion.
    Generate,
    /// Scored as a chat.
    OllamaChat,
    /// Scored as a completion.
    OllamaGenerate,
    /// SGLang's `/generate` in Vertex AI's envelope. Only [`Self::of_cloud_route`] returns it.
    Vertex,
    /// Another body that names a model: routed by load.
    Named,
    /// Anything else: routed by load, and not read.
    Unknown,
}

/// Matched as suffixes: a gateway may serve the API under a prefix, and rewrite the path only after
/// the picker.
const API_PATHS: [(&str, ApiPath); 26] = [
    ("/chat/completions", ApiPath::Chat),
    ("/completions", ApiPath::Completion),
    ("/responses", ApiPath::Responses),
    ("/messages", ApiPath::Messages),
    ("/messages/count_tokens", ApiPath::Named),
    ("/tokenize", ApiPath::Named),
    ("/detokenize", ApiPath::Named),
    ("/completions/render", ApiPath::Named),
    ("/chat/completions/batch", ApiPath::Named),
    ("/cohere/v2/chat", ApiPath::Named),
    ("/generative_scoring", ApiPath::Named),
    ("/v1/decisions", ApiPath::Named),
    ("/v1/systemone", ApiPath::Named),
    ("/embeddings", ApiPath::Named),
    ("/v2/embed", ApiPath::Named),
    ("/rerank", ApiPath::Named),
    ("/score", ApiPath::Named),
    ("/classify", ApiPath::Named),
    ("/pooling", ApiPath::Named),
    ("/moderations", ApiPath::Named),
    ("/images/generations", ApiPath::Named),
    ("/inference/v1/generate", ApiPath::Generate),
    ("/api/chat", ApiPath::OllamaChat),
    ("/api/generate", ApiPath::OllamaGenerate),
    ("/generate", ApiPath::Generate),
    ("/completion", ApiPath::Generate),
];

impl ApiPath {
    /// Classifies a `:path` without its query. Accepts every spelling that engines do, because an
    /// unrecognised path is routed unread and would bypass its model's rules.
    pub fn of(path: &str) -> Self {
        let path = plain_path(path);
        let known = API_PATHS.iter().find(|(suffix, _)| path.ends_with(suffix));
        match known {
            // Other APIs generate too: Triton's, Cohere's, and those for pictures.
            Some(("/generate", _)) if path.contains("/v1/") || path.contains("/v2/") => {
                Self::Unknown
            }
            known => known.map_or(Self::Unknown, |(_, kind)| *kind),
        }
    }

    /// Classifies the routes of SageMaker and Vertex AI, which [`Self::of`] leaves unread. SageMaker's
    /// is `Generate` until its body shows whether it is a chat or a completion.
    pub fn of_cloud_route(path: &str) -> Option<Self> {
        match plain_path(path).as_ref() {
            "/invocations" => Some(Self::Generate),
            "/vertex_generate" => Some(Self::Vertex),
            _ => None,
        }
    }

    /// Whether the path is an engine's own, and none of OpenAI's or Anthropic's.
    pub fn is_native(self) -> bool {
        matches!(
            self,
            Self::Generate | Self::OllamaChat | Self::OllamaGenerate | Self::Vertex
        )
    }

    /// Whether scorers get the client's own body.
    pub fn is_scored_as_sent(self) -> bool {
        !matches!(
            self,
            Self::Generate | Self::OllamaGenerate | Self::Vertex | Self::Named
        )
    }
}

/// Whether the model is read from the body of requests for a path.
pub fn names_model(path: &str) -> bool {
    ApiPath::of(path) != ApiPath::Unknown
}

/// Normalises a path: decodes escapes once, as servers do, and resolves empty, `.` and `..`
/// segments. Invalid UTF-8 matches no path of the API.
pub fn plain_path(path: &str) -> Cow<'_, str> {
    let is_plain = path.starts_with('/') && !path.ends_with('/');
    if is_plain && !["%", "//", "/."].iter().any(|part| path.contains(part)) {
        return Cow::Borrowed(path);
    }

    let decoded = percent_encoding::percent_decode_str(path).decode_utf8_lossy();
    let mut segments = Vec::new();
    for segment in decoded.split('/') {
        match segment {
            "" | "." => {}
            ".." => {
                segments.pop();
            }
            _ => segments.push(segment),
        }
    }
    Cow::Owned(format!("/{}", segments.join("/")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn api_is_detected_by_the_normalized_path_suffix() {
        for (path, expected) in [
            ("/v1/chat/completions", ApiPath::Chat),
            ("/team-a/v1/chat/completions", ApiPath::Chat),
            ("/v1/completions", ApiPath::Completion),
            ("/v1/completions/", ApiPath::Completion),
            ("/llm/generate", ApiPath::Generate),
            ("/inference/v1/generate", ApiPath::Generate),
            ("/api/generate", ApiPath::OllamaGenerate),
            ("/api/chat", ApiPath::OllamaChat),
            ("/v2/models/m/generate", ApiPath::Unknown),
            ("/v1/embeddings", ApiPath::Named),
            ("/v2/rerank", ApiPath::Named),
            ("/v1/chat/completions/batch", ApiPath::Named),
            ("/llm/qwen/chat/completions", ApiPath::Chat),
            ("/openai/v1/responses", ApiPath::Responses),
            ("/v1/responses/resp_1", ApiPath::Unknown),
            ("/anthropic/v1/messages", ApiPath::Messages),
            ("/v1/messages/count_tokens", ApiPath::Named),
            ("/v1/chat/completions/render", ApiPath::Named),
            ("/v1/chat/%63ompletions", ApiPath::Chat),
            ("/%76%31%2Fchat%2fcompletions", ApiPath::Chat),
            ("/v1/chat/completions//", ApiPath::Chat),
            ("//v1///chat/completions", ApiPath::Chat),
            ("/v1/./chat/x/../completions/.", ApiPath::Chat),
            // Decoded once: servers do not decode what they decoded.
            ("/v1/chat/%2563ompletions", ApiPath::Unknown),
            ("/v1/chat/Completions", ApiPath::Unknown),
            ("/v1/chat/completions%", ApiPath::Unknown),
            ("/v1/chat/completions%6", ApiPath::Unknown),
            ("/v1/chat/completions%zz", ApiPath::Unknown),
            ("/v1/chat/completions%ff", ApiPath::Unknown),
            ("/../..", ApiPath::Unknown),
            ("/v1/models", ApiPath::Unknown),
            ("/v1/audio/transcriptions", ApiPath::Unknown),
            ("/v1/chat/completionsx", ApiPath::Unknown),
            ("/", ApiPath::Unknown),
            ("", ApiPath::Unknown),
        ] {
            assert_eq!(ApiPath::of(path), expected, "{path}");
        }
    }
}
