//! Three seeded simulations of the path from engines to scorers: first faults, then recovery.
//!
//! | simulation | the ingestor is | for |
//! |---|---|---|
//! | `ordering` | its sequencers, in a `feed` | every interleaving of messages, replays, appends and watches |
//! | `cluster` | whole, in virtual time on a `network` | the invariants that need a clock |
//! | `learning` | its decoder, translator and sequencer | an index that recovers from missed events |
//!
//! All three have the same `engine`, `store` and `scorer`. In these, the state, its watches and the
//! prefix index are the product's.

mod cluster;
mod design;
mod engine;
mod feed;
mod learning;
pub(crate) mod network;
mod ordering;
pub(crate) mod random;
mod replica;
mod request;
mod scorer;
mod store;

use proto_model::{Endpoint, Publisher, Rank};

use self::network::address_of;

/// The messages of a warm engine before anybody listens.
const WARM_MESSAGES: usize = 30;

/// The SplitMix64 generator.
pub(crate) struct Random(pub(crate) u64);

impl Random {
    pub(crate) fn below(&mut self, bound: usize) -> usize {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut z = self.0;
        z = (z ^ z >> 30).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ z >> 27).wrapping_mul(0x94d0_49bb_1331_11eb);
        usize::try_from((z ^ z >> 31) % bound as u64).expect("below a usize")
    }

    fn chance(&mut self, percent: usize) -> bool {
        self.below(100) < percent
    }

    pub(crate) fn pick<T: Clone>(&mut self, choices: &[T]) -> T {
        choices[self.below(choices.len())].clone()
    }

    /// Another generator, whose use does not change this one's numbers.
    fn fork(&mut self) -> Self {
        Self(self.below(usize::MAX) as u64)
    }
}

fn publisher(engine: usize) -> Publisher {
    let address = address_of(engine).to_string();
    Publisher {
        endpoint: Endpoint::new("default", &address).expect("a valid address"),
        rank: Rank(0),
    }
}
