//! Engines, ingestors, a store and scorers in one process, and everything that can go wrong between
//! them. One seed gives one history: first faults, then healing.
//!
//! ```text
//!  Engine ──▶ Feed: link, Sequencer ──▶ Store: State, History ──▶ Scorer: PrefixIndex
//!     └─────── replay ──▶ ┘
//! ```
//!
//! Real are the order of events, the state, its history with its watches, and the index. Simulated
//! are the engines' caches and everything that takes time. Each invariant has a file. `cluster` simulates whole
//! ingestors in time, for the invariants that need a clock. `healing` simulates real prompts and their
//! hashes, for an index that recovers from missed events.

mod cluster;
mod engine;
mod equal_scorers;
mod exact_answers;
mod feed;
mod healing;
pub(crate) mod network;
mod one_incarnation;
mod scorer;
mod store;

use std::collections::BTreeMap;
use std::panic::AssertUnwindSafe;

use futures::FutureExt;
use proto_model::{Endpoint, Publisher, Rank, Rules, Trust};

use engine::Engine;
use feed::{Delivery, Feed};
use scorer::Scorer;
use store::Store;

const ENGINES: usize = 3;
const INGESTORS: usize = 2;
const SCORERS: usize = 2;

/// Seeds.
const HISTORIES: u64 = 400;

/// Faults and work before everything heals.
const STEPS: usize = 300;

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

struct World {
    random: Random,
    engines: Vec<Engine>,
    /// By ingestor, then by engine.
    feeds: Vec<Vec<Feed>>,
    store: Store,
    scorers: Vec<Scorer>,
}

fn publisher(engine: usize) -> Publisher {
    Publisher {
        endpoint: Endpoint::new("c", &format!("engine-{engine}")).expect("a valid address"),
        rank: Rank(0),
    }
}

impl World {
    fn new(seed: u64) -> Self {
        // Some engines keep little for replays, so that gaps stay.
        let kept = [usize::MAX, 6][seed as usize % 2];
        let rules = if seed.is_multiple_of(5) {
            Rules::FIRST
        } else {
            Rules::NEWEST
        };
        let store = Store::new(rules);
        Self {
            random: Random(seed),
            engines: (0..ENGINES).map(|index| Engine::new(index, kept)).collect(),
            feeds: (0..INGESTORS)
                .map(|_| {
                    (0..ENGINES)
                        .map(|index| Feed::new(publisher(index), true))
                        .collect()
                })
                .collect(),
            scorers: (0..SCORERS).map(|_| Scorer::new(&store)).collect(),
            store,
        }
    }

    fn warm_up(&mut self) {
        for engine in &mut self.engines {
            for _ in 0..WARM_MESSAGES {
                engine.step(&mut self.random);
            }
        }
    }

    async fn step(&mut self) {
        let engine = self.random.below(ENGINES);
        let ingestor = self.random.below(INGESTORS);
        let scorer = self.random.below(SCORERS);
        let feed = &mut self.feeds[ingestor][engine];

        match self.random.below(100) {
            0..30 => {
                let message = self.engines[engine].step(&mut self.random);
                for feeds in &mut self.feeds {
                    feeds[engine].send(message.clone());
                }
            }
            30..60 => {
                let delivery = match self.random.below(10) {
                    0 => Delivery::Refused,
                    1 => Delivery::AnswerLost,
                    _ => Delivery::Acknowledged,
                };
                feed.receive(self.random.below(4));
                feed.append(delivery, |command| self.store.append(command));
            }
            60..75 => self.engines[engine].replay(feed, self.random.below(5)),
            75..78 => feed.disconnect(),
            78..83 => feed.connect(),
            83 => {
                self.engines[engine].restart();
                self.feeds
                    .iter_mut()
                    .for_each(|feeds| feeds[engine].disconnect());
            }
            84 => *feed = Feed::new(publisher(engine), true),
            85 => self.store.restart(),
            86 => self.scorers[scorer] = Scorer::new(&self.store),
            87 => self.scorers[scorer].disconnect(),
            _ => {
                let items = self.random.below(8);
                self.scorers[scorer].read(&self.store, items).await;
                one_incarnation::check(&mut self.scorers[scorer], &self.engines);
            }
        }
    }

    /// Every link works, every engine says something more, and everything comes to rest.
    async fn heal(&mut self) {
        for (at, engine) in self.engines.iter_mut().enumerate() {
            for feeds in &mut self.feeds {
                feeds[at].disconnect();
                feeds[at].connect();
            }
            let message = engine.step(&mut self.random);
            self.feeds
                .iter_mut()
                .for_each(|feeds| feeds[at].send(message.clone()));
        }
        for _ in 0..2_000 {
            let mut idle = true;
            for feeds in &mut self.feeds {
                for (feed, engine) in feeds.iter_mut().zip(&self.engines) {
                    feed.receive(usize::MAX);
                    feed.append(Delivery::Acknowledged, |command| self.store.append(command));
                    engine.replay(feed, usize::MAX);
                    idle &= feed.is_idle();
                }
            }
            if idle {
                for scorer in &mut self.scorers {
                    scorer.read(&self.store, usize::MAX).await;
                }
                return;
            }
        }
        panic!("the ingestors never come to rest");
    }
}

#[tokio::test(start_paused = true)]
async fn whatever_fails_scorers_are_right_once_it_has_healed() {
    let mut trusts = BTreeMap::<Trust, usize>::new();
    for seed in 0..HISTORIES {
        let history = async {
            let mut world = World::new(seed);
            if seed % 4 >= 2 {
                world.warm_up();
            }
            for _ in 0..STEPS {
                world.step().await;
            }
            world.heal().await;
            equal_scorers::check(&world).await;
            exact_answers::check(&world)
        };
        let seen = AssertUnwindSafe(history).catch_unwind().await;
        let seen = seen.unwrap_or_else(|_| panic!("an invariant does not hold with seed {seed}"));
        for trust in seen {
            *trusts.entry(trust).or_default() += 1;
        }
    }
    let exact = trusts.get(&Trust::Exact).copied().unwrap_or(0);
    assert!(
        exact > HISTORIES as usize,
        "{trusts:?}: too little is checked"
    );
}
