//! I10: an endpoint that is `exact` has exactly the blocks that scorers say, and one that is
//! `partial` has at least those.
//!
//! Holds once everything has healed. Left out is `suspect`, which promises nothing.

use proto_model::Trust;

use super::World;

/// Returns the trust in each engine at each scorer.
pub(super) fn check(world: &World) -> Vec<Trust> {
    let mut trusts = Vec::new();
    for scorer in &world.scorers {
        for (at, engine) in world.engines.iter().enumerate() {
            let publisher = &engine.publisher;
            let trust = scorer
                .known(publisher)
                .trust()
                .expect("every engine is known");
            for (prompt, held) in engine.truth() {
                let scored = scorer.score(prompt).get(publisher).copied().unwrap_or(0);
                let right = match trust {
                    Trust::Exact => scored == held,
                    Trust::Partial => scored <= held,
                    Trust::Suspect | Trust::Estimated => true,
                };
                assert!(
                    right,
                    "engine {at} is {trust:?} and holds {held} blocks of prompt {}; scored: \
                     {scored}",
                    prompt.tokens[0]
                );
            }
            trusts.push(trust);
        }
    }
    trusts
}
