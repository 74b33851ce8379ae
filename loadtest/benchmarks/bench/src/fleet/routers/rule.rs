//! The rule that `docs/guides/integrations/index-service.md` gives to schedulers that call `Score`.
//!
//! This is a port of `proto/python/examples/scheduler.py`, and has the guide's terms. Both are held against
//! `proto/golden/rule.json`.

use std::collections::HashMap;
use std::time::Duration;

use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};

use super::index::SimulatedRouteIndex;
use super::router::{Arrival, Router};
use crate::fleet::engines::engine::{Engine, ResponseEvent, ResponseEventKind};
use crate::fleet::pickers::{Decision, Destination, Index as _, Query};
use crate::fleet::replay::setup::ReplaySetup;
use crate::fleet::traffic::trace::Trace;

/// The policy's name in reports.
pub(crate) const NAME: &str = "guide's rule";

/// An engine's excess is its load above this multiple of the lowest load.
const USUAL_LOAD_FACTOR: f64 = 1.25;
const EXCESS_MAX: f64 = 1.0;
/// For an engine that is worth more than every other.
const BEST_ENGINE_EXCESS_MAX: f64 = 8.0;

/// This many tokens of work cancel one token of worth.
const WORK_PER_WORTH: f64 = 3.0;

/// An engine's recent tokens cover about this many of its requests.
const RECENT_REQUESTS: f64 = 16.0;

/// One scheduler with the rule. It asks the same index as the shipped router, and records no routes.
pub(crate) struct RuleRouter<'a> {
    index: SimulatedRouteIndex<'a>,
    rule: GuideRule,
    /// By the request's number.
    open_requests: HashMap<usize, RuleChoice>,
    decision: Option<(usize, Decision)>,
}

impl<'a> RuleRouter<'a> {
    pub(crate) fn new(trace: &'a Trace, setup: &ReplaySetup) -> Self {
        Self {
            index: SimulatedRouteIndex::new(trace, setup, None),
            rule: GuideRule::new(setup.engines, setup.seed),
            open_requests: HashMap::new(),
            decision: None,
        }
    }

    fn score(&mut self, arrival: &Arrival<'_>, engines: &[Engine<'a>]) -> RulePrompt {
        let query = Query {
            request: arrival.number,
            cluster: 0,
            text_keys: None,
        };
        let now = Duration::from_secs_f64(arrival.now);
        let lookup = self.index.of(engines).lookup(now, &query);

        let ready = (0..engines.len()).filter(|engine| !arrival.engines[*engine].is_absent);
        let matches = ready.map(|engine| {
            let result = lookup.weighted_row(engine);
            RuleMatch {
                engine,
                weighted_tokens: result.weighted_tokens(),
                matched_tokens: result.matched_tokens,
            }
        });
        RulePrompt {
            matches: matches.collect(),
            tokens: lookup.prompt_tokens,
            keys: lookup.keys,
            block_tokens: lookup.block_tokens,
        }
    }
}

impl<'a> Router<'a> for RuleRouter<'a> {
    fn submit(&mut self, arrival: &Arrival<'_>, engines: &[Engine<'a>]) {
        let prompt = self.score(arrival, engines);
        let choice = self.rule.choose(&prompt);

        let destination = Destination::engine(choice.engine);
        self.decision = Some((arrival.number, Decision::Send(destination)));
        self.open_requests.insert(arrival.number, choice);
    }

    fn next_decision(&mut self) -> Option<(usize, Decision)> {
        self.decision.take()
    }

    fn observe(&mut self, _engine: usize, output: ResponseEvent) {
        match output.kind {
            ResponseEventKind::FirstToken { .. } => {}
            ResponseEventKind::LastToken | ResponseEventKind::Aborted => {
                let choice = self.open_requests.remove(&output.request);
                self.rule.finish(&choice.expect("a request ends once"));
            }
        }
    }
}

/// What the rule reads of a response of `Score`.
struct RulePrompt {
    /// Has every ready engine.
    matches: Vec<RuleMatch>,
    tokens: u32,
    keys: Vec<u64>,
    block_tokens: u32,
}

struct RuleMatch {
    engine: usize,
    weighted_tokens: u32,
    matched_tokens: u32,
}

struct GuideRule {
    engines: Vec<RuleCounts>,
    random: SmallRng,
}

/// What the rule keeps for one engine.
#[derive(Debug, Clone, Default)]
struct RuleCounts {
    load: u32,
    recent_tokens: f64,
    /// By key: the open requests that have it beyond their match.
    open_keys: HashMap<u64, u32>,
}

/// One engine as the rule sees it for one request.
struct RuleCandidate<'a> {
    engine: usize,
    worth: u32,
    new_tokens: f64,
    excess: f64,
    unmatched_keys: &'a [u64],
}

