//! How much processor time the state needs for an event, and how much memory it takes.
//!
//! `cargo run --release -p indexer-state --example churn [blocks per publisher] [routed keys per publisher] [publishers]`
//!
//! With routed keys, every removed block is looked up among them, too. Needs Linux.

use std::collections::VecDeque;
use std::io::{self, Write};

use indexer_state::{Restorer, State, StateLimits};
use proto_model::*;

/// The program's allocator, because the table's runs are sized for it.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Events that are generated ahead of one measurement, which must last many ticks of the clock.
const EVENTS_PER_MEASUREMENT: usize = 1_000_000;

/// Requests that an engine decodes at a time.
const DECODING_REQUESTS: usize = 32;

const MARKER_GROUP: u16 = 1;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Workload {
    /// Prompts of 20 to 275 blocks, evicted from their last block on, as by vLLM.
    Prompts,
    /// The same, evicted from their first block on, as by SGLang.
    HeadsFirst,
    /// Messages that add two blocks to a reply, and evict two.
    Decode,
    /// Prompts with a copy of each block on the CPU.
    Offloaded,
    /// Prompts with a marker of a second KV-cache group for each block.
    Hybrid,
}

const WORKLOADS: [Workload; 5] = [
    Workload::Prompts,
    Workload::HeadsFirst,
    Workload::Decode,
    Workload::Offloaded,
    Workload::Hybrid,
];

fn main() -> io::Result<()> {
    let argument = |index: usize| std::env::args().nth(index)?.parse::<usize>().ok();
    let blocks = argument(1).unwrap_or(77_000);
    let routed_keys = argument(2).unwrap_or(0);
    let publishers = argument(3).unwrap_or(16);

    let mut out = io::stdout().lock();
    writeln!(out, "processor ns for an event; bytes for a membership")?;
    for workload in WORKLOADS {
        let engine = |number| Engine::new(number, workload, blocks);
        let mut fleet = Fleet::new((0..publishers).map(engine).collect(), routed_keys);
        let held = blocks * publishers;

        let fill = fleet.store(held)?;
        fleet.store(held)?;
        let churn = fleet.store(2 * held)?;
        let bytes = fleet.bytes_per_membership();

        let snapshot = fleet.state.clone();
        let under_snapshot = fleet.store(held / 10)?;
        drop(snapshot);

        let restore = fleet.restore()?;
        let restored_bytes = fleet.bytes_per_membership();
        let restored = fleet.store(held)?;

        writeln!(
            out,
            "{workload:?}: fill {fill:.0}, churn {churn:.0}, {bytes:.1} bytes, under a snapshot \
             {under_snapshot:.0}, image and restore {restore:.0}, then churn {restored:.0}, \
             {restored_bytes:.1} bytes"
        )?;
    }
    Ok(())
}

struct Fleet {
    engines: Vec<Engine>,
    state: State,
}

impl Fleet {
    fn new(engines: Vec<Engine>, routed_keys: usize) -> Self {
        let mut state = State::new(StateLimits::default());

        // A configured state also hashes its deltas, as every store's state does.
        let configure = Command::Configure {
            configuration: Configuration {
                history: HistoryId(1),
                rules: Rules::NEWEST,
                blocks: u64::MAX,
            },
            is_restored: false,
        };
        state.apply(&configure, &mut Vec::new());

        if routed_keys > 0 {
            for engine in &engines {
                state.apply(&engine.route(routed_keys), &mut Vec::new());
            }
        }
        Self { engines, state }
    }

    /// Lets the engines store so many blocks, in turns. Returns the nanoseconds for an event.
    fn store(&mut self, blocks: usize) -> io::Result<f64> {
        let mut stored = 0;
        let mut events = 0;
        let mut nanos = 0;

        while stored < blocks {
            let mut commands = Vec::new();
            let events_before = events;
            while stored < blocks && events < events_before + EVENTS_PER_MEASUREMENT {
                for engine in &mut self.engines {
                    let hashes_before = engine.hashes;
                    let changes = engine.next_changes();
                    stored += engine.hashes - hashes_before;
                    events += changes.iter().map(events_of).sum::<usize>();
                    commands.push(engine.command(changes));
                }
            }

            let began = processor_nanos()?;
            let mut deltas = Vec::new();
            for command in &commands {
                self.state.apply(command, &mut deltas);
                deltas.clear();
            }
            nanos += processor_nanos()? - began;
        }
        Ok(nanos as f64 / events as f64)
    }

    /// Replaces the state by one from its image. Returns the nanoseconds for a block.
    fn restore(&mut self) -> io::Result<f64> {
        let began = processor_nanos()?;
        let mut restorer = Restorer::new(StateLimits::default());
        for piece in self.state.image() {
            restorer.push(piece).map_err(io::Error::other)?;
        }
        let restored = restorer.finish().map_err(io::Error::other)?;
        let nanos = processor_nanos()? - began;

        self.state = restored;
        Ok(nanos as f64 / self.state.stats().blocks as f64)
    }

    fn bytes_per_membership(&self) -> f64 {
        self.state.table_bytes() as f64 / self.state.stats().memberships as f64
    }
}

/// Stores new blocks, and evicts those of the oldest finished requests once it is full.
struct Engine {
    publisher: Publisher,
    workload: Workload,
    capacity: usize,
    sequence: u64,
    /// The number of blocks stored so far.
    hashes: usize,
    decoding: VecDeque<Vec<EngineHash>>,
    evictable: VecDeque<EngineHash>,
}

