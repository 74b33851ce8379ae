//! Whose blocks are evicted from a full state.

use std::ops::Range;

use indexer_state::{Restorer, State, StateLimits};
use proto_model::Medium::{Cpu, Disk, Gpu};
use proto_model::Trust::{Exact, Partial, Suspect};
use proto_model::*;

use crate::support::*;

/// A state with room for 100 blocks, and its reader.
struct Small(State, Replica);

impl Small {
    fn new(rules: Rules) -> Self {
        Self::with(StateLimits {
            rules,
            blocks: 100,
            ..StateLimits::default()
        })
    }

    fn with(limits: StateLimits) -> Self {
        Self(State::new(limits), Replica::default())
    }

    /// Applies the publisher's next message, and returns the command.
    fn send(&mut self, number: u32, changes: Vec<Change>) -> Command {
        let next = self.0.cursor(&publisher(number)).map_or(0, |it| it.next);
        let command = events(number, vec![message(next, next + 1, changes)]);
        let mut deltas = Vec::new();
        self.0.apply(&command, &mut deltas);
        deltas.iter().for_each(|delta| self.1.apply(delta));
        command
    }

    fn store(&mut self, number: u32, medium: Medium, hashes: Range<u64>) -> Command {
        self.send(number, vec![by_hash(medium, hashes)])
    }

    /// Memberships on the GPU and off it, and the trust, as the reader has them.
    fn held(&self, number: u32) -> (usize, usize, Trust) {
        let held = self.1.held(&publisher(number));
        let on_gpu = held.iter().filter(|(medium, _)| *medium == Gpu).count();
        let trust = self.1.status[&publisher(number)].cursor.trust;
        (on_gpu, held.len() - on_gpu, trust)
    }
}

/// In the space whose keys need no parents.
fn by_hash(medium: Medium, hashes: Range<u64>) -> Change {
    Change::StoredByHash {
        space: 2,
        medium,
        group: 0,
        hashes: hashes.map(EngineHash).collect(),
    }
}

#[test]
fn full_state_evicts_largest_offloaded_holder_but_keeps_its_gpu_blocks() {
    let mut small = Small::new(Rules::SECOND);
    small.store(0, Gpu, 0..10);
    small.store(0, Gpu, 0..1);
    small.store(0, Cpu, 0..40);
    small.store(0, Disk, 40..70);
    small.store(1, Cpu, 0..30);

    small.store(2, Gpu, 0..5);
    let expected = [(10, 0, Partial), (0, 30, Exact), (5, 0, Exact)];
    assert_eq!([0, 1, 2].map(|number| small.held(number)), expected);
    assert_eq!(small.0.counters().blocks_refused, 60);

    small.send(0, vec![removed(&[0, 1])]);
    assert_eq!(small.held(0).0, 9, "block 0 had two copies");
}

#[test]
fn full_state_refuses_new_blocks_in_the_oldest_store_format() {
    let mut small = Small::new(Rules::FIRST);
    small.store(0, Cpu, 0..100);
    small.store(1, Gpu, 0..5);
    assert_eq!(small.held(0), (0, 100, Exact));
    assert_eq!(small.held(1), (0, 0, Suspect));
}

#[test]
fn cpu_tier_flood_evicts_no_other_publisher_and_is_idempotent() {
    let mut small = Small::new(Rules::SECOND);
    small.store(1, Cpu, 0..20);

    for step in 0..50 {
        let command = small.store(0, Cpu, step * 40..step * 40 + 40);
        let mut deltas = Vec::new();
        small.0.apply(&command, &mut deltas);
        assert_eq!(deltas, [], "a repeated command");
    }

    assert_eq!(small.held(0), (0, 80, Partial));
    assert_eq!(small.held(1), (0, 20, Exact));
}

#[test]
fn gpu_flood_evicts_no_other_publisher_and_is_evicted_for_them() {
    let mut small = Small::new(Rules::SECOND);
    small.store(1, Cpu, 0..10);

    for step in 0..20 {
        small.store(0, Gpu, step * 10..step * 10 + 10);
    }
    assert_eq!(small.held(0), (90, 0, Partial));
    assert_eq!(small.held(1), (0, 10, Exact));

    small.store(2, Gpu, 0..20);
    assert_eq!(small.held(0), (0, 0, Partial));
    assert_eq!(small.held(2), (20, 0, Exact));
}

#[test]
fn engines_of_one_size_do_not_displace_each_other() {
    let mut small = Small::new(Rules::SECOND);
    small.store(0, Gpu, 0..50);
    small.store(1, Gpu, 0..50);
    small.store(2, Gpu, 0..50);
    small.send(0, vec![removed(&[0]), by_hash(Gpu, 50..51)]);
    let expected = [(50, 0, Exact), (50, 0, Exact), (0, 0, Partial)];
    assert_eq!([0, 1, 2].map(|number| small.held(number)), expected);
}

#[test]
fn per_publisher_block_limit_evicts_offloaded_blocks_for_gpu_blocks() {
    let mut small = Small::with(StateLimits {
        rules: Rules::SECOND,
        blocks_per_publisher: 10,
        ..StateLimits::default()
    });
    small.store(0, Cpu, 0..10);
    small.store(0, Gpu, 10..15);
    assert_eq!(small.held(0), (5, 0, Partial));
}

#[test]
fn full_state_evicts_identically_after_restore() {
    for medium in [Gpu, Cpu] {
        let limits = StateLimits {
            rules: Rules::SECOND,
            blocks: 100,
            ..StateLimits::default()
        };
        let mut small = Small::with(limits.clone());
        small.store(0, medium, 0..100);

        let mut restorer = Restorer::new(limits);
        for piece in small.0.image() {
            restorer.push(piece).expect("in order");
        }
        small.0 = restorer.finish().expect("complete");
        small.store(1, Gpu, 0..5);

        assert_eq!(small.held(0), (0, 0, Partial), "{medium}");
        assert_eq!(small.held(1), (5, 0, Exact), "{medium}");
    }
}
