//! Generates the benchmark's input: a fleet's block events, and lookups with their expected results.
//!
//! Half of a prompt is a context that users share, half is a user's own and grows over four
//! turns. Endpoints evict the least recently used blocks, ends of prompts first, so that what
//! an endpoint holds of a prompt is always its beginning.

use std::collections::{BTreeMap, HashMap};

use dynamo_kv_router::protocols::{LocalBlockHash, compute_next_seq_hash};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use crate::trace::{Block, BlockEventKind, ContextOrUserBlocks, Event, LookupCase, Trace};

/// Share of requests that come from somebody new.
const NEW_USERS: f64 = 0.3;
/// Share of requests that go where the user, or the context, has been before.
const LOYAL: f64 = 0.9;
/// Block events of the churn, per block that the fleet can hold; and at most.
const CHURN: u64 = 4;
const CHURN_MAX: u64 = 64_000_000;
/// Block events for the writer beside the lookups, at most as many as in the churn.
const BESIDE: u64 = 2_000_000;
const QUESTIONS: usize = 2_000;

#[derive(Debug, Clone, clap::Args)]
pub(crate) struct Scenario {
    #[arg(long, default_value_t = 64)]
    pub(crate) endpoints: u32,
    /// Tokens per block.
    #[arg(long, default_value_t = 16)]
    pub(crate) block_size: u32,
    /// Tokens of a full-grown prompt.
    #[arg(long, default_value_t = 32_768)]
    pub(crate) prompt: u32,
    /// Memberships of the fleet, about.
    #[arg(long, default_value_t = 8_000_000)]
    pub(crate) memberships: u64,
    #[arg(long, default_value_t = 1)]
    pub(crate) seed: u64,
}

impl Scenario {
    /// Blocks of a context, and of a user's own part when it is full-grown.
    fn half(&self) -> u32 {
        (self.prompt / self.block_size / 2).max(4)
    }

    /// Blocks that one endpoint can hold: one prompt and a half at least.
    fn capacity(&self) -> u64 {
        let share = self.memberships / u64::from(self.endpoints);
        share.max(u64::from(self.half()) * 3)
    }
}

/// Which blocks an endpoint holds, and when it used them.
#[derive(Debug, Default)]
struct Cache {
    /// Blocks held of each part, from its first, and the part's last use.
    held: HashMap<usize, (u32, (u64, u32))>,
    /// Parts by last use; of one request, the user's own part before the context.
    order: BTreeMap<(u64, u32), usize>,
    used: u64,
}

impl Cache {
    fn held(&self, part: usize) -> u32 {
        self.held.get(&part).map_or(0, |(blocks, _)| *blocks)
    }

    /// Serves a prompt: evicts what must go, then stores what is missing.
    fn serve(&mut self, prompt: [(usize, u32); 2], now: u64, capacity: u64) -> Vec<BlockEventKind> {
        let mut stored = Vec::new();
        for (rank, (part, to)) in [2, 1].into_iter().zip(prompt) {
            let at = (now, rank);
            let (from, last_used) = self.held.insert(part, (to, at)).unwrap_or((0, at));
            self.order.remove(&last_used);
            self.order.insert(at, part);
            if from < to {
                self.used += u64::from(to - from);
                stored.push(BlockEventKind::Stored { part, from, to });
            } else {
                self.held.insert(part, (from, at));
            }
        }
        let mut acts = Vec::new();
        while self.used > capacity {
            let Some((&at, &part)) = self.order.first_key_value() else {
                break;
            };
            let to = self.held(part);
            let evicted = u64::from(to).min(self.used - capacity) as u32;
            let from = to - evicted;
            self.used -= u64::from(evicted);
            acts.push(BlockEventKind::Removed { part, from, to });
            if from == 0 {
                self.order.remove(&at);
                self.held.remove(&part);
            } else {
                self.held.insert(part, (from, at));
            }
        }
        acts.extend(stored);
        acts
    }
}

#[derive(Debug, Clone, Copy)]
struct User {
    part: usize,
    context: usize,
    own_blocks: u32,
    home: usize,
}

/// Ranks drawn with Zipf's law: the chance of a rank at most this one.
struct Zipf(Vec<f64>);

impl Zipf {
    fn new(ranks: usize, exponent: f64) -> Self {
        let mut sum = 0.0;
        let chances = (1..=ranks).map(|rank| {
            sum += (rank as f64).powf(-exponent);
            sum
        });
        let chances: Vec<f64> = chances.collect();
        Self(chances.iter().map(|chance| chance / sum).collect())
    }

    fn draw(&self, random: &mut SmallRng) -> usize {
        let at: f64 = random.random();
        self.0
            .partition_point(|chance| *chance < at)
            .min(self.0.len() - 1)
    }
}

struct Fleet<'a> {
    scenario: &'a Scenario,
    random: SmallRng,
    parts: Vec<ContextOrUserBlocks>,
    caches: Vec<Cache>,
    /// Those who may come back.
    users: Vec<User>,
    by_user: Zipf,
    by_context: Zipf,
    now: u64,
}

