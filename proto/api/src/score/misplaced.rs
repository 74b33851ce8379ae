//! Improves the error for a `Score` request whose prompt is in the wrong field, by naming the field
//! that it belongs in.

use serde::Deserialize;
use serde::de::IgnoredAny;

/// A field for a request body holds something that belongs in another field.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("`{field}` takes the whole JSON body of {}, but has {seen}; {advice}", request_of(.field))]
pub struct MisplacedInputError {
    pub field: &'static str,
    seen: &'static str,
    advice: &'static str,
}

/// The members in which the engines' APIs have their prompts.
#[derive(Deserialize)]
struct PromptMembers {
    messages: Option<IgnoredAny>,
    prompt: Option<IgnoredAny>,
    input: Option<IgnoredAny>,
}

impl MisplacedInputError {
    /// `None` if the body has another fault. Reads the whole body, so call it only after a failure.
    #[must_use]
    pub fn find(field: &'static str, body: &[u8]) -> Option<Self> {
        let (seen, advice) = match body.trim_ascii_start().first()? {
            b'{' => of_another_api(field, body)?,
            b'[' => (
                "a list",
                r#"send OpenAI's messages in `chat` as {"messages": [...]}, or token ids in `tokens`"#,
            ),
            b'"' => (
                "a string",
                "send the body as an object, or a plain prompt in `text`",
            ),
            _ => ("no JSON object", "send a plain prompt in `text`"),
        };
        Some(Self {
            field,
            seen,
            advice,
        })
    }
}

fn of_another_api(field: &str, body: &[u8]) -> Option<(&'static str, &'static str)> {
    let members: PromptMembers = serde_json::from_slice(body).ok()?;
    match (members.messages, members.prompt, members.input) {
        (Some(_), None, None) if !matches!(field, "chat" | "messages") => {
            Some(("a body with `messages`", "send it in `chat`"))
        }
        (None, Some(_), None) if field != "completion" => {
            Some(("a body with `prompt`", "send it in `completion`"))
        }
        (None, None, Some(_)) if field != "responses" => {
            Some(("a body with `input`", "send it in `responses`"))
        }
        _ => None,
    }
}

fn request_of(field: &str) -> &'static str {
    match field {
        "chat" => "a request to /v1/chat/completions",
        "completion" => "a request to /v1/completions",
        "responses" => "a request to /v1/responses",
        _ => "a request to Anthropic's /v1/messages",
    }
}