struct RuleChoice {
    engine: usize,
    /// Those that it has added to the engine's open keys.
    keys: Vec<u64>,
}

impl GuideRule {
    fn new(engines: usize, seed: u64) -> Self {
        Self {
            engines: vec![RuleCounts::default(); engines],
            random: SmallRng::seed_from_u64(seed ^ 1),
        }
    }

    fn choose(&mut self, prompt: &RulePrompt) -> RuleChoice {
        let mut candidates = self.candidates(prompt);
        skip_busy(&mut candidates);
        let chosen = self.best(&candidates);
        self.count(chosen, prompt)
    }

    fn finish(&mut self, choice: &RuleChoice) {
        let counts = &mut self.engines[choice.engine];
        counts.load -= 1;

        for key in &choice.keys {
            let requests = counts.open_keys.get_mut(key).expect("it was counted");
            *requests -= 1;
            if *requests == 0 {
                counts.open_keys.remove(key);
            }
        }
    }

    /// Continues each engine's match through the keys of its open requests.
    fn candidates<'p>(&self, prompt: &'p RulePrompt) -> Vec<RuleCandidate<'p>> {
        let loads = prompt
            .matches
            .iter()
            .map(|scored| self.engines[scored.engine].load);
        let lowest_load = loads.min().expect("an engine is ready");
        let usual_load = USUAL_LOAD_FACTOR * f64::from(lowest_load);

        let candidate = |scored: &RuleMatch| {
            let counts = &self.engines[scored.engine];
            let matched_blocks = (scored.matched_tokens / prompt.block_tokens) as usize;
            let unmatched_keys = prompt.keys.get(matched_blocks..).unwrap_or_default();

            let is_open = |key: &&u64| counts.open_keys.contains_key(key);
            let open_blocks = unmatched_keys.iter().take_while(is_open).count();
            let open_tokens = prompt.block_tokens * open_blocks as u32;
            let known_tokens = scored.matched_tokens + open_tokens;

            RuleCandidate {
                engine: scored.engine,
                worth: scored.weighted_tokens + open_tokens,
                new_tokens: f64::from(prompt.tokens.saturating_sub(known_tokens).max(1)),
                excess: (f64::from(counts.load) - usual_load).max(0.0),
                unmatched_keys,
            }
        };
        prompt.matches.iter().map(candidate).collect()
    }

    /// The most worth, less a share of the work. Chance decides ties.
    fn best<'c, 'p>(&mut self, candidates: &'c [RuleCandidate<'p>]) -> &'c RuleCandidate<'p> {
        let ranked = candidates.iter().map(|candidate| {
            let recent_tokens = self.engines[candidate.engine].recent_tokens;
            let work = recent_tokens + candidate.new_tokens * candidate.excess;
            let gain = f64::from(candidate.worth) - work / WORK_PER_WORTH;
            (gain, self.random.random::<u64>(), candidate)
        });

        let best = ranked.max_by(|a, b| a.0.total_cmp(&b.0).then(a.1.cmp(&b.1)));
        let (.., chosen) = best.expect("the least loaded engine is never skipped");
        chosen
    }

    fn count(&mut self, chosen: &RuleCandidate<'_>, prompt: &RulePrompt) -> RuleChoice {
        let kept_share = 1.0 - 1.0 / (RECENT_REQUESTS * prompt.matches.len() as f64);
        for scored in &prompt.matches {
            self.engines[scored.engine].recent_tokens *= kept_share;
        }

        let counts = &mut self.engines[chosen.engine];
        counts.recent_tokens += chosen.new_tokens;
        counts.load += 1;
        for key in chosen.unmatched_keys {
            *counts.open_keys.entry(*key).or_default() += 1;
        }

        RuleChoice {
            engine: chosen.engine,
            keys: chosen.unmatched_keys.to_vec(),
        }
    }
}

fn skip_busy(candidates: &mut Vec<RuleCandidate<'_>>) {
    let most_worth = candidates.iter().map(|candidate| candidate.worth).max();
    let is_best = |candidate: &RuleCandidate<'_>| Some(candidate.worth) == most_worth;
    let has_one_best = candidates
        .iter()
        .filter(|candidate| is_best(candidate))
        .count()
        == 1;

    candidates.retain(|candidate| {
        if has_one_best && is_best(candidate) {
            candidate.excess <= BEST_ENGINE_EXCESS_MAX
        } else {
            candidate.excess <= EXCESS_MAX
        }
    });
}

#[cfg(test)]
mod tests {
    use serde::Deserialize;

    use super::*;
    use crate::fleet::engines::models::EngineModel;
    use crate::fleet::replay::replay;
    use crate::fleet::tests::{agents, setup};
    use crate::fleet::traffic::trace::ArrivalTiming;

