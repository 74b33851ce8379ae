//! The configuration in the log, fingerprints, and restored publishers.

use indexer_state::{ImagePiece, RestoreError, Restorer, State, StateLimits};
use proto_model::*;

use crate::support::*;

fn configure(blocks: u64, is_restored: bool) -> Command {
    let configuration = Configuration {
        history: HistoryId(7),
        rules: Rules::SECOND,
        blocks,
    };
    Command::Configure {
        configuration,
        is_restored,
    }
}

fn limited(blocks: usize) -> StateLimits {
    StateLimits {
        blocks,
        ..StateLimits::default()
    }
}

fn applied(blocks: usize, commands: &[Command]) -> State {
    let mut state = State::new(limited(blocks));
    for command in commands {
        state.apply(command, &mut Vec::new());
    }
    state
}

fn restored(state: &State) -> Result<State, RestoreError> {
    let mut restorer = Restorer::new(limited(1));
    state.image().try_for_each(|piece| restorer.push(piece))?;
    restorer.finish()
}

fn stores(number: u32, sequence: u64, hashes: std::ops::Range<u64>) -> Command {
    let blocks: Vec<_> = hashes.map(|hash| (hash, hash)).collect();
    let changes = vec![stored(None, &blocks)];
    events(number, vec![message(sequence, 100 + sequence, changes)])
}

#[test]
fn replicated_block_limit_overrides_local_setting() {
    let log = [
        configure(4, false),
        stores(0, 0, 0..6),
        configure(50, false),
        stores(0, 1, 10..16),
    ];

    let (low, high) = (applied(1, &log), applied(1000, &log));

    assert_eq!(low.stats().blocks, 10);
    assert!(low.image().eq(high.image()));
    assert_eq!(low.fingerprint(), high.fingerprint());
}

#[test]
fn snapshot_restores_configuration_and_fingerprint() {
    let mut state = applied(9, &[configure(50, false), stores(0, 0, 0..6)]);
    let mut copy = restored(&state).expect("restored");
    for state in [&mut state, &mut copy] {
        state.apply(&stores(1, 0, 0..6), &mut Vec::new());
    }
    assert_eq!(copy.stats().blocks, 12);
    assert_eq!(copy.configuration(), state.configuration());
    assert_eq!(copy.fingerprint(), state.fingerprint());
}

#[test]
fn unconfigured_state_has_no_fingerprint_and_no_configuration_in_its_snapshot() {
    let state = applied(9, &[stores(0, 0, 0..6)]);
    assert_eq!(state.fingerprint(), None);
    let is_new = |piece| matches!(piece, ImagePiece::Configured { .. });
    assert!(!state.image().any(is_new));
}

#[test]
fn snapshot_of_a_future_store_format_is_refused() {
    let rules = Rules(Rules::NEWEST.0 + 1);
    let mut state = State::new(StateLimits {
        rules,
        ..StateLimits::default()
    });
    state.apply(&configure(9, false), &mut Vec::new());
    assert_eq!(restored(&state).err(), Some(RestoreError::Rules(rules)));
}

#[test]
fn fingerprint_differs_for_different_deltas() {
    let mut last_differs = stores(0, 0, 0..100);
    if let Command::Events(events) = &mut last_differs
        && let Change::Stored { blocks, .. } = &mut events.messages[0].changes[0]
    {
        blocks[99].local = LocalHash(1);
    }
    let commands = [
        stores(0, 0, 0..100),
        stores(1, 0, 0..100),
        stores(2, 0, 0..100),
        stores(0, 0, 0..99),
        last_differs,
    ];

    let hash = |command| applied(1, &[configure(500, false), command]).fingerprint();
    let hashes = commands.map(|command| hash(command).expect("configured").hash);
    assert_eq!(std::collections::BTreeSet::from(hashes).len(), hashes.len());
}

#[test]
fn fingerprint_detects_divergence_before_first_configuration() {
    let log = [stores(0, 0, 0..6), configure(50, false)];
    let fingerprint = |blocks| applied(blocks, &log).fingerprint();
    assert_ne!(fingerprint(4), fingerprint(40));
    assert_eq!(fingerprint(30), fingerprint(40));
}

#[test]
fn a_repeated_configuration_changes_nothing() {
    let once = applied(1, &[configure(50, false)]);
    let twice = applied(1, &[configure(50, false), configure(50, false)]);
    assert_eq!(once.fingerprint(), twice.fingerprint());
}

#[test]
fn restored_publishers_are_suspect_until_their_engine_confirms_the_position() {
    let mut log: Vec<_> = (0..6)
        .map(|n| stores(n / 2, u64::from(n % 2), 0..2))
        .collect();
    log.push(configure(50, true));
    let mut state = restored(&applied(50, &log)).expect("restored");

    let mut trust = |command| {
        let cursor = state.apply(&command, &mut Vec::new()).cursor;
        cursor.expect("known").trust
    };

    assert_eq!(trust(events(0, Vec::new())), Trust::Suspect);
    assert_eq!(
        trust(stores(0, 0, 0..2)),
        Trust::Suspect,
        "an older message"
    );
    assert_eq!(trust(stores(0, 1, 0..2)), Trust::Exact, "the newest again");
    assert_eq!(trust(stores(1, 2, 0..2)), Trust::Exact, "the next");
    assert_eq!(trust(stores(2, 3, 0..2)), Trust::Suspect, "one after a gap");
}
