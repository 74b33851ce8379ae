//! Operators' drains.

use indexer_state::{Restorer, State, StateLimits};
use proto_model::*;

fn configured(rules: Rules) -> State {
    let configuration = Configuration {
        history: HistoryId(7),
        rules,
        blocks: 100,
    };
    let command = Command::Configure {
        configuration,
        is_restored: false,
    };

    let mut state = State::new(StateLimits::default());
    state.apply(&command, &mut Vec::new());
    state
}

fn record(pool: &str, id: usize) -> DrainRecord {
    DrainRecord {
        id: DrainId(id as u64),
        began_at: Timestamp(5),
        cluster: String::new(),
        pool: pool.to_owned(),
        endpoint: DrainedEndpoint::default(),
    }
}

fn apply(state: &mut State, change: DrainChange) -> Vec<Delta> {
    let mut deltas = Vec::new();
    state.apply(&Command::ChangeDrains(change), &mut deltas);
    deltas
}

fn begin(state: &mut State, records: impl IntoIterator<Item = DrainRecord>) -> usize {
    let change = DrainChange {
        ended: Vec::new(),
        begun: records.into_iter().collect(),
    };
    apply(state, change).len()
}

fn end(state: &mut State, id: u64) -> usize {
    let change = DrainChange {
        ended: vec![DrainId(id)],
        begun: Vec::new(),
    };
    apply(state, change).len()
}

fn restored(state: &State) -> State {
    let mut restorer = Restorer::new(StateLimits::default());
    for piece in state.image() {
        restorer.push(piece).expect("in order");
    }
    restorer.finish().expect("complete")
}

#[test]
fn drains_are_ignored_in_an_older_store_format() {
    let mut state = configured(Rules::SECOND);
    assert_eq!(begin(&mut state, [record("a", 1)]), 0);
    assert_eq!(end(&mut state, 2), 0);
    assert!(state.image().eq(configured(Rules::SECOND).image()));
}

#[test]
fn drain_end_before_its_begin_wins_even_after_restore() {
    let mut state = configured(Rules::THIRD);
    assert_eq!(end(&mut state, 1), 0);

    let mut state = restored(&state);
    assert_eq!(begin(&mut state, [record("a", 1)]), 0);
    assert_eq!(begin(&mut state, [record("a", 2)]), 1);
}

#[test]
fn a_full_pool_keeps_its_drains_and_leaves_room_for_other_pools() {
    let share = DrainRecord::PER_POOL_MAX;
    let mut state = configured(Rules::THIRD);
    let fill = |state: &mut State, pool: usize| {
        let ids = (0..=share).map(|number| pool * 10_000 + number);
        begin(state, ids.map(|id| record(&pool.to_string(), id)))
    };

    let taken = [0, 1, 2, 3].map(|pool| fill(&mut state, pool));
    assert_eq!(taken, [share, share, share, 0]);
    assert_eq!(state.view().count(), DrainRecord::PER_STORE_MAX);

    let mut copy = restored(&state);
    assert!(copy.view().eq(state.view()));
    assert_eq!(end(&mut copy, 0), 1);
    assert_eq!(fill(&mut copy, 3), 1);
}

#[test]
fn oversized_drain_record_is_ignored() {
    let mut state = configured(Rules::THIRD);
    let pool = "a".repeat(DrainRecord::TEXT_BYTES_MAX + 1);
    assert_eq!(begin(&mut state, [record(&pool, 1)]), 0);
    assert_eq!(begin(&mut state, [record(&pool[1..], 1)]), 1);
}

#[test]
fn the_ids_of_ended_drains_are_bounded() {
    let mut state = configured(Rules::THIRD);
    for id in 0..5000 {
        end(&mut state, id);
    }

    assert_eq!(begin(&mut state, [record("a", 4999)]), 0);
    assert_eq!(begin(&mut state, [record("a", 0)]), 1);
}

#[test]
fn every_field_of_a_drain_and_its_end_are_in_the_fingerprint() {
    let edits: [fn(&mut DrainRecord); 10] = [
        |_| {},
        |record| record.id = DrainId(2),
        |record| record.began_at = Timestamp(6),
        |record| record.cluster.push('x'),
        |record| record.pool.push('x'),
        |record| record.endpoint.name.push('x'),
        |record| record.endpoint.url.push('x'),
        |record| record.endpoint.address.push('x'),
        |record| record.endpoint.pod_uid.push('x'),
        |record| record.endpoint.listed_by.push('x'),
    ];

    let mut hashes = std::collections::BTreeSet::new();
    for edit in edits {
        let mut state = configured(Rules::THIRD);
        let mut record = record("a", 1);
        edit(&mut record);
        let id = record.id.0;

        begin(&mut state, [record]);
        assert!(hashes.insert(state.fingerprint().expect("configured").hash));
        end(&mut state, id);
        assert!(hashes.insert(state.fingerprint().expect("configured").hash));
    }
}
