//! Engines that store, evict, clear and restart, from one seed.

use proto_model::{Batch, Change, Command, Message, RouteKind, RouteRecorded, Timestamp};

use super::make::{batch, events, keys, message, publisher, removed, route, stored};

/// A few engines with caches of a few blocks.
pub(super) struct Workload {
    random: Random,
    engines: Vec<Engine>,
    /// The clock for routes; `None` if none are recorded.
    routed_at: Option<u64>,
}

#[derive(Default)]
struct Engine {
    sequence: u64,
    time: u64,
    next_hash: u64,
    held: Vec<u64>,
}

impl Workload {
    pub(super) fn new(seed: u64, engines: usize) -> Self {
        let engines = (0..engines)
            .map(|_| Engine {
                time: 1_000,
                ..Engine::default()
            })
            .collect();
        Self {
            random: Random::new(seed),
            engines,
            routed_at: None,
        }
    }

    /// Adds routes to the engines, and to one more that publishes no events. Only for a single
    /// writer, because the order of routes matters.
    pub(super) fn with_routes(self) -> Self {
        Self {
            routed_at: Some(0),
            ..self
        }
    }

    /// The next batch: some messages of one engine.
    pub(super) fn next_batch(&mut self) -> Batch {
        let at = self.random.below(self.engines.len() as u64);
        let count = 1 + self.random.below(3);
        let messages = (0..count).map(|_| self.next_message(at)).collect();
        let number = u32::try_from(at).expect("few engines");
        let mut commands = vec![events(&publisher(number), messages)];
        if let Some(time) = self.routed_at {
            self.routed_at = Some(time + 1);
            commands.extend(self.next_route(time));
        }
        batch(commands)
    }

    /// Now and then a route, or a sweep.
    fn next_route(&mut self, time: u64) -> Option<Command> {
        const SECOND: u64 = 1_000_000;
        let at = Timestamp(SECOND * time);
        let dice = self.random.below(100);
        if dice >= 45 {
            return None;
        }
        if dice < 5 {
            // Occasionally so late that empty tables are dropped.
            let late = if dice == 0 { 700 * SECOND } else { 0 };
            let until = Timestamp(at.0 + late);
            return Some(Command::Expire { until });
        }
        let index = self.random.index(self.engines.len() + 1);
        let held = self.engines.get(index).map(|engine| engine.held.as_slice());
        // Each hash is keyed as a prompt's first block, so only some keys match the engine's. That
        // is enough, because a route may have any keys.
        let start = self.random.index(10);
        let hashes = held.unwrap_or(&[1, 2, 3, 4]).iter().skip(start).take(6);
        let heads = hashes.flat_map(|hash| keys(&[*hash]));
        let kinds = [RouteKind::Speculative, RouteKind::Estimated];
        let kind = kinds[usize::from(dice.is_multiple_of(2))];
        let lasts = SECOND * (1 + self.random.below(30));
        let number = u32::try_from(index).expect("few engines");
        let route = route(&publisher(number), kind, &heads.collect::<Vec<_>>());
        Some(Command::RouteRecorded(RouteRecorded {
            recorded_at: at,
            expires_at: route.expires_at.map(|_| Timestamp(at.0 + lasts)),
            capacity: 12,
            ..route
        }))
    }

    /// The next `count` batches as one.
    pub(super) fn next_batches(&mut self, count: usize) -> Batch {
        batch(
            (0..count)
                .flat_map(|_| self.next_batch().commands)
                .collect(),
        )
    }

    /// The next messages of one engine.
    pub(super) fn next_messages(&mut self, at: u64, count: usize) -> Vec<Message> {
        (0..count).map(|_| self.next_message(at)).collect()
    }

    fn next_message(&mut self, at: u64) -> Message {
        let dice = self.random.below(100);
        let (pick, fill) = (self.random.number(), 1 + self.random.below(8));
        let index = usize::try_from(at).expect("few engines");
        let engine = &mut self.engines[index];
        engine.time += 1;
        let change = match dice {
            0 => {
                *engine = Engine {
                    time: engine.time + 3_000_000,
                    ..Engine::default()
                };
                Change::Cleared { medium: None }
            }
            1 => {
                engine.held.clear();
                Change::Cleared { medium: None }
            }
            2..40 if !engine.held.is_empty() => engine.evict(pick, fill),
            _ => engine.store(fill, at),
        };
        let message = message(engine.sequence, engine.time, vec![change]);
        engine.sequence += 1;
        message
    }
}

impl Engine {
    fn store(&mut self, count: u64, at: u64) -> Change {
        let first = (at << 32) + self.next_hash + 1;
        self.next_hash += count;
        let parent = self.held.last().copied();
        let hashes: Vec<u64> = (first..first + count).collect();
        self.held.extend(&hashes);
        stored(parent, &hashes)
    }

    fn evict(&mut self, pick: u64, count: u64) -> Change {
        let count = count.min(self.held.len() as u64);
        let taken = (0..count).map(|n| {
            let at = pick.wrapping_add(n * 7) % self.held.len() as u64;
            self.held
                .swap_remove(usize::try_from(at).expect("an index"))
        });
        removed(&taken.collect::<Vec<_>>())
    }
}

/// Xorshift, so that a seed gives the same numbers everywhere.
pub(super) struct Random(u64);

impl Random {
    pub(super) fn new(seed: u64) -> Self {
        Self(seed | 1)
    }

    pub(super) fn number(&mut self) -> u64 {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        self.0
    }

    /// Below `bound`, which is not 0.
    pub(super) fn below(&mut self, bound: u64) -> u64 {
        self.number() % bound
    }

    /// Below `bound`, which is not 0.
    pub(super) fn index(&mut self, bound: usize) -> usize {
        usize::try_from(self.below(bound as u64)).expect("below an index")
    }

    /// True once in `times`, on average.
    pub(super) fn once_in(&mut self, times: u64) -> bool {
        self.below(times) == 0
    }
}
