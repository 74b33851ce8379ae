//! One recorded request and what the engine itself reported for it.

use proto_api::v1::MediaItem;
use serde::Deserialize;
use serde_json::Value;

/// A line of `TAG.requests.jsonl`: a request as it was sent, and the engine's own answer about
/// its cache.
#[derive(Deserialize)]
pub(super) struct RecordedRequest {
    /// The recording's label for the request.
    #[serde(default)]
    pub(super) note: String,
    pub(super) kind: RequestKind,
    #[serde(default)]
    pub(super) body: Value,
    /// The prompt's token ids according to the engine.
    #[serde(default, rename = "prompt_token_ids")]
    pub(super) token_ids: Vec<u32>,
    /// What the engine reported as reused, in tokens.
    pub(super) cached_tokens: Option<u64>,
    /// When it was sent, in seconds since the Unix epoch.
    #[serde(rename = "t_send")]
    pub(super) sent_at: f64,
}

/// Which interface a request was sent to.
#[derive(Clone, Copy, PartialEq, Eq, Deserialize)]
pub(super) enum RequestKind {
    #[serde(rename = "/v1/chat/completions")]
    Chat,
    #[serde(rename = "/v1/completions")]
    Completion,
    /// Token ids with images, through the engine's own interface.
    #[serde(rename = "mm")]
    Media,
    /// Not a prompt: the prefix cache was reset.
    #[serde(other)]
    Reset,
}

impl RecordedRequest {
    pub(super) fn cache_salt(&self) -> Option<&str> {
        self.body["cache_salt"].as_str()
    }

    pub(super) fn model(&self) -> &str {
        self.body["model"].as_str().unwrap_or_default()
    }

    pub(super) fn multimodal_items(&self) -> Vec<MediaItem> {
        image_spans(&self.token_ids)
            .into_iter()
            .zip(image_identifiers(&self.note))
            .map(|((offset, length), identifier)| MediaItem {
                identifier: (*identifier).to_owned(),
                offset,
                length,
            })
            .collect()
    }
}

/// The token that stands for one image patch in the recorded multimodal prompts.
const IMAGE_PATCH: u32 = 4098;

/// The images of the recorded prompts, as the engine identified them.
const RED: &str = "64488f7330769036e7e2b74e285eb6bfd0440fa5c078db0fb3446d2e382ce40b";
const BLUE: &str = "b52493b8eff83c2c83d603bef75832806c340c53f829dcc4bd0d4804b85c3594";
const LATER: &str = "c71058b4065cafcfd8d7f109ba2be8cfaa863887fedc05ebc996b324cc2d76a7";

/// The identifiers of a recorded prompt's images, in order, from the recording's
/// note. Requests as recorded do not carry them; the events do.
fn image_identifiers(note: &str) -> &'static [&'static str] {
    match note {
        "one red image first" | "same again" => &[RED],
        "blue image, same text" => &[BLUE],
        "red + blue" => &[RED, BLUE],
        "red twice" => &[RED, RED],
        _ if note.starts_with("text before, image later") => &[LATER],
        _ => &[],
    }
}

/// The runs of image tokens in a recorded prompt, in order: the first one's position, and how many
/// there are.
///
/// The engine counts an image from its first patch token on, without the marker
/// tokens around it.
fn image_spans(token_ids: &[u32]) -> Vec<(u32, u32)> {
    let mut spans: Vec<(u32, u32)> = Vec::new();
    for (position, id) in (0..).zip(token_ids) {
        if *id != IMAGE_PATCH {
            continue;
        }
        match spans.last_mut() {
            Some((offset, length)) if *offset + *length == position => *length += 1,
            _ => spans.push((position, 1)),
        }
    }
    spans
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_run_of_image_tokens_is_a_separate_span() {
        let spans = image_spans(&[1, 4098, 4098, 4097, 4096, 4098, 2]);
        assert_eq!(spans, [(1, 2), (5, 1)]);
    }
}
