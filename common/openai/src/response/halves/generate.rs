//! The prompt's part of `meta_info` in the answers of SGLang's `/generate` and `/vertex_generate`.

use super::raw_json::{RawObject, edit_list, elements, list_of};

/// Vertex AI's envelope around the results of a batch.
const PREDICTIONS: &str = "predictions";

/// Has a row for each generated token. The KV transfer leaves the first row empty.
const TOKEN_ID_ROWS: &str = "output_token_ids_logprobs";

/// In the order of the request's prompts.
pub(super) struct GeneratePrompts(Vec<PromptMetaInfo>);

struct PromptMetaInfo {
    members: Vec<(String, String)>,
    first_token_id_row: Option<String>,
}

impl GeneratePrompts {
    pub(super) fn read(answer: &str) -> Option<Self> {
        let object = RawObject::parse(answer);
        let predictions = object.as_ref().and_then(|object| object.get(PREDICTIONS));
        let results = elements(predictions.unwrap_or(answer)).unwrap_or_else(|| vec![answer]);

        let prompts: Option<_> = results.into_iter().map(PromptMetaInfo::read).collect();
        prompts.map(Self)
    }

    pub(super) fn join(&self, json: &str) -> Option<String> {
        let Some(mut answer) = RawObject::parse(json) else {
            return self.join_batch(json);
        };

        if let Some(predictions) = answer.get(PREDICTIONS) {
            let predictions = self.join_batch(predictions)?;
            answer.set(PREDICTIONS, predictions);
            return Some(answer.to_string());
        }

        // Only the events of a batch have an index.
        let index = answer.number("index").unwrap_or(0);
        self.0.get(index)?.join(answer)
    }

    fn join_batch(&self, results: &str) -> Option<String> {
        edit_list(results, |index, result| {
            self.0.get(index)?.join(RawObject::parse(result)?)
        })
    }
}

impl PromptMetaInfo {
    fn read(result: &str) -> Option<Self> {
        let result = RawObject::parse(result)?;
        let meta_info = result.object("meta_info")?;
        let rows = meta_info
            .get(TOKEN_ID_ROWS)
            .and_then(elements)
            .unwrap_or_default();

        Some(Self {
            members: meta_info.copy(is_about_prompt),
            first_token_id_row: rows.first().copied().map(str::to_owned),
        })
    }

    fn join(&self, mut result: RawObject<'_>) -> Option<String> {
        let mut meta_info = result.object("meta_info")?;
        meta_info.replace(is_about_prompt, &self.members);

        if let Some(first_row) = &self.first_token_id_row
            && let Some(mut rows) = meta_info.get(TOKEN_ID_ROWS).and_then(elements)
            && matches!(rows[..], ["null" | "[]", ..])
        {
            rows[0] = first_row;
            let rows = list_of(&rows);
            meta_info.set(TOKEN_ID_ROWS, rows);
        }

        let meta_info = meta_info.to_string();
        result.set("meta_info", meta_info);
        Some(result.to_string())
    }
}

/// The prompt's log probabilities have many forms: nested, flat, in base64 and with weights.
fn is_about_prompt(name: &str) -> bool {
    name.starts_with("input_") || name.starts_with("cached_tokens")
}
