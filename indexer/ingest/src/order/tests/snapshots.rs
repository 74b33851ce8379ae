//! Two sequencers load an engine's snapshots into the real state. Messages are lost, ingestors die,
//! and their commands arrive late or twice.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use indexer_state::{State, StateLimits};
use proptest::prelude::*;
use proto_model::{
    Change, Command, Delta, Endpoint, EngineHash, Extras, KeySpace, LocalHash, Medium, Profile,
    Publisher, Rank, StoredBlock, StreamId, Timestamp,
};
use tokio::time::Instant;

use super::super::*;
use super::steps::entry;

const STREAM: StreamId = StreamId([7; 16]);
const REPLAYED_MESSAGES: usize = 3;

/// The numbers name an ingestor.
#[derive(Debug, Clone, Copy)]
enum Op {
    Publish {
        is_store: bool,
        reaches: [bool; 2],
    },
    /// Sends the next command, or gets the outcome of the one in flight.
    Append(usize),
    /// The command in flight reaches the store, and its outcome is lost.
    Repeat(usize),
    Replay(usize),
    /// The engine makes the snapshot, or else it arrives.
    Snapshot {
        ingestor: usize,
        is_whole: bool,
    },
    Crash(usize),
    /// The commands of dead ingestors arrive.
    Late,
    Second,
}

fn op() -> impl Strategy<Value = Op> {
    let ingestor = || 0_usize..2;
    let reaches = || prop::bool::weighted(0.6);
    prop_oneof![
        8 => (prop::bool::weighted(0.7), [reaches(), reaches()])
            .prop_map(|(is_store, reaches)| Op::Publish { is_store, reaches }),
        40 => ingestor().prop_map(Op::Append),
        2 => ingestor().prop_map(Op::Repeat),
        3 => ingestor().prop_map(Op::Replay),
        10 => (ingestor(), prop::bool::weighted(0.9))
            .prop_map(|(ingestor, is_whole)| Op::Snapshot { ingestor, is_whole }),
        1 => ingestor().prop_map(Op::Crash),
        1 => Just(Op::Late),
        2 => Just(Op::Second),
    ]
}

struct Ingestor {
    sequencer: Sequencer,
    in_flight: Option<(Command, Work)>,
    replay: Option<ReplayRequest>,
    fetch: Option<(u64, Option<Snapshot>)>,
}

impl Ingestor {
    fn new(replayable: bool) -> Self {
        let mut sequencer = Sequencer::new(SequencerSettings {
            replayable,
            attempts: 3,
            held_messages: 8,
            is_alone: false,
        });
        sequencer.set_lease_established(true);
        sequencer.offer_snapshots(true);
        sequencer.connected();

        Self {
            sequencer,
            in_flight: None,
            replay: None,
            fetch: None,
        }
    }
}

struct World {
    ingestors: [Ingestor; 2],
    replayable: bool,
    late: Vec<Command>,
    now: Instant,

    state: State,
    publisher: Publisher,
    space: Arc<KeySpace>,
    /// By holder.
    listed: BTreeSet<(u32, u64)>,

    clock: u64,
    published: Vec<PendingMessage>,
    /// The engine's blocks after each number of messages.
    caches: Vec<BTreeSet<u64>>,
}

impl World {
    /// The engine has sent `earlier` messages.
    fn new(replayable: bool, earlier: usize) -> Self {
        let mut world = Self {
            ingestors: [Ingestor::new(replayable), Ingestor::new(replayable)],
            replayable,
            late: Vec::new(),
            now: Instant::now(),

            state: State::new(StateLimits::default()),
            publisher: Publisher {
                endpoint: Endpoint::new("c", "e").unwrap(),
                rank: Rank(0),
            },
            space: Arc::new(KeySpace {
                profile: Profile::Content,
                model: "m".into(),
                lora: None,
                block_size: 16,
                extras: Extras::Published,
            }),
            listed: BTreeSet::new(),

            clock: 1_000_000_000_000,
            published: Vec::new(),
            caches: vec![BTreeSet::new()],
        };
        for _ in 0..earlier {
            world.publish(true, [false; 2]);
        }
        world
    }

    fn run(&mut self, op: Op) {
        match op {
            Op::Publish { is_store, reaches } => self.publish(is_store, reaches),
            Op::Append(ingestor) => self.append(ingestor),
            Op::Repeat(ingestor) => {
                if let Some((command, _)) = self.ingestors[ingestor].in_flight.clone() {
                    self.apply(&command);
                }
            }
            Op::Replay(ingestor) => self.replay(ingestor),
            Op::Snapshot { ingestor, is_whole } => self.snapshot(ingestor, is_whole),
            Op::Crash(ingestor) => {
                let successor = Ingestor::new(self.replayable);
                let dead = std::mem::replace(&mut self.ingestors[ingestor], successor);
                self.late.extend(dead.in_flight.map(|(command, _)| command));
            }
            Op::Late => {
                for command in std::mem::take(&mut self.late) {
                    self.apply(&command);
                }
            }
            Op::Second => {
                self.now += Duration::from_secs(1);
                self.clock += 1_000_000;
            }
        }

        for ingestor in &mut self.ingestors {
            let sequencer = &mut ingestor.sequencer;
            if let Some(run) = sequencer.take_pause() {
                sequencer.paused(run);
            }
            ingestor.replay = sequencer.take_replay().or(ingestor.replay);
            if let Some(run) = sequencer.take_snapshot(self.now) {
                ingestor.fetch = Some((run, None));
            }
            sequencer.take_notes();
        }
        self.check();
    }

