//! Merges the responses of the prefill engine and the decode engine in disaggregated prefill.
//!
//! The client gets the decode engine's answer, with its ids. [`PrefillResponseFields`] has what only the prefill
//! engine knows, and [`Joiner`] writes that into the answer while it passes.

mod cached_tokens;
mod echo;
mod generate;
mod joiner;
mod raw_json;

use bytes::Bytes;

use self::cached_tokens::PrefillCachedTokenFields;
use self::echo::EchoedPromptLogprobs;
use self::generate::GeneratePrompts;
use self::raw_json::{RawObject, elements};
use crate::{ApiPath, Refused, RefusedKind, TransferBodyBuilder, parse_body};

pub use joiner::{Joiner, TooLongToJoin};

/// The most that is read of a prefill engine's answer.
pub const PREFILL_BYTES_MAX: usize = 16 << 20;

/// The prefill engine's part of the client's answer.
#[derive(Default)]
pub struct PrefillResponseFields {
    cached_tokens: Option<PrefillCachedTokenFields>,
    echoed: Option<EchoedPromptLogprobs>,
    generate: Option<GeneratePrompts>,
    /// The client has asked for log probabilities, so an answer without this half is wrong.
    has_logprobs: bool,
    refusal: Option<Refused>,
}

impl PrefillResponseFields {
    /// `answer` is the prefill engine's body, cut at [`PREFILL_BYTES_MAX`]. `None` if it adds nothing.
    pub async fn read(request: &TransferBodyBuilder, answer: Bytes) -> Option<Box<Self>> {
        let path = request.path();
        let has_logprobs = request.needs_prefill_answer();

        let parse = move |answer: &[u8]| match Self::parse(answer, path, has_logprobs) {
            None if has_logprobs => Some(Self {
                refusal: Some(without_logprobs(answer)),
                ..Self::default()
            }),
            half => half,
        };
        parse_body(&answer, parse).await.map(Box::new)
    }

    /// Set if the client's answer cannot be made whole. The client then gets this refusal instead.
    #[must_use]
    pub fn refusal(&self) -> Option<Refused> {
        self.refusal.clone()
    }

    fn parse(answer: &[u8], path: ApiPath, has_logprobs: bool) -> Option<Self> {
        let answer = str::from_utf8(answer).ok()?;
        let mut half = Self {
            has_logprobs,
            ..Self::default()
        };

        if matches!(path, ApiPath::Generate | ApiPath::Vertex) {
            half.generate = GeneratePrompts::read(answer);
            if half.generate.is_some() {
                return Some(half);
            }
        }

        let answer = RawObject::parse(answer)?;
        half.cached_tokens = PrefillCachedTokenFields::read(&answer);
        if has_logprobs && path == ApiPath::Completion {
            half.echoed = Some(EchoedPromptLogprobs::read(&elements(
                answer.get("choices")?,
            )?)?);
        }

        let adds_something = half.cached_tokens.is_some() || half.echoed.is_some();
        adds_something.then_some(half)
    }

    /// `json` is the decode engine's body, or the data of one event. `None` if it stays as it is.
    fn join(&mut self, json: &[u8]) -> Option<String> {
        let json = str::from_utf8(json).ok()?;

        if let Some(generate) = &self.generate {
            // Each event repeats the whole reply, so to parse all of them is costly.
            let is_joined = self.has_logprobs || !json.contains(r#""finish_reason":null"#);
            return is_joined.then(|| generate.join(json)).flatten();
        }

        let echoed = self.echoed.as_mut().and_then(|echoed| echoed.join(json));
        let Some(cached_tokens) = &self.cached_tokens else {
            return echoed;
        };
        cached_tokens
            .join(echoed.as_deref().unwrap_or(json))
            .or(echoed)
    }
}

fn without_logprobs(answer: &[u8]) -> Refused {
    if answer.len() < PREFILL_BYTES_MAX {
        let message = "the prefill engine's response lacks the prompt's log probabilities";
        return Refused::new(RefusedKind::EngineFailed, message);
    }

    let message = format!(
        "with disaggregated prefill, the prompt's log probabilities may take {} MiB: \
         ask for fewer of them, or send fewer prompts at once",
        PREFILL_BYTES_MAX >> 20
    );
    Refused::new(RefusedKind::BadRequest, message)
}

#[cfg(test)]
mod tests;