/// Plays a scenario. The same scenario gives the same trace.
pub(crate) fn generate(scenario: &Scenario) -> Trace {
    let endpoints = scenario.endpoints as usize;
    let prompts = scenario.capacity() / u64::from(scenario.half() * 2);
    let users = (prompts as usize * 2 * endpoints).max(64);
    let contexts = (endpoints / 4).clamp(16, 256);
    let mut fleet = Fleet {
        scenario,
        random: SmallRng::seed_from_u64(scenario.seed),
        parts: Vec::new(),
        caches: (0..endpoints).map(|_| Cache::default()).collect(),
        users: Vec::new(),
        by_user: Zipf::new(users, 0.8),
        by_context: Zipf::new(contexts, 1.0),
        now: 0,
    };
    for _ in 0..contexts {
        fleet.part(None);
    }
    let load = fleet.fill();
    let room = scenario.capacity() * u64::from(scenario.endpoints);
    let block_events = (room * CHURN).min(CHURN_MAX);
    let churn = fleet.churn(block_events);
    let questions = (0..QUESTIONS).map(|_| fleet.question()).collect();
    let memberships = fleet.caches.iter().map(|cache| cache.used).sum();
    let beside = fleet.churn(block_events.min(BESIDE));
    let restarts = (0..scenario.endpoints.min(16)).map(|endpoint| Event {
        endpoint,
        act: BlockEventKind::Restarted,
    });
    Trace {
        endpoints: scenario.endpoints,
        block_size: scenario.block_size,
        parts: fleet.parts,
        load,
        churn,
        questions,
        memberships,
        beside,
        restarts: restarts.collect(),
    }
}

impl Fleet<'_> {
    fn part(&mut self, context: Option<usize>) -> usize {
        let mut before = context.and_then(|context| self.parts[context].blocks.last().copied());
        let blocks = (0..self.scenario.half()).map(|_| {
            let local = self.random.random();
            // Dynamo's recurrence: it computes the hash again.
            let chained = before.map_or(local, |before| {
                compute_next_seq_hash(before.chained, LocalBlockHash(local))
            });
            let block = Block { local, chained };
            before = Some(block);
            block
        });
        let blocks = blocks.collect();
        self.parts.push(ContextOrUserBlocks { context, blocks });
        self.parts.len() - 1
    }

    /// Stores only: a request goes elsewhere rather than evict something.
    fn fill(&mut self) -> Vec<Event> {
        let mut events = Vec::new();
        let room = self.scenario.capacity() - u64::from(self.scenario.half() * 2);
        let mut next = 0;
        loop {
            let mut user = self.user();
            if self.caches[user.home].used > room {
                while self.caches.get(next).is_some_and(|cache| cache.used > room) {
                    next += 1;
                }
                if next == self.caches.len() {
                    return events;
                }
                user.home = next;
            }
            self.serve(user, &mut events);
        }
    }

    fn churn(&mut self, block_events: u64) -> Vec<Event> {
        let mut events = Vec::new();
        // Restarts drop about a quarter of what is stored.
        let restarts = f64::from(self.scenario.half()) / 6.0 / self.scenario.capacity() as f64;
        let mut done = 0;
        while done < block_events {
            let (before, user) = (events.len(), self.user());
            if self.random.random_bool(restarts.min(1.0)) {
                self.caches[user.home] = Cache::default();
                let endpoint = user.home as u32;
                let act = BlockEventKind::Restarted;
                events.push(Event { endpoint, act });
            }
            self.serve(user, &mut events);
            done += events[before..]
                .iter()
                .map(|event| event.act.blocks())
                .sum::<u64>();
        }
        events
    }

    fn serve(&mut self, user: User, events: &mut Vec<Event>) {
        self.now += 1;
        let prompt = [
            (user.context, self.scenario.half()),
            (user.part, user.own_blocks),
        ];
        let capacity = self.scenario.capacity();
        let acts = self.caches[user.home].serve(prompt, self.now, capacity);
        let endpoint = user.home as u32;
        events.extend(acts.into_iter().map(|act| Event { endpoint, act }));
    }

    /// Who asks next, one turn further than before, and where the request goes.
    fn user(&mut self) -> User {
        let full = self.scenario.half();
        let at = self.by_user.draw(&mut self.random);
        let known = self.users.get(at).filter(|user| user.own_blocks < full);
        let Some(known) = known
            .copied()
            .filter(|_| !self.random.random_bool(NEW_USERS))
        else {
            let user = self.new_user();
            match self.users.get_mut(at) {
                Some(known) => *known = user,
                None => self.users.push(user),
            }
            return user;
        };
        let home = if self.random.random_bool(LOYAL) {
            known.home
        } else {
            self.random.random_range(0..self.caches.len())
        };
        let own_blocks = (known.own_blocks + full / 4).min(full);
        let user = User {
            own_blocks,
            home,
            ..known
        };
        self.users[at] = user;
        user
    }

    fn new_user(&mut self) -> User {
        let context = self.by_context.draw(&mut self.random);
        // A context has its own endpoints, more of them the more popular it is.
        let endpoints = self.caches.len();
        let before = context
            .checked_sub(1)
            .map_or(0.0, |at| self.by_context.0[at]);
        let share = (self.by_context.0[context] - before) * endpoints as f64;
        let own = (share.ceil() as usize).clamp(2.min(endpoints), endpoints);
        let home = if self.random.random_bool(LOYAL) {
            context * 7_919 + self.random.random_range(0..own)
        } else {
            self.random.random_range(0..endpoints)
        };
        User {
            part: self.part(Some(context)),
            context,
            own_blocks: self.scenario.half() / 4,
            home: home % endpoints,
        }
    }

    /// What somebody asks now. The caches are the truth.
    fn question(&mut self) -> LookupCase {
        let at = self.by_user.draw(&mut self.random) % self.users.len();
        let user = if self.random.random_bool(NEW_USERS) {
            self.new_user()
        } else {
            self.users[at]
        };
        let context = self.scenario.half();
        let held = self
            .caches
            .iter()
            .map(|cache| match cache.held(user.context) {
                all if all == context => all + cache.held(user.part).min(user.own_blocks),
                some => some,
            });
        let answer = (0..).zip(held).filter(|(_, blocks)| *blocks > 0);
        LookupCase {
            part: user.part,
            own_blocks: user.own_blocks,
            answer: answer.collect(),
        }
    }
}
