//! The fields of the engines' native routes that keep an engine from reading its prefix cache.

use common_openai::{BodyFields, BodyMemberName};
use serde::Deserialize;
use serde::de::IgnoredAny;

/// Longer members are not parsed, because that would block the thread.
const MEMBER_BYTES_MAX: usize = 64 << 10;

/// The part of vLLM's `sampling_params` that decides whether it reads its cache.
#[derive(Deserialize)]
struct SamplingParams {
    skip_reading_prefix_cache: Option<bool>,
    prompt_logprobs: Option<IgnoredAny>,
    prompt_logprob_token_ids: Option<IgnoredAny>,
}

/// SGLang takes one value for all prompts, or a list with a value for each.
#[derive(Deserialize)]
#[serde(untagged)]
enum PerPrompt<T> {
    All(T),
    Each(Vec<T>),
}

/// The most tokens of the first prompt that the engine takes from its cache; `None` without a limit.
pub(super) fn of_native_body(text: &[u8], fields: &BodyFields) -> Option<u32> {
    let member = |name| Some(&text[fields.at(name)?]);
    if member(BodyMemberName::SamplingParams).is_some_and(vllm_skips_cache) {
        return Some(0);
    }

    // SGLang's default start is -1, which asks for none of the prompt's log probabilities.
    let returns_logprobs: bool = of_first_prompt(member(BodyMemberName::ReturnLogprob)?)?;
    let start: i64 = of_first_prompt(member(BodyMemberName::LogprobStart)?)?;
    u32::try_from(start).ok().filter(|_| returns_logprobs)
}

fn vllm_skips_cache(sampling_params: &[u8]) -> bool {
    if sampling_params.len() > MEMBER_BYTES_MAX {
        // This list may have many token ids for each of the prompt's tokens.
        let text = str::from_utf8(sampling_params).unwrap_or_default();
        return text.contains(r#""prompt_logprob_token_ids""#);
    }
    let Ok(params) = serde_json::from_slice::<SamplingParams>(sampling_params) else {
        return false;
    };

    let scores_prompt =
        params.prompt_logprobs.is_some() || params.prompt_logprob_token_ids.is_some();
    params.skip_reading_prefix_cache.unwrap_or(scores_prompt)
}

fn of_first_prompt<'a, T: Deserialize<'a>>(json: &'a [u8]) -> Option<T> {
    if json.len() > MEMBER_BYTES_MAX {
        return None;
    }
    match serde_json::from_slice(json).ok()? {
        PerPrompt::All(value) => Some(value),
        PerPrompt::Each(values) => values.into_iter().next(),
    }
}
