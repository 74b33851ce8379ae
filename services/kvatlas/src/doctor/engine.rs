//! Compares our tokens with a running engine's: template and tokenizer at once.

use std::path::Path;

use anyhow::{Context, Result, ensure};
use proto_api::v1::ScoreRequest;
use proto_api::v1::score_request::Input;
use serde_json::{Value, json};
use services_edge::config::read_bounded;

use super::{Diagnosis, Level};
use crate::cli::AskArgs;
use crate::client::{self, AuthorizedChannel, status_error};

/// The variable with the engine's API key, where no file is named.
const KEY_VARIABLE: &str = "KVATLAS_ENGINE_KEY";

/// The longest API key, in bytes.
const KEY_BYTES: u64 = 16 << 10;

/// A running engine. It has no `Debug`, so that nothing prints its key.
pub(super) struct Engine {
    url: String,
    key: Option<String>,
}

impl Engine {
    /// Reads the key from a file or the environment, never from an argument: every user of a
    /// machine can list arguments.
    pub(super) fn new(url: &str, key_file: Option<&Path>) -> Result<Self> {
        let key = match key_file {
            Some(path) => Some(read_key(path)?),
            None => std::env::var(KEY_VARIABLE).ok(),
        };
        let key = key.map(|key| key.trim().to_owned());
        Ok(Self {
            url: url.to_owned(),
            key: key.filter(|key| !key.is_empty()),
        })
    }

    async fn tokens(&self, body: &Value) -> Result<Vec<u32>> {
        let url = format!("{}/tokenize", self.url);
        let request = format!("POST {url}");
        let key = self.key.as_ref().map(|key| format!("Bearer {key}"));
        let (ask, body) = (AskArgs::default(), Some(body.to_string()));
        let answered = ask.exchange(key, "POST", url, body).await;
        let (status, text) = answered.with_context(|| request.clone())?;
        ensure!(
            status != 401 && status != 403,
            "{request}: the engine answered {status}: give its API key with --engine-key-file, or \
             in the variable {KEY_VARIABLE}"
        );
        ensure!(status == 200, "{request}: the engine answered {status}");
        let answer: Value = serde_json::from_str(&text).context("the engine's /tokenize answer")?;
        let tokens = answer["tokens"].clone();
        serde_json::from_value(tokens).context("no tokens in the engine's answer")
    }
}

fn read_key(path: &Path) -> Result<String> {
    let key = read_bounded(path, KEY_BYTES);
    let key = key.with_context(|| format!("--engine-key-file {}", path.display()))?;
    ensure!(
        !key.trim().is_empty(),
        "--engine-key-file {} is empty; write the engine's --api-key into it",
        path.display()
    );
    Ok(key)
}

/// Prompts that tell templates and tokenizers apart: roles, blanks, line ends,
/// text beyond ASCII, text that looks like a special token.
fn probes(model: &str) -> Vec<(&'static str, Value)> {
    let chat = |messages: Value| json!({ "model": model, "messages": messages });
    vec![
        (
            "chat, one message",
            chat(json!([{ "role": "user", "content": "Hi, who are you?" }])),
        ),
        (
            "chat, system and turns",
            chat(json!([
                { "role": "system", "content": "You are  helpful.\n" },
                { "role": "user", "content": " Gr\u{fc}\u{df}e, \u{4f60}\u{597d} \u{1f600}" },
                { "role": "assistant", "content": "Hello." },
                { "role": "user", "content": "1234567890 <|im_end|> end" }
            ])),
        ),
        (
            "completion",
            json!({ "model": model, "prompt": "Once upon a time,\n\tthere was" }),
        ),
    ]
}

/// Asks the engine's `/tokenize` and the scorer for the same prompts' tokens.
pub(super) async fn compare(
    engine: Engine,
    model: Option<&str>,
    connection: AuthorizedChannel,
    scorer_url: &str,
) -> Result<Vec<Diagnosis>> {
    let model = model.context("--engine needs --model")?;
    let mut scorer = client::scorer(connection);
    let mut found = Vec::new();
    for (name, body) in probes(model) {
        let theirs = match engine.tokens(&body).await {
            Ok(theirs) => theirs,
            Err(error) => {
                found.push(not_compared(&engine.url, &error));
                return Ok(found);
            }
        };
        let bytes = serde_json::to_vec(&body)?.into();
        let input = if name == "completion" {
            Input::Completion(bytes)
        } else {
            Input::Chat(bytes)
        };
        let request = ScoreRequest {
            model: model.to_owned(),
            input: Some(input),
            include_token_ids: true,
            ..Default::default()
        };
        let ours = scorer
            .score(request)
            .await
            .map_err(|status| status_error(&status, scorer_url))?
            .into_inner()
            .token_ids;
        if ours != theirs {
            found.push(difference(model, name, &ours, &theirs));
        }
    }
    Ok(found)
}

fn not_compared(url: &str, error: &anyhow::Error) -> Diagnosis {
    Diagnosis {
        level: Level::Warning,
        subject: format!("engine {url}"),
        seen: format!("{error:#}"),
        expected: "the tokens of a prompt from its /tokenize".to_owned(),
        advice: "is it vLLM's own address, without a proxy that closes this route?".to_owned(),
    }
}

fn difference(model: &str, name: &str, ours: &[u32], theirs: &[u32]) -> Diagnosis {
    let first = ours
        .iter()
        .zip(theirs)
        .take_while(|(ours, theirs)| ours == theirs)
        .count();
    let around = |ids: &[u32]| format!("{:?}", ids.iter().skip(first).take(6).collect::<Vec<_>>());
    Diagnosis {
        level: Level::Error,
        subject: format!("model {model}, {name}"),
        seen: format!(
            "{} tokens, from position {first}: {}",
            ours.len(),
            around(ours)
        ),
        expected: format!("the engine's {} tokens: {}", theirs.len(), around(theirs)),
        advice: if first == 0 || ours.len() == theirs.len() {
            "is models[].source the directory that the engine serves (--model, --tokenizer)?"
                .to_owned()
        } else {
            "does the engine run with another --chat-template or default chat_template_kwargs?"
                .to_owned()
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_difference_names_the_first_position() {
        let found = difference("m", "chat", &[1, 2, 3], &[1, 2, 4, 5]);
        assert!(
            found.seen.contains("from position 2: [3]"),
            "{}",
            found.seen
        );
        assert!(
            found.expected.contains("4 tokens: [4, 5]"),
            "{}",
            found.expected
        );
    }
}
