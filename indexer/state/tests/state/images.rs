//! Images of runs: what they keep, what they cost, and which ones are refused.

use indexer_state::{ImagePiece, RestoreError, Restorer, RunImage, State, StateLimits};
use proto_model::*;

use crate::chains::ChainEngine;
use crate::random_commands::reload;
use crate::support::*;

fn configured(rules: Rules) -> State {
    let configuration = Configuration {
        history: HistoryId(7),
        rules,
        blocks: 1 << 20,
    };
    let command = Command::Configure {
        configuration,
        is_restored: false,
    };

    let mut state = State::new(StateLimits::default());
    state.apply(&command, &mut Vec::new());
    state
}

/// One chain, whose hashes are as long as real ones.
fn with_chain(rules: Rules, length: u64) -> State {
    let hashes = (1..=length).map(|number| number.wrapping_mul(0x9e37_79b9_7f4a_7c15));
    let blocks: Vec<_> = hashes.map(|hash| (hash, hash)).collect();
    let fill = message(0, 1, vec![stored(None, &blocks)]);

    let mut state = configured(rules);
    state.apply(&events(0, vec![fill]), &mut Vec::new());
    state
}

/// The seeds cover every number of media and groups, and every length of stretches.
#[test]
fn state_restored_from_a_snapshot_keeps_block_order_and_deltas() {
    for seed in 0..12 {
        let mut engine = ChainEngine::new(seed, 30);
        let mut state = configured(Rules::THIRD);
        let mut copy = state.clone();

        for step in 0..200 {
            if step % 40 == 20 {
                let restored = reload(&copy, StateLimits::default());
                assert!(restored.view().eq(copy.view()), "seed {seed}, step {step}");
                assert!(
                    restored.image().eq(copy.image()),
                    "seed {seed}, step {step}"
                );
                copy = restored;
            }

            let command = engine.next_command(0);
            let mut deltas = Vec::new();
            let mut deltas_of_copy = Vec::new();
            state.apply(&command, &mut deltas);
            copy.apply(&command, &mut deltas_of_copy);
            assert_eq!(deltas_of_copy, deltas, "seed {seed}, step {step}");
        }

        assert!(copy.sorted_image().eq(state.sorted_image()), "seed {seed}");
        assert_eq!(copy.stats().memberships, state.stats().memberships);
    }
}

#[test]
fn a_chain_takes_under_17_bytes_a_block_and_is_restored_as_small_as_it_was() {
    const BLOCKS: u64 = 50_000;
    let state = with_chain(Rules::THIRD, BLOCKS);

    let encoded = state.image().map(|piece| postcard::to_vec(&piece));
    let bytes: usize = encoded.map(|piece| piece.expect("encodes").len()).sum();
    assert!(bytes < 17 * BLOCKS as usize, "{bytes} bytes");

    let restored = reload(&state, StateLimits::default());
    assert!(restored.table_bytes() <= state.table_bytes() * 21 / 20);
}

#[test]
fn snapshot_in_an_older_store_format_is_sorted_instead_of_run_encoded() {
    let state = with_chain(Rules::SECOND, 100);
    assert!(state.image().eq(state.sorted_image()));
}

#[test]
fn snapshot_with_damaged_block_runs_is_refused() {
    type Damage = fn(&mut RunImage);
    let damages: [(&str, Damage); 12] = [
        ("an unknown space", |run| run.space = 9),
        ("half a block", |run| run.blocks.truncate(24)),
        ("no blocks", |run| run.blocks.clear()),
        ("too many blocks", |run| {
            run.blocks = vec![0; 64 * 16].into()
        }),
        ("a hash twice", |run| run.blocks = vec![0; 3 * 16].into()),
        ("no first head", |run| run.heads = 0),
        ("a head beyond the end", |run| run.heads |= 1 << 3),
        ("a shared head", |run| run.shared = run.heads),
        ("a block without a copy", |run| run.copies[0].blocks = 3),
        ("a copy beyond the end", |run| run.copies[0].blocks = 15),
        ("an unknown group", |run| run.copies[0].group = 1),
        ("too many copies", |run| run.copies[0].count = u16::MAX),
    ];

    let state = with_chain(Rules::THIRD, 3);
    let restore = |damage: Damage| -> Result<State, RestoreError> {
        let mut restorer = Restorer::new(StateLimits::default());
        for mut piece in state.image() {
            if let ImagePiece::Runs(runs) = &mut piece {
                damage(&mut runs[0]);
            }
            restorer.push(piece)?;
        }
        restorer.finish()
    };

    assert!(restore(|_| {}).is_ok());
    for (name, damage) in damages {
        assert!(restore(damage).is_err(), "{name}");
    }
}
