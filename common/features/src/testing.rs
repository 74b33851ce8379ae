//! Helpers for the tests of any crate. Every crate is rebuilt when this file changes.

use std::time::Duration;

/// Polls until the condition holds. Panics with `what` after a minute of tokio's clock.
pub async fn eventually(what: &str, mut holds: impl FnMut() -> bool) {
    const LIMIT: Duration = Duration::from_secs(60);
    const PAUSE: Duration = Duration::from_millis(5);

    let polling = async {
        while !holds() {
            tokio::time::sleep(PAUSE).await;
        }
    };
    let result = tokio::time::timeout(LIMIT, polling).await;
    assert!(result.is_ok(), "{what}: not within {LIMIT:?}");
}

/// The SplitMix64 generator. Tests pin seeds, and `rand` may change a seed's numbers in any release.
pub struct Random(pub u64);

impl Random {
    pub fn number(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut mixed = self.0;
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ (mixed >> 31)
    }

    pub fn below(&mut self, bound: usize) -> usize {
        usize::try_from(self.number() % bound as u64).expect("below a usize")
    }

    pub fn chance(&mut self, percent: usize) -> bool {
        self.below(100) < percent
    }

    pub fn pick<T: Clone>(&mut self, choices: &[T]) -> T {
        choices[self.below(choices.len())].clone()
    }

    /// Another generator, whose use does not change this one's numbers.
    pub fn fork(&mut self) -> Self {
        Self(self.below(usize::MAX) as u64)
    }
}
