//! The metrics with the label `model`.

use std::collections::BTreeMap;
use std::sync::Arc;

use common_server::metrics::{
    Counter, Declare, Family, Histogram, Registry, label_value, seconds_histogram,
};
use parking_lot::Mutex;
use proto_api::v1::RequestTokens;

/// Bounds the label values, because clients choose model names. Further models count as [`OTHER`].
const MODELS_MAX: usize = 256;
const OTHER: &str = "other";

/// Counts only responses with status 200.
#[derive(Debug)]
pub struct ModelStats {
    pub first_token: Histogram,
    pub prompt_tokens: Counter,
    pub cached_tokens: Counter,
    pub unreported_tokens: Counter,
    pub completion_tokens: Counter,
}

impl ModelStats {
    pub(crate) fn count(&self, tokens: RequestTokens) {
        self.prompt_tokens.inc_by(tokens.prompt.into());
        self.cached_tokens.inc_by(tokens.cached.unwrap_or(0).into());
        self.completion_tokens.inc_by(tokens.completion.into());
        if !tokens.reported {
            self.unreported_tokens.inc_by(tokens.prompt.into());
        }
    }
}

type ByModel<M> = Family<[(&'static str, String); 1], M>;

#[derive(Debug)]
pub struct StatsByModel {
    prompt_tokens: ByModel<Counter>,
    cached_tokens: ByModel<Counter>,
    unreported_tokens: ByModel<Counter>,
    completion_tokens: ByModel<Counter>,
    first_token: ByModel<Histogram>,
    known: Mutex<BTreeMap<String, Arc<ModelStats>>>,
}

impl StatsByModel {
    pub(super) fn new(all: &mut Registry) -> Self {
        let stats = Self {
            prompt_tokens: all.declare(
                "kvatlas_epp_prompt_tokens",
                "Tokens of prompts, as engines report them or else as the picker counted them",
            ),
            cached_tokens: all.declare(
                "kvatlas_epp_prompt_cached_tokens",
                "Prompt tokens served from a cache, as reported or else as predicted",
            ),
            unreported_tokens: all.declare(
                "kvatlas_epp_prompt_unreported_tokens",
                "Tokens of prompts whose engine did not report its cached tokens",
            ),
            completion_tokens: all.declare(
                "kvatlas_epp_completion_tokens",
                "Completion tokens, as engines report them",
            ),
            first_token: all.declare_as(
                "kvatlas_epp_time_to_first_token_seconds",
                "Time to first token (TTFT) of streamed responses",
                ByModel::new_with_constructor(seconds_histogram),
            ),
            known: Mutex::default(),
        };

        // A metric without a series is not shown. These series stand in until the first request.
        stats.series_of("");
        stats
    }

    pub fn of(&self, model: &str) -> Arc<ModelStats> {
        let mut known = self.known.lock();
        let has_own_label = known.len() < MODELS_MAX || known.contains_key(model);
        let name = if has_own_label { model } else { OTHER };
        if let Some(stats) = known.get(name) {
            return Arc::clone(stats);
        }

        if known.is_empty() {
            self.remove_series_of("");
        }
        let stats = Arc::new(self.series_of(name));
        known.insert(name.to_owned(), Arc::clone(&stats));
        stats
    }

    fn series_of(&self, model: &str) -> ModelStats {
        let label = [("model", label_value(model))];
        ModelStats {
            first_token: self.first_token.get_or_create_owned(&label),
            prompt_tokens: self.prompt_tokens.get_or_create_owned(&label),
            cached_tokens: self.cached_tokens.get_or_create_owned(&label),
            unreported_tokens: self.unreported_tokens.get_or_create_owned(&label),
            completion_tokens: self.completion_tokens.get_or_create_owned(&label),
        }
    }

    fn remove_series_of(&self, model: &str) {
        let label = [("model", label_value(model))];
        self.first_token.remove(&label);
        self.prompt_tokens.remove(&label);
        self.cached_tokens.remove(&label);
        self.unreported_tokens.remove(&label);
        self.completion_tokens.remove(&label);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clients_cannot_make_up_names_without_end() {
        let stats = StatsByModel::new(&mut Registry::default());
        for number in 0..2 * MODELS_MAX {
            stats.of(&format!("{number:04}")).prompt_tokens.inc();
        }
        stats.of("0000").prompt_tokens.inc();
        assert_eq!(stats.known.lock().len(), MODELS_MAX + 1);
        assert_eq!(stats.of("0000").prompt_tokens.get(), 2);
        assert_eq!(stats.of(OTHER).prompt_tokens.get(), MODELS_MAX as u64);
    }

    #[test]
    fn an_empty_series_stands_in_until_the_first_request() {
        let metrics = common_server::metrics::Metrics::default();
        let stats = metrics.register(StatsByModel::new);
        assert!(metrics.encode().unwrap().contains("model=\"\""));

        stats.of("qwen");
        assert!(!metrics.encode().unwrap().contains("model=\"\""));
    }

    #[test]
    fn a_clients_model_name_cannot_break_a_line() {
        let metrics = common_server::metrics::Metrics::default();
        metrics.register(StatsByModel::new).of("a\"\n\\");

        let text = metrics.encode().unwrap();
        assert!(text.contains("kvatlas_epp_prompt_tokens_total{model=\"a___\"} 0\n"));
    }
}