    fn cache(&self) -> &BTreeSet<u64> {
        &self.caches[self.published.len()]
    }

    fn message(&self, sequence: u64, change: Change) -> PendingMessage {
        let mut pending = entry(sequence, self.clock);
        pending.message.stream = Some(STREAM);
        pending.message.changes.push(change);
        pending.spaces.push(Arc::clone(&self.space));
        pending
    }

    fn publish(&mut self, is_store: bool, reaches: [bool; 2]) {
        self.clock += 10_007;
        let sequence = self.published.len() as u64;
        let mut cache = self.cache().clone();
        let change = if !is_store && let Some(oldest) = cache.pop_first() {
            Change::Removed {
                medium: Medium::Gpu,
                group: 0,
                hashes: vec![EngineHash(oldest)],
            }
        } else {
            cache.insert(sequence);
            stored(sequence)
        };

        let pending = self.message(sequence, change);
        for (ingestor, is_reached) in self.ingestors.iter_mut().zip(reaches) {
            if is_reached {
                ingestor.sequencer.live(pending.clone(), true, true);
            }
        }
        self.published.push(pending);
        self.caches.push(cache);
    }

    fn append(&mut self, number: usize) {
        if let Some((command, work)) = self.ingestors[number].in_flight.take() {
            let outcome = self.apply(&command);
            let sequencer = &mut self.ingestors[number].sequencer;
            return sequencer.done(work.restored_from(command), &outcome);
        }

        // No lease spares the state a downgrade.
        let ingestor = &mut self.ingestors[number];
        let sequencer = &mut ingestor.sequencer;
        sequencer.apply_cross_check(LeaseCrossCheckVerdict::NobodyHears);
        ingestor.in_flight = sequencer.take_command(self.publisher.clone(), "m", 2, 1 << 20);
    }

    fn apply(&mut self, command: &Command) -> Outcome {
        let mut deltas = Vec::new();
        let outcome = self.state.apply(command, &mut deltas);

        let scope = self.space.scope();
        for delta in deltas {
            match delta {
                Delta::HolderEnded { holder } => self.listed.retain(|(own, _)| *own != holder.0),
                Delta::Stored { holder, keys, .. } => {
                    let blocks = keys.iter().map(|key| (holder.0, scope.chain(*key)));
                    self.listed.extend(blocks);
                }
                Delta::Removed { holder, keys, .. } => {
                    for key in keys {
                        self.listed.remove(&(holder.0, scope.chain(key)));
                    }
                }
                _ => {}
            }
        }
        outcome
    }

    fn replay(&mut self, number: usize) {
        let ingestor = &mut self.ingestors[number];
        let Some(request) = ingestor.replay.take() else {
            return;
        };

        let oldest = self.published.len().saturating_sub(REPLAYED_MESSAGES);
        for pending in self
            .published
            .iter()
            .skip(oldest.max(request.from as usize))
        {
            ingestor.sequencer.replayed(request.run, pending.clone());
        }
        ingestor
            .sequencer
            .replay_ended(request.run, ReplayEnd::Complete);
    }

    fn snapshot(&mut self, number: usize, is_whole: bool) {
        match self.ingestors[number].fetch.take() {
            None => {}
            Some((run, None)) => {
                self.clock += 13;
                let blocks = self.cache().iter();
                let snapshot = Snapshot {
                    sequence: self.published.len() as u64 - 1,
                    stream: STREAM,
                    timestamp: Timestamp(self.clock),
                    model: "m".into(),
                    chunks: blocks.map(|hash| self.message(0, stored(*hash))).collect(),
                    part_bytes: 100,
                };
                self.ingestors[number].fetch = Some((run, Some(snapshot)));
            }
            Some((run, snapshot)) => {
                let sequencer = &mut self.ingestors[number].sequencer;
                if sequencer.awaits_snapshot(run) {
                    sequencer.snapshot_fetched(snapshot.filter(|_| is_whole));
                }
            }
        }
    }

    fn is_exact(&self) -> bool {
        let cursor = self.state.cursor(&self.publisher);
        cursor.is_some_and(|cursor| cursor.trust == Trust::Exact)
    }