impl Engine {
    fn new(number: usize, workload: Workload, capacity: usize) -> Self {
        let address = format!("10.0.{}.{}:8000", number / 256, number % 256);
        Self {
            publisher: Publisher {
                endpoint: address.parse().expect("a valid endpoint"),
                rank: Rank(0),
            },
            workload,
            capacity,
            sequence: 0,
            hashes: 0,
            decoding: vec![Vec::new(); DECODING_REQUESTS].into(),
            evictable: VecDeque::new(),
        }
    }

    /// A prompt of which the engine never says anything.
    fn route(&self, keys: usize) -> Command {
        Command::RouteRecorded(RouteRecorded {
            publisher: self.publisher.clone(),
            kind: RouteKind::Speculative,
            recorded_at: Timestamp(1),
            expires_at: Some(Timestamp(u64::MAX)),
            capacity: u32::MAX,
            keys: (0..keys).map(|key| BlockKey(!spread(key))).collect(),
        })
    }

    fn next_changes(&mut self) -> Vec<Change> {
        let mut changes = self.evict();

        let random = (spread(self.hashes) >> 16) as usize;
        let mut request = self.decoding.pop_front().unwrap_or_default();
        let parent = request.last().copied();
        let count = match self.workload {
            Workload::Decode => 2,
            _ => 20 + random % 256,
        };
        let numbers = self.hashes..self.hashes + count;
        let hashes: Vec<_> = numbers.map(|number| EngineHash(spread(number))).collect();
        self.hashes += count;

        let block = |hash: &EngineHash| StoredBlock {
            hash: *hash,
            local: LocalHash(hash.0),
        };
        changes.push(Change::Stored {
            space: 0,
            medium: Medium::Gpu,
            group: 0,
            parent,
            blocks: hashes.iter().map(block).collect(),
        });
        request.extend(&hashes);
        if let Some((space, medium, group)) = self.second_copy() {
            changes.push(Change::StoredByHash {
                space,
                medium,
                group,
                hashes,
            });
        }

        let is_finished = self.workload != Workload::Decode || random.is_multiple_of(20);
        if is_finished {
            if self.workload != Workload::HeadsFirst {
                request.reverse();
            }
            self.evictable.extend(request.drain(..));
        }
        self.decoding.push_back(request);
        changes
    }

    fn evict(&mut self) -> Vec<Change> {
        let decoding: usize = self.decoding.iter().map(Vec::len).sum();
        let excess = (decoding + self.evictable.len()).saturating_sub(self.capacity);
        let count = excess.min(self.evictable.len());
        if count == 0 {
            return Vec::new();
        }

        let hashes: Vec<_> = self.evictable.drain(..count).collect();
        let removed = |medium, group| Change::Removed {
            medium,
            group,
            hashes: hashes.clone(),
        };
        let mut changes = vec![removed(Medium::Gpu, 0)];
        if let Some((_, medium, group)) = self.second_copy() {
            changes.push(removed(medium, group));
        }
        changes
    }

    /// The space, medium and group in which each block is stored once more.
    fn second_copy(&self) -> Option<(u16, Medium, u16)> {
        match self.workload {
            Workload::Offloaded => Some((0, Medium::Cpu, 0)),
            Workload::Hybrid => Some((1, Medium::Gpu, MARKER_GROUP)),
            Workload::Prompts | Workload::HeadsFirst | Workload::Decode => None,
        }
    }

    fn command(&mut self, changes: Vec<Change>) -> Command {
        let mut spaces = vec![space(Extras::Published)];
        if self.workload == Workload::Hybrid {
            spaces.push(space(Extras::Group(CacheGroup {
                number: MARKER_GROUP,
                needs: GroupNeeds::State,
            })));
        }

        let message = Message {
            sequence: self.sequence,
            timestamp: Timestamp(self.sequence),
            stream: None,
            changes,
        };
        self.sequence += 1;

        Command::Events(EventsCommand {
            publisher: self.publisher.clone(),
            model: "model".to_owned(),
            spaces,
            messages: vec![message],
        })
    }
}

fn space(extras: Extras) -> KeySpace {
    KeySpace {
        profile: Profile::Content,
        model: "model".to_owned(),
        lora: None,
        block_size: 16,
        extras,
    }
}

fn events_of(change: &Change) -> usize {
    match change {
        Change::Stored { blocks, .. } => blocks.len(),
        Change::StoredByHash { hashes, .. } | Change::Removed { hashes, .. } => hashes.len(),
        Change::StoredInGroup(store) => store.blocks.len(),
        Change::Cleared { .. } | Change::GroupExcluded { .. } | Change::Unreadable => 0,
    }
}

/// Looks like a hash, and differs for each number.
fn spread(number: usize) -> u64 {
    let product = (number as u64 + 1).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    (product ^ product >> 32).wrapping_mul(0xd6e8_feb8_6659_fd93)
}

/// The time that this thread has run.
fn processor_nanos() -> io::Result<u64> {
    // The kernel brings the figure up to date when the thread yields.
    std::thread::yield_now();
    let statistics = std::fs::read_to_string("/proc/thread-self/schedstat")?;
    let nanos = statistics.split_whitespace().next().unwrap_or_default();
    nanos.parse().map_err(io::Error::other)
}
