//! I8: a dead incarnation is never scored again, whatever arrives late.
//!
//! Holds at any time for each scorer, by prompts that only one incarnation of an engine runs.

use super::engine::EngineWithPrompts;
use crate::simulation::scorer::Scorer;

/// `newest` is the newest incarnation of the engine that this scorer has scored.
pub(super) fn check(scorer: &Scorer, engine: &EngineWithPrompts, newest: &mut usize) {
    let publisher = &engine.publisher;
    let is_scored = |incarnation: &usize| {
        let mut prompts = engine.own[incarnation - 1].iter();
        prompts.any(|prompt| scorer.score(prompt).contains_key(publisher))
    };
    let scored: Vec<usize> = (1..=engine.own.len()).filter(is_scored).collect();

    assert!(scored.len() <= 1, "{publisher} has blocks of {scored:?}");
    if let Some(&now) = scored.first() {
        assert!(
            now >= *newest,
            "{publisher}: {now} is scored after {newest}"
        );
        *newest = now;
    }
}