    /// A prompt with blocks of 100 tokens, and 50 further tokens. The engines have these matches on the GPU.
    fn prompt(keys: &[u64], matched_tokens: &[u32]) -> RulePrompt {
        RulePrompt {
            matches: matches(matched_tokens, matched_tokens),
            tokens: 100 * keys.len() as u32 + 50,
            keys: keys.to_vec(),
            block_tokens: 100,
        }
    }

    fn matches(weighted_tokens: &[u32], matched_tokens: &[u32]) -> Vec<RuleMatch> {
        let scored = |engine| RuleMatch {
            engine,
            weighted_tokens: weighted_tokens[engine],
            matched_tokens: matched_tokens[engine],
        };
        (0..matched_tokens.len()).map(scored).collect()
    }

    #[derive(Deserialize)]
    struct GoldenCase {
        name: String,
        prompt_tokens: u32,
        weighted_tokens: Vec<u32>,
        matched_tokens: Vec<u32>,
        open_requests: Vec<u32>,
        recent_tokens: Vec<f64>,
        chosen: usize,
    }

    #[test]
    fn guide_rule_matches_golden_file() {
        let golden = include_str!("../../../../../../proto/golden/rule.json");
        for case in serde_json::from_str::<Vec<GoldenCase>>(golden).unwrap() {
            let mut rule = GuideRule::new(case.open_requests.len(), 0);
            for (engine, counts) in rule.engines.iter_mut().enumerate() {
                counts.load = case.open_requests[engine];
                counts.recent_tokens = case.recent_tokens[engine];
            }

            let choice = rule.choose(&RulePrompt {
                matches: matches(&case.weighted_tokens, &case.matched_tokens),
                tokens: case.prompt_tokens,
                keys: Vec::new(),
                block_tokens: 1,
            });

            assert_eq!(choice.engine, case.chosen, "{}", case.name);
        }
    }

    #[test]
    fn guide_rule_follows_an_open_prompt_until_its_last_request_ends() {
        let mut rule = GuideRule::new(8, 0);
        let unlisted = prompt(&[1, 2, 3], &[0; 8]);
        let first = rule.choose(&unlisted);

        let second = rule.choose(&unlisted);
        rule.finish(&first);
        let third = rule.choose(&unlisted);
        assert_eq!([second.engine, third.engine], [first.engine; 2]);

        rule.finish(&second);
        rule.finish(&third);
        assert_ne!(rule.choose(&unlisted).engine, first.engine);
    }

    #[test]
    fn guide_rule_adds_no_worth_for_open_blocks_that_the_index_lists() {
        let mut rule = GuideRule::new(2, 0);
        rule.choose(&prompt(&[1, 2], &[0]));

        let choice = rule.choose(&prompt(&[1, 2, 3], &[200, 300]));

        assert_eq!(choice.engine, 1);
    }

    #[test]
    fn guide_rule_fades_recent_tokens_and_adds_only_uncached_ones() {
        let mut rule = GuideRule::new(2, 0);
        rule.engines[0].recent_tokens = 64.0;
        rule.engines[1].recent_tokens = 32.0;

        rule.choose(&prompt(&[1, 2, 3], &[200, 0]));

        let recent_tokens = [0, 1].map(|engine| rule.engines[engine].recent_tokens);
        assert_eq!(recent_tokens, [62.0 + 150.0, 31.0]);
    }

    #[test]
    fn guide_rule_keeps_conversations_at_their_caches() {
        let trace = agents(12, 10, 512, ArrivalTiming::Sessions);
        let setup = setup(EngineModel::Base, 160_000, 6.0);

        let figures = replay(&trace, &setup, &mut RuleRouter::new(&trace, &setup));

        assert!(figures.hit_rate > 0.85, "{figures:?}");
    }

    #[test]
    fn guide_rule_counts_no_load_for_answered_or_aborted_requests() {
        let trace = agents(12, 2, 512, ArrivalTiming::Sessions);
        let mut setup = setup(EngineModel::Base, 160_000, 12.0);
        setup.clients.patience = Some(1.0);
        let mut router = RuleRouter::new(&trace, &setup);

        let figures = replay(&trace, &setup, &mut router);

        assert!(figures.refused > 0.0, "{figures:?}");
        for counts in &router.rule.engines {
            assert_eq!((counts.load, counts.open_keys.len()), (0, 0));
        }
    }

    #[test]
    fn guide_rule_sends_nothing_to_an_absent_engine() {
        let trace = agents(12, 2, 512, ArrivalTiming::Sessions);
        let mut setup = setup(EngineModel::Base, 160_000, 6.0);
        setup.conditions.take_out(0..1, 0.0..f64::INFINITY);
        let mut router = RuleRouter::new(&trace, &setup);

        replay(&trace, &setup, &mut router);

        let was_chosen = [0, 1, 2, 3].map(|engine| router.rule.engines[engine].recent_tokens > 0.0);
        assert_eq!(was_chosen, [false, true, true, true]);
    }
}