    fn blocks(&self) -> BTreeSet<u64> {
        self.listed.iter().map(|(_, hash)| *hash).collect()
    }

    /// Readers believe a cursor that an ingestor confirms.
    fn check(&self) {
        let cursor = self.state.cursor(&self.publisher);
        let confirms = |Ingestor { sequencer, .. }: &Ingestor| {
            sequencer.is_up_to_date() && sequencer.cursor() == cursor
        };

        if let Some(cursor) = cursor
            && self.is_exact()
            && self.ingestors.iter().any(confirms)
        {
            assert_eq!(self.blocks(), self.caches[cursor.next as usize]);
        }
    }

    /// Both ingestors take turns, while the engine publishes in every round or is idle.
    fn work(&mut self, rounds: usize, is_busy: bool) {
        for round in 0..rounds {
            if is_busy {
                self.run(Op::Publish {
                    is_store: round % 2 == 0,
                    reaches: [true; 2],
                });
            }
            for ingestor in [0, 1].repeat(8) {
                self.run(Op::Append(ingestor));
            }
            for ingestor in [0, 1] {
                self.run(Op::Replay(ingestor));
                let is_whole = true;
                self.run(Op::Snapshot { ingestor, is_whole });
            }
            if round % 4 == 0 {
                self.run(Op::Second);
            }
        }
    }

    fn expect_exact(&self) {
        assert!(self.is_exact(), "{:?}", self.state.cursor(&self.publisher));
        assert_eq!(self.blocks(), *self.cache());
    }
}

fn stored(hash: u64) -> Change {
    Change::Stored {
        space: 0,
        medium: Medium::Gpu,
        group: 0,
        parent: None,
        blocks: vec![StoredBlock {
            hash: EngineHash(hash),
            local: LocalHash(hash),
        }],
    }
}

#[test]
fn snapshot_makes_an_idle_warm_engine_exact_and_the_ingestors_come_to_rest() {
    for replayable in [true, false] {
        for earlier in [1, 2, 5, 30] {
            let mut world = World::new(replayable, earlier);

            world.work(40, false);
            world.expect_exact();

            let cursor = world.state.cursor(&world.publisher);
            for ingestor in &mut world.ingestors {
                ingestor.sequencer.verify();
            }
            world.work(40, false);
            assert_eq!(world.state.cursor(&world.publisher), cursor);
        }
    }
}

#[test]
fn snapshot_whose_ingestor_dies_at_any_step_is_loaded_anew() {
    for steps in 0..40 {
        let mut world = World::new(true, 20);
        while !world.ingestors[0].sequencer.is_loading_snapshot() {
            let (ingestor, is_whole) = (0, true);
            for op in [
                Op::Append(0),
                Op::Replay(0),
                Op::Snapshot { ingestor, is_whole },
            ] {
                world.run(op);
            }
        }

        for _ in 0..steps {
            world.run(Op::Append(0));
        }
        world.run(Op::Crash(0));
        world.run(Op::Late);
        world.work(40, false);

        world.expect_exact();
    }
}

#[test]
fn first_message_of_a_connection_is_suspect_unless_its_stream_id_was_appended_before() {
    for (earlier_stream, expected) in [(None, Trust::Suspect), (Some(STREAM), Trust::Exact)] {
        let mut world = World::new(false, 1);
        let mut first = world.published[0].clone();
        first.message.stream = earlier_stream;
        world.ingestors[0].sequencer.live(first, true, true);
        (0..8).for_each(|_| world.append(0));

        world.ingestors[0].sequencer.connected();
        world.publish(true, [true, false]);
        (0..8).for_each(|_| world.append(0));

        let cursor = world.state.cursor(&world.publisher).unwrap();
        assert_eq!((cursor.next, cursor.trust), (2, expected));
    }
}

#[test]
fn failing_snapshots_are_requested_ever_more_seldom() {
    let mut world = World::new(true, 20);
    let mut requests = 0;

    for _ in 0..100 {
        for _ in 0..10 {
            world.run(Op::Append(0));
            world.run(Op::Replay(0));
        }
        if world.ingestors[0].fetch.take().is_some() {
            requests += 1;
            world.ingestors[0].sequencer.snapshot_fetched(None);
        }
        world.run(Op::Second);
    }

    // After 0, 1, 4, 16 and 64 more seconds.
    assert_eq!(requests, 5);
    assert_eq!(world.blocks(), BTreeSet::from([17, 18, 19]));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(96))]

    #[test]
    fn snapshots_of_two_ingestors_never_mix_and_end_exact_under_traffic(
        replayable in any::<bool>(),
        earlier in 1_usize..16,
        ops in prop::collection::vec(op(), 0..400),
    ) {
        let mut world = World::new(replayable, earlier);

        for op in ops {
            world.run(op);
        }
        world.run(Op::Late);
        world.now += Duration::from_secs(600);
        world.work(100, true);
        world.work(2, false);

        world.expect_exact();
    }
}
