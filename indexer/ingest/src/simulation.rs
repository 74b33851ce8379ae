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

pub(crate) use common_features::testing::Random;
use proto_model::{Endpoint, Publisher, Rank};

use self::network::address_of;

/// The messages of a warm engine before anybody listens.
const WARM_MESSAGES: usize = 30;

fn publisher(engine: usize) -> Publisher {
    let address = address_of(engine).to_string();
    Publisher {
        endpoint: Endpoint::new("default", &address).expect("a valid address"),
        rank: Rank(0),
    }
}
