//! Long chains against the naive model, and the snapshots that are taken on the way.

use indexer_state::{State, StateLimits};
use proto_model::*;

use crate::chains::ChainEngine;
use crate::naive_blocks::NaiveBlocks;
use crate::random_commands::reload;
use crate::support::*;

/// The seeds cover every number of media and groups, and every length of stretches.
#[test]
fn long_chains_match_naive_model() {
    for seed in 0..12 {
        let mut engine = ChainEngine::new(seed, 8);
        let mut state = State::new(StateLimits::default());
        let mut model = NaiveBlocks::without_updates();
        let mut replica = Replica::default();

        for step in 0..60 {
            let command = engine.next_command(0);
            let mut deltas = Vec::new();
            state.apply(&command, &mut deltas);
            for delta in &deltas {
                replica.apply(delta);
            }

            let Command::Events(events) = &command else {
                unreachable!("an engine sends only events");
            };
            for change in &events.messages[0].changes {
                model.change(change, &events.spaces);
            }

            if step % 5 == 4 {
                let held = replica.held(&publisher(0));
                assert_eq!(held, model.members(), "seed {seed}, step {step}");
                assert_eq!(state.stats().memberships, held.len() as u64);
                assert_eq!(state.stats().parked, model.parked.len() as u64);
            }
        }

        let view: Vec<Delta> = state.view().collect();
        assert_eq!(Replica::of(&view).keys, replica.keys, "seed {seed}");
    }
}

/// A restored table has another layout, and a clone has to build its index.
#[test]
fn restored_and_cloned_states_give_the_deltas_of_the_original() {
    for seed in 0..5 {
        let mut engine = ChainEngine::new(seed, 200);
        let mut state = State::new(StateLimits::default());
        let mut copies = Vec::new();

        for step in 0..300 {
            if step % 100 == 50 {
                copies = vec![state.clone(), reload(&state, StateLimits::default())];
            }

            let command = engine.next_command(0);
            let mut deltas = Vec::new();
            state.apply(&command, &mut deltas);
            for copy in &mut copies {
                let mut deltas_of_copy = Vec::new();
                copy.apply(&command, &mut deltas_of_copy);
                assert_eq!(deltas_of_copy, deltas, "seed {seed}, step {step}");
            }
        }

        for copy in &copies {
            assert!(copy.image().eq(state.image()), "seed {seed}");
        }
    }
}

#[test]
fn a_held_snapshot_never_changes() {
    for seed in 0..5 {
        let mut engine = ChainEngine::new(seed, 20);
        let mut state = State::new(StateLimits::default());
        let mut snapshots = Vec::new();

        for step in 0..200 {
            state.apply(&engine.next_command(0), &mut Vec::new());
            if step % 20 == 0 {
                let image: Vec<_> = state.image().collect();
                let view: Vec<_> = state.view().collect();
                snapshots.push((state.clone(), image, view));
            }
        }

        for (snapshot, image, view) in snapshots {
            assert!(snapshot.image().eq(image), "seed {seed}");
            assert!(snapshot.view().eq(view), "seed {seed}");
        }
    }
}

#[test]
fn copy_on_write_snapshot_and_later_changes_allocate_little() {
    const BLOCKS: u64 = 50_000;
    let blocks: Vec<_> = (0..BLOCKS).map(|number| (number, number)).collect();
    let mut state = State::new(StateLimits::default());
    let fill = message(0, 1, vec![stored(None, &blocks)]);
    state.apply(&events(0, vec![fill]), &mut Vec::new());

    let mut snapshot = None;
    let taken = allocation_counter::measure(|| snapshot = Some(state.clone()));
    assert!(taken.bytes_total < 4096, "{taken:?}");

    let mut bytes_of_change = |sequence: u64| {
        let last = BLOCKS + sequence - 2;
        let changes = vec![stored(Some(last), &[(last + 1, 1)]), removed(&[sequence])];
        let command = events(0, vec![message(sequence, 1 + sequence, changes)]);
        let apply = || assert_eq!(state.apply(&command, &mut Vec::new()).applied, 1);
        allocation_counter::measure(apply).bytes_total
    };

    // The first change copies two pages of runs, but neither the other pages nor the index.
    assert!(bytes_of_change(1) < BLOCKS / 4);
    assert!(bytes_of_change(2) < 4096);
    assert_eq!(snapshot.map(|held| held.stats().blocks), Some(BLOCKS));
}
