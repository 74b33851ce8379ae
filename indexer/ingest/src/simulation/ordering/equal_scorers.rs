//! I3: a snapshot and the deltas after it equal the full history.
//!
//! So scorers that have read everything give equal scores, whenever they began and however often
//! their watches broke off, and so does one that begins now.

use super::World;
use crate::simulation::scorer::Scorer;

pub(super) async fn check(world: &World) {
    let mut fresh = Scorer::new(&world.store);
    fresh.read(&world.store, usize::MAX).await;
    for engine in &world.engines {
        for (prompt, _) in engine.truth() {
            let expected = fresh.score(prompt);
            for scorer in &world.scorers {
                assert_eq!(
                    scorer.score(prompt),
                    expected,
                    "prompt {}",
                    prompt.tokens[0]
                );
            }
        }
    }
}
