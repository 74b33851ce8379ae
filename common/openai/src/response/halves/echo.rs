//! The prompt's log probabilities in SGLang's completions with `echo` and `logprobs`.

use std::collections::BTreeMap;

use super::raw_json::{RawObject, edit_list, elements, list_of};

/// The prefill engine's `logprobs` by the index of their choice. A stream has a prompt only in the
/// first event of its choice, so each is removed when it is used.
pub(super) struct EchoedPromptLogprobs(BTreeMap<usize, String>);

impl EchoedPromptLogprobs {
    pub(super) fn read(choices: &[&str]) -> Option<Self> {
        let mut prompts = BTreeMap::new();
        for choice in choices {
            let choice = RawObject::parse(choice)?;
            prompts.insert(choice.number("index")?, choice.get("logprobs")?.to_owned());
        }
        Some(Self(prompts))
    }

    pub(super) fn join(&mut self, json: &str) -> Option<String> {
        if self.0.is_empty() {
            return None;
        }

        let mut answer = RawObject::parse(json)?;
        let choices = edit_list(answer.get("choices")?, |_, choice| self.join_choice(choice))?;
        answer.set("choices", choices);
        Some(answer.to_string())
    }

    fn join_choice(&mut self, choice: &str) -> Option<String> {
        let mut choice = RawObject::parse(choice)?;
        let of_prefill = self.0.remove(&choice.number("index")?)?;
        let of_prefill = RawObject::parse(&of_prefill)?;
        let mut logprobs = choice.object("logprobs").unwrap_or_default();

        // Only a prompt's first token has no probability. This engine has computed the prompt itself.
        if logprobs
            .get("token_logprobs")
            .is_some_and(|list| list.starts_with("[null"))
        {
            return None;
        }

        for (name, list) in of_prefill.members() {
            let Some(mut entries) = elements(list) else {
                continue;
            };

            // The prefill engine generates one token, with which the decode engine's list begins.
            entries.pop();
            entries.extend(logprobs.get(name).and_then(elements).unwrap_or_default());
            let joined = list_of(&entries);
            logprobs.set(name, joined);
        }

        let logprobs = logprobs.to_string();
        choice.set("logprobs", logprobs);
        Some(choice.to_string())
    }
}
