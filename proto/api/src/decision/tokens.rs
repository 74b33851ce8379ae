//! The one rule for a request's prompt tokens and cached tokens. The dashboard, the report and the
//! metrics all count by it.

use crate::v1::{ConsideredEndpoint, Decision, DecisionResult, RequestTokens};

/// Far beyond any context. An engine may report any number, and sums must not overflow.
const TOKENS_MAX: u64 = 1 << 26;

impl Decision {
    /// The engine's own count of each figure, or else the picker's. `None` unless the request has
    /// ended after status 200.
    #[must_use]
    pub fn count_tokens(&self) -> Option<RequestTokens> {
        let result = self.result.as_ref()?;
        if result.status != Some(200) {
            return None;
        }

        // A pick by load predicts nothing. Its request may only count tokens, or embed a text.
        let has_prediction = self.mode != "load";
        let expected_prompt = has_prediction.then_some(u64::from(self.prompt_tokens));
        let prompt = bounded(result.prompt_tokens.or(expected_prompt)?);

        let expected_cached = has_prediction.then(|| {
            let serving = self.serving_endpoint();
            let held = serving.map_or(0, |endpoint| self.tokens_held_by(endpoint, prompt));
            match result.predicted_tokens {
                Some(predicted) if self.has_exact_events || self.prefill.is_some() => predicted,
                // The index lacks what the picker remembers of the prompts that it has sent.
                predicted => held.max(predicted.unwrap_or(0)),
            }
        });

        // The later samples of a request hit the blocks of its first, and engines report that hit.
        let is_own_hit =
            |reported: u32| self.several_samples && reported > expected_cached.unwrap_or(0);
        let reported = result.cached_tokens.map(bounded);
        let reported = reported.filter(|reported| !is_own_hit(*reported));
        let cached = reported.or(expected_cached);

        Some(RequestTokens {
            prompt,
            cached: cached.map(|cached| cached.min(prompt)),
            completion: bounded(result.completion_tokens.unwrap_or(0)),
            reported: reported.is_some(),
            estimated: reported.is_none() && !self.is_predicted_exactly(),
        })
    }

    /// The endpoint that answered if the decision lists it, or else the chosen one.
    #[must_use]
    pub fn serving_endpoint(&self) -> Option<&ConsideredEndpoint> {
        let served_by = &self.result.as_ref()?.served_by;
        self.endpoints
            .iter()
            .find(|endpoint| endpoint.address == *served_by)
            .or_else(|| self.endpoints.first())
    }

    /// Whether the picker compared the prompt's tokens. Otherwise it estimated them from the text.
    #[must_use]
    pub fn is_by_tokens(&self) -> bool {
        self.mode == "tracking" && self.fallback.is_none()
    }

    /// Whether the picker's figure for the cached tokens is from the prompt's tokens and exact events.
    #[must_use]
    pub fn is_predicted_exactly(&self) -> bool {
        let is_as_planned = |result: &DecisionResult| {
            let chosen = self.endpoints.first();
            result.predicted_tokens.is_some()
                && chosen.is_some_and(|chosen| chosen.address == result.served_by)
        };
        self.exact && self.result.as_ref().is_none_or(is_as_planned)
    }

    /// How many of the `prompt` tokens the picker expected `endpoint` to hold. An estimate from the
    /// text is scaled to the prompt's real length.
    #[must_use]
    pub fn tokens_held_by(&self, endpoint: &ConsideredEndpoint, prompt: u32) -> u32 {
        if self.is_by_tokens() {
            return endpoint.cached_tokens.min(prompt);
        }

        let estimated_prompt = u64::from(self.prompt_tokens);
        let estimated_held = u64::from(endpoint.cached_tokens).min(estimated_prompt);
        (u64::from(prompt) * estimated_held / estimated_prompt.max(1)) as u32
    }
}

fn bounded(tokens: u64) -> u32 {
    tokens.min(TOKENS_MAX) as u32
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The picker expected 900 tokens, of which 300 at the first choice and 90 at the second.
    fn answered(mode: &str, prompt_tokens: Option<u64>, cached_tokens: Option<u64>) -> Decision {
        let endpoint = |address: &str, cached_tokens| ConsideredEndpoint {
            address: address.to_owned(),
            cached_tokens,
            ..Default::default()
        };

        Decision {
            mode: mode.to_owned(),
            prompt_tokens: 900,
            endpoints: vec![endpoint("a", 300), endpoint("b", 90)],
            result: Some(DecisionResult {
                served_by: "a".to_owned(),
                status: Some(200),
                prompt_tokens,
                cached_tokens,
                ..Default::default()
            }),
            ..Default::default()
        }
    }

    fn counted(decision: &Decision) -> Option<(u32, Option<u32>, bool)> {
        let tokens = decision.count_tokens()?;
        Some((tokens.prompt, tokens.cached, tokens.reported))
    }

    #[test]
    fn token_counts_prefer_engine_usage_over_picker_estimates() {
        let most = TOKENS_MAX as u32;
        #[rustfmt::skip]
        let table = [
            ("tracking", Some(3000), Some(800), Some((3000, Some(800), true))),
            ("tracking", Some(3000), None, Some((3000, Some(300), false))),
            ("tracking", None, Some(800), Some((900, Some(800), true))),
            ("estimated", Some(3000), None, Some((3000, Some(1000), false))),
            ("estimated", None, None, Some((900, Some(300), false))),
            ("load", Some(3000), Some(800), Some((3000, Some(800), true))),
            ("load", Some(3000), None, Some((3000, None, false))),
            ("load", None, None, None),
            ("tracking", Some(10), Some(800), Some((10, Some(10), true))),
            ("tracking", Some(u64::MAX), Some(u64::MAX), Some((most, Some(most), true))),
        ];

        for (mode, prompt, cached, expected) in table {
            let found = counted(&answered(mode, prompt, cached));
            assert_eq!(found, expected, "{mode} {prompt:?} {cached:?}");
        }
    }

    #[test]
    fn cached_tokens_fall_back_to_routing_history_without_exact_events() {
        for (has_exact_events, cached) in [(true, 0), (false, 300)] {
            let mut decision = answered("tracking", Some(900), None);
            decision.has_exact_events = has_exact_events;
            decision.result.as_mut().unwrap().predicted_tokens = Some(0);
            assert_eq!(counted(&decision), Some((900, Some(cached), false)));
        }
    }

    #[test]
    fn cached_tokens_exclude_hits_between_samples_of_one_request() {
        for (reported, expected) in [(896, (900, Some(300), false)), (0, (900, Some(0), true))] {
            let mut decision = answered("tracking", Some(900), Some(reported));
            decision.several_samples = true;
            assert_eq!(counted(&decision), Some(expected));
        }
    }

    #[test]
    fn token_counts_follow_the_serving_endpoint_and_skip_failures() {
        let mut decision = answered("estimated", Some(3000), None);
        decision.result.as_mut().unwrap().served_by = "b".to_owned();
        assert_eq!(counted(&decision), Some((3000, Some(300), false)));

        decision.result.as_mut().unwrap().status = Some(500);
        assert_eq!(counted(&decision), None);
    }
}
