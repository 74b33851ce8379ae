//! Messages, replays, appends and watches in any order, while every part fails. One seed gives one run.
//!
//! ```text
//!  Engine ──▶ Feed: link, Sequencer ──▶ Store ──▶ Scorer
//!     └─────── replay ──▶ ┘
//! ```
//!
//! Each invariant has a file.

mod engine;
mod equal_scorers;
mod exact_scores;
mod one_incarnation;

use std::collections::BTreeMap;
use std::panic::AssertUnwindSafe;

use futures::FutureExt;
use indexer_store::StateSettings;
use proto_model::{Rules, Trust};

use self::engine::EngineWithPrompts;
use super::feed::{AppendDelivery, EngineEventFeed};
use super::scorer::Scorer;
use super::store::Store;
use super::{Random, WARM_MESSAGES, publisher};

const ENGINES: usize = 3;

const INGESTORS: usize = 2;

const SCORERS: usize = 2;

const SEEDS: u64 = 400;

/// Faults and work before everything heals.
const STEPS: usize = 300;

struct World {
    random: Random,
    engines: Vec<EngineWithPrompts>,
    /// By ingestor, then by engine.
    feeds: Vec<Vec<EngineEventFeed>>,
    store: Store,
    scorers: Vec<Scorer>,
    /// The newest incarnation that was in a score, by scorer and then by engine.
    newest_scored: [[usize; ENGINES]; SCORERS],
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

        let mut settings = StateSettings::default();
        settings.limits.rules = rules;
        // Readers that sleep fall behind.
        settings.ring_bytes = 4 << 10;
        let store = Store::new(settings);

        Self {
            random: Random(seed),
            engines: (0..ENGINES)
                .map(|index| EngineWithPrompts::new(index, kept))
                .collect(),
            feeds: (0..INGESTORS)
                .map(|_| {
                    (0..ENGINES)
                        .map(|index| EngineEventFeed::new(publisher(index), true))
                        .collect()
                })
                .collect(),
            scorers: (0..SCORERS).map(|_| Scorer::new(&store)).collect(),
            newest_scored: Default::default(),
            store,
        }
    }

    fn warm_up(&mut self) {
        for engine in &mut self.engines {
            for _ in 0..WARM_MESSAGES {
                engine.work(&mut self.random);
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
                    0 => AppendDelivery::Refused,
                    1 => AppendDelivery::ReplyLost,
                    _ => AppendDelivery::Acknowledged,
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
            84 => *feed = EngineEventFeed::new(publisher(engine), true),
            85 => self.store.restart(),
            86 => {
                self.scorers[scorer] = Scorer::new(&self.store);
                self.newest_scored[scorer].fill(0);
            }
            87 => self.scorers[scorer].disconnect(),
            _ => {
                let items = self.random.below(8);
                self.scorers[scorer].read(&self.store, items).await;
                for (engine, newest) in self.engines.iter().zip(&mut self.newest_scored[scorer]) {
                    one_incarnation::check(&self.scorers[scorer], engine, newest);
                }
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
                    feed.append(AppendDelivery::Acknowledged, |command| {
                        self.store.append(command)
                    });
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
async fn scorers_agree_and_are_exact_after_random_faults_heal() {
    let mut trusts = BTreeMap::<Trust, usize>::new();
    for seed in 0..SEEDS {
        let run = async {
            let mut world = World::new(seed);
            if seed % 4 >= 2 {
                world.warm_up();
            }
            for _ in 0..STEPS {
                world.step().await;
            }

            world.heal().await;
            equal_scorers::check(&world).await;
            exact_scores::check(&world)
        };

        let seen = AssertUnwindSafe(run).catch_unwind().await;
        let seen = seen.unwrap_or_else(|_| panic!("an invariant does not hold with seed {seed}"));
        for trust in seen {
            *trusts.entry(trust).or_default() += 1;
        }
    }

    let exact = trusts.get(&Trust::Exact).copied().unwrap_or(0);
    assert!(exact > SEEDS as usize, "{trusts:?}: too little is checked");
}
