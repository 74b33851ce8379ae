//! Seeded randomness for the ingestors of this thread, in place of `crate::random`.

use std::cell::RefCell;
use std::hash::{BuildHasherDefault, DefaultHasher};
use std::time::Duration;

use indexer_store::Backoff;

use super::Random;

thread_local! {
    static RANDOM: RefCell<Random> = const { RefCell::new(Random(0)) };
}

pub(crate) type HashState = BuildHasherDefault<DefaultHasher>;

/// Tokio's generator takes a seed only with `tokio_unstable`, so the first branch that is ready wins.
macro_rules! select {
    ($($branches:tt)*) => {
        tokio::select! { biased; $($branches)* }
    };
}
pub(crate) use select;

pub(super) fn install(random: Random) {
    RANDOM.set(random);
}

pub(crate) fn number() -> u64 {
    RANDOM.with_borrow_mut(|random| random.below(usize::MAX)) as u64
}

pub(crate) fn delay(backoff: Backoff, failures: u32) -> Duration {
    let per_mille = 500 + (number() % 501) as u32;
    backoff.longest(failures) * per_mille / 1000
}
