//! The metrics with the label `model`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use common_openai::truncated;
use common_server::metrics::{
    Counter, Family, Histogram, Registry, label_value, seconds_histogram,
};
use parking_lot::Mutex;
use pool_monitor::Engines;
use proto_api::v1::RequestTokens;
use tokio::time::{Instant, sleep};

/// Bounds the label values, because clients choose model names. Further models count as [`OTHER`].
const MODELS_MAX: usize = 256;
const OTHER: &str = "other";

/// Further label values that only base models get, so that adapters cannot crowd them out.
const BASE_MODELS_RESERVE: usize = 256;

/// The series of a model that no engine lists end after this time without a request.
const UNLISTED_TTL: Duration = Duration::from_secs(10 * 60);

/// The same while all label values are taken. A scrape still sees the last counts.
const UNLISTED_TTL_WHEN_FULL: Duration = Duration::from_secs(60);

const PRUNE_INTERVAL: Duration = Duration::from_secs(30);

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
    /// By label value.
    known: Mutex<BTreeMap<String, ModelStatsEntry>>,
}

#[derive(Debug)]
struct ModelStatsEntry {
    stats: Arc<ModelStats>,
    used_at: Instant,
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
        self.within(MODELS_MAX, model)
    }

    /// For a name that an engine lists, and not as an adapter.
    pub(crate) fn of_base_model(&self, model: &str) -> Arc<ModelStats> {
        self.within(MODELS_MAX + BASE_MODELS_RESERVE, model)
    }

    /// Ends the series of models that are neither listed nor used, until the future is dropped.
    pub(crate) async fn follow(&self, engines: &Engines) {
        loop {
            sleep(PRUNE_INTERVAL).await;

            let snapshot = engines.current();
            self.prune(|model| {
                snapshot
                    .all()
                    .any(|engine| engine.lists(model) == Some(true))
            });
        }
    }

    fn within(&self, labels_max: usize, model: &str) -> Arc<ModelStats> {
        let mut name = label_value(truncated(model));
        let used_at = Instant::now();

        let mut known = self.known.lock();
        if known.len() >= labels_max && !known.contains_key(&name) {
            OTHER.clone_into(&mut name);
        }
        if known.is_empty() {
            self.remove_series_of("");
        }

        let labeled = known
            .entry(name)
            .or_insert_with_key(|name| ModelStatsEntry {
                stats: Arc::new(self.series_of(name)),
                used_at,
            });
        labeled.used_at = used_at;
        Arc::clone(&labeled.stats)
    }

    fn prune(&self, is_listed: impl Fn(&str) -> bool) {
        let known = self.known.lock();
        let ttl = if known.len() < MODELS_MAX {
            UNLISTED_TTL
        } else {
            UNLISTED_TTL_WHEN_FULL
        };
        let is_idle = |labeled: &ModelStatsEntry| labeled.used_at.elapsed() >= ttl;
        let idle = known.iter().filter(|(_, labeled)| is_idle(labeled));
        let mut ended: Vec<_> = idle.map(|(name, _)| name.clone()).collect();
        drop(known);

        // Requests do not wait for this search of the pool.
        ended.retain(|name| !is_listed(name));

        let mut known = self.known.lock();
        for name in ended {
            if known.get(&name).is_some_and(is_idle) {
                known.remove(&name);
                self.remove_series_of(&name);
            }
        }
        if known.is_empty() {
            self.series_of("");
        }
    }

    fn series_of(&self, model: &str) -> ModelStats {
        let label = [("model", model.to_owned())];
        ModelStats {
            first_token: self.first_token.get_or_create_owned(&label),
            prompt_tokens: self.prompt_tokens.get_or_create_owned(&label),
            cached_tokens: self.cached_tokens.get_or_create_owned(&label),
            unreported_tokens: self.unreported_tokens.get_or_create_owned(&label),
            completion_tokens: self.completion_tokens.get_or_create_owned(&label),
        }
    }

    fn remove_series_of(&self, model: &str) {
        let label = [("model", model.to_owned())];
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
    fn model_label_cardinality_is_bounded() {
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
    fn model_metrics_have_a_placeholder_series_until_the_first_request() {
        let metrics = common_server::metrics::Metrics::default();
        let stats = metrics.register(StatsByModel::new);
        assert!(metrics.encode().unwrap().contains("model=\"\""));

        stats.of("qwen");
        assert!(!metrics.encode().unwrap().contains("model=\"\""));
    }

    #[test]
    fn model_label_is_sanitized() {
        let metrics = common_server::metrics::Metrics::default();
        metrics.register(StatsByModel::new).of("a\"\n\\");

        let text = metrics.encode().unwrap();
        assert!(text.contains("kvatlas_epp_prompt_tokens_total{model=\"a___\"} 0\n"));
    }

    #[tokio::test(start_paused = true)]
    async fn unlisted_and_unused_model_series_are_pruned() {
        let metrics = common_server::metrics::Metrics::default();
        let stats = metrics.register(StatsByModel::new);
        let has_series = |name: &str| {
            metrics
                .encode()
                .unwrap()
                .contains(&format!("model=\"{name}\""))
        };

        for number in 0..300 {
            stats.of(&format!("step-{number}"));
        }
        stats.of_base_model("base");
        assert!(has_series("base") && !has_series("step-299"));

        sleep(UNLISTED_TTL_WHEN_FULL).await;
        stats.of("step-0");
        stats.prune(|name| name == "base");
        stats.of("step-299");
        assert_eq!(
            ["base", "step-0", "step-1", "step-299"].map(has_series),
            [true, true, false, true]
        );

        sleep(UNLISTED_TTL).await;
        stats.prune(|_| false);
        assert!(has_series("") && !has_series("base"));
    }
}
