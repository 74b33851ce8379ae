//! Hybrid models: groups with smaller blocks than full attention, and partial blocks (tails).
//!
//! Whole blocks have 16 tokens, others 4. A two-digit hash names a small block by its position: 32
//! is the second quarter of block 3. The last quarter has the hash of the whole block.

use proptest::collection::vec;
use proptest::prelude::*;

use super::*;

const WINDOW: CacheGroup = CacheGroup {
    number: 2,
    needs: GroupNeeds::Window(9),
};
const STATE: CacheGroup = CacheGroup {
    number: STATES,
    needs: GroupNeeds::State,
};

/// The index of [`small`] among a command's spaces.
const SMALL: u16 = 4;

fn sized(block_size: u32) -> KeySpace {
    KeySpace {
        block_size,
        ..space(0)
    }
}

fn small() -> KeySpace {
    sized(4)
}

fn all_spaces() -> Vec<KeySpace> {
    [spaces(), vec![small(), sized(24), sized(0)]].concat()
}

fn blocks(hashes: &[u64]) -> Vec<StoredBlock> {
    hashes.iter().map(|hash| block(*hash, *hash)).collect()
}

fn in_group(group: CacheGroup, parent: Option<u64>, skipped: &[u64], hashes: &[u64]) -> Change {
    Change::StoredInGroup(Box::new(GroupBlocksStored {
        space: SMALL,
        group,
        parent: parent.map(EngineHash),
        skipped: skipped.iter().copied().map(LocalHash).collect(),
        blocks: blocks(hashes),
        placement: Placement::Stated,
    }))
}

fn full(space: u16, group: u16, parent: Option<u64>, hashes: &[u64]) -> Change {
    Change::Stored {
        space,
        medium: Medium::Gpu,
        group,
        parent: parent.map(EngineHash),
        blocks: blocks(hashes),
    }
}

fn tail(parent: Option<u64>, hash: u64) -> [Change; 2] {
    [
        full(SMALL, 0, parent, &[hash]),
        in_group(STATE, parent, &[], &[hash]),
    ]
}

fn whole_blocks(hashes: &[u64]) -> [Change; 2] {
    let no_states = Change::StoredByHash {
        medium: Medium::Gpu,
        group: STATES,
        space: 3,
        hashes: Vec::new(),
    };
    [chain(None, hashes), no_states]
}

fn evicted(group: u16, hashes: &[u64]) -> Change {
    Change::Removed {
        medium: Medium::Gpu,
        group,
        hashes: hashes.iter().copied().map(EngineHash).collect(),
    }
}

/// The inner key after these whole and small blocks.
fn inner_key(locals: &[u64]) -> BlockKey {
    small().scope().key(space(0).scope().chain(key(locals)))
}

impl Bench {
    fn publish(&mut self, changes: impl Into<Vec<Change>>) {
        self.send_in(all_spaces(), changes.into());
    }

    fn has_inner(&self, group: u16, locals: &[u64]) -> bool {
        self.holds(Medium::Gpu, inner_marker_key(group, inner_key(locals)))
    }

    fn place(&mut self, blocks: &[(u64, BlockKey)]) {
        let scope = small().scope();
        self.apply(&Command::Answer(Ancestry {
            publisher: publisher(0),
            scope,
            keys: blocks.iter().map(|(_, key)| *key).collect(),
            hashes: blocks
                .iter()
                .map(|(hash, _)| scope.inner_name(EngineHash(*hash)))
                .collect(),
        }));
    }

    fn assert_nothing_was_missed(&self) {
        assert_eq!(self.cursor().map(|cursor| cursor.trust), Some(Trust::Exact));
        assert_eq!(self.state.stats().parked, 0);
        assert!(
            !self
                .state
                .view()
                .any(|delta| matches!(delta, Delta::Learning { .. }))
        );
    }
}

#[test]
fn sliding_window_keys_chain_from_the_last_full_block_and_ignore_partial_blocks() {
    let mut bench = Bench::cold();
    bench.publish([
        chain(None, &[1, 2]),
        full(SMALL, 0, Some(8), &[9]),
        in_group(WINDOW, Some(1), &[21, 22], &[23, 2]),
    ]);
    assert!(bench.has_inner(WINDOW.number, &[1, 21, 22, 23]));
    assert!(bench.asked().is_empty());

    bench.publish([evicted(WINDOW.number, &[23]), evicted(0, &[9])]);
    assert!(!bench.has_inner(WINDOW.number, &[1, 21, 22, 23]));
    bench.assert_nothing_was_missed();
}

#[test]
fn partial_block_is_indexed_by_ancestry_without_a_revalidation() {
    let mut bench = Bench::cold();
    bench.publish([whole_blocks(&[1, 2]), tail(Some(31), 32)].concat());
    assert_eq!(bench.asked().len(), 1);
    bench.assert_nothing_was_missed();

    let prompt = [1, 2, 31, 32];
    bench.place(&[(32, inner_key(&prompt))]);
    assert!(bench.has_inner(0, &prompt) && bench.has_inner(STATES, &prompt));

    bench.publish([evicted(0, &[32])]);
    assert!(!bench.has_inner(0, &prompt) && bench.has_inner(STATES, &prompt));
    bench.assert_nothing_was_missed();
}

#[test]
fn ancestry_answer_does_not_restore_an_evicted_partial_block() {
    let mut bench = Bench::cold();
    bench.publish([whole_blocks(&[1, 2]), tail(Some(31), 32)].concat());
    bench.publish([evicted(0, &[32]), evicted(STATES, &[32])]);
    assert!(bench.asked().is_empty());

    bench.place(&[(32, inner_key(&[1, 2, 31, 32]))]);
    assert!(!bench.has_inner(STATES, &[1, 2, 31, 32]));
}

#[test]
fn partial_blocks_stored_before_the_first_full_block_are_indexed() {
    let mut bench = Bench::cold();
    bench.publish(tail(None, 11));
    bench.publish(tail(Some(21), 22));
    bench.publish(whole_blocks(&[1, 2]));
    bench.place(&[(22, inner_key(&[21, 22]))]);

    for group in [0, STATES] {
        assert!(bench.has_inner(group, &[11]) && bench.has_inner(group, &[21, 22]));
    }
    assert_eq!(bench.matched(&[1, 2]), 2);
    assert!(!bench.replica.spaces[&publisher(0)].contains(&small()));
    bench.assert_nothing_was_missed();
}

#[test]
fn sliding_window_of_a_warm_engine_is_learned_despite_a_group_exclusion() {
    // Two prompts, `a b c` and `a branch`. `a1` is the first quarter of block `a`.
    let [a, b, c, branch] = [1_u64, 2, 3, 4];
    let [a1, a2, a3] = [11_u64, 12, 13];
    let [c1, c2, c3] = [31_u64, 32, 33];

    // Both prompts hit `a`, whose events were missed.
    let mut bench = Bench::warm();
    bench.publish([
        chain(Some(a), &[b, c]),
        in_group(WINDOW, Some(b), &[], &[c1, c2, c3, c]),
    ]);
    bench.publish([
        Change::GroupExcluded {
            group: WINDOW.number,
        },
        chain(Some(a), &[branch]),
    ]);

    // A scorer supplies `a`, the window that ends with `a`, and the position of `c1`.
    bench.answer(&[a]);
    bench.place(&[(a3, inner_key(&[a1, a2, a3])), (a, AT_BLOCK_END)]);
    bench.place(&[(c1, inner_key(&[a, b, c1]))]);

    // The windows at the ends of `a` and `c` are indexed.
    assert!(bench.has_inner(WINDOW.number, &[a1, a2, a3]));
    assert!(bench.has_inner(WINDOW.number, &[a, b, c1, c2, c3]));
    for prompt in [&[a][..], &[a, b, c]] {
        let marker = space(0).marker_key(space(0).scope(), WINDOW.number, key(prompt));
        assert!(bench.holds(Medium::Gpu, marker));
    }
    assert!(bench.asked().is_empty());
}

#[test]
fn cache_group_omitted_by_an_older_format_is_recognized_at_its_next_event() {
    let changes = vec![
        chain(None, &[1, 2]),
        in_group(WINDOW, Some(1), &[21, 22], &[23, 2]),
    ];

    // Stored logs have such a group by its hashes, which were left out, and with unknown needs.
    let group = CacheGroup {
        needs: GroupNeeds::Unknown,
        ..WINDOW
    };
    let mut spaces = all_spaces();
    let omitted = Change::StoredByHash {
        medium: Medium::Gpu,
        group: group.number,
        space: spaces.len() as u16,
        hashes: Vec::new(),
    };
    spaces.push(spaces[0].of_group(group));
    let stored = Command::Events(EventsCommand {
        publisher: publisher(0),
        model: "m".to_owned(),
        spaces,
        messages: vec![message(0, 1, vec![changes[0].clone(), omitted])],
    });

    let is_unknown = |bench: &Bench| {
        CacheLayout::of(&bench.replica.spaces[&publisher(0)]).has(GroupNeeds::Unknown)
    };
    let mut bench = Bench::cold();
    bench.apply(&stored);
    assert!(is_unknown(&bench));

    bench.publish(changes);
    assert!(!is_unknown(&bench));
    assert_eq!(
        bench.cursor().map(|cursor| cursor.trust),
        Some(Trust::Partial)
    );
}

#[test]
fn sliding_window_blocks_of_a_warm_engine_without_full_attention_are_learned() {
    let mut bench = Bench::warm();
    bench.publish([in_group(WINDOW, Some(2), &[], &[3, 4])]);
    bench.publish([in_group(WINDOW, Some(2), &[], &[5, 6])]);

    bench.place(&[
        (1, inner_key(&[1])),
        (2, inner_key(&[1, 2])),
        (5, inner_key(&[1, 2, 5])),
    ]);
    for prompt in [&[1][..], &[1, 2], &[1, 2, 5, 6]] {
        assert!(bench.has_inner(WINDOW.number, prompt), "{prompt:?}");
    }
}

#[test]
fn ancestry_answer_indexes_descendants_of_an_evicted_block_on_gpu_and_cpu() {
    let mut bench = Bench::cold();
    let on_cpu = Change::StoredByHash {
        medium: Medium::Cpu,
        group: STATES,
        space: 3,
        hashes: vec![EngineHash(3)],
    };
    bench.publish([in_group(STATE, Some(1), &[], &[2, 3]), on_cpu]);
    bench.publish([evicted(STATES, &[2])]);

    bench.place(&[(2, inner_key(&[1, 2]))]);
    assert!(!bench.has_inner(STATES, &[1, 2]) && bench.has_inner(STATES, &[1, 2, 3]));
    assert!(bench.holds(Medium::Cpu, inner_marker_key(STATES, inner_key(&[1, 2, 3]))));
    bench.assert_nothing_was_missed();
}

#[test]
fn block_size_detection_is_not_misled_by_one_partial_or_odd_sized_block() {
    let mut bench = Bench::cold();
    bench.publish([chain(None, &[1])]);
    bench.publish(tail(None, 11));
    bench.publish(whole_blocks(&[2, 3]));
    assert_eq!(bench.matched(&[1]), 1);

    bench.publish([full(SMALL + 1, 0, None, &[9])]);
    bench.publish(whole_blocks(&[4, 5, 6]));
    assert_eq!(bench.matched(&[4, 5, 6]), 3);
}

#[test]
fn sliding_window_key_spaces_of_evicted_adapters_are_freed() {
    let mut bench = Bench::with(StateLimits {
        spaces_per_publisher: 8,
        ..learning_limits()
    });

    for number in 0..10 {
        let mut spaces = all_spaces();
        for index in [0, usize::from(SMALL)] {
            spaces[index].lora = Some(number.to_string());
        }

        bench.send_in(
            spaces,
            vec![
                chain(None, &[1]),
                in_group(WINDOW, None, &[11, 12], &[13, 1]),
            ],
        );
        bench.publish([evicted(0, &[1]), evicted(WINDOW.number, &[13, 1])]);
    }

    bench.assert_nothing_was_missed();
}

fn any_change() -> impl Strategy<Value = Change> {
    let space = prop_oneof![4 => Just(0), 4 => Just(SMALL), 1 => 0..7_u16];
    let store = (space, proptest::option::of(0..8_u64), vec(0..8_u64, 1..4));
    (0..12, store).prop_map(|(kind, (space, parent, hashes))| match kind {
        0..=2 => full(space, 0, parent, &hashes),
        3 => full(space, 1, parent, &hashes),
        4 => in_group(WINDOW, parent, &[], &hashes),
        5 => in_group(STATE, parent, &[1], &hashes),
        6 | 7 => Change::StoredInGroup(Box::new(GroupBlocksStored {
            space,
            group: STATE,
            parent: parent.map(EngineHash),
            skipped: Vec::new(),
            blocks: blocks(&hashes),
            placement: Placement::Inferred { span: 4 },
        })),
        8 => evicted(0, &hashes),
        9 => evicted(WINDOW.number, &hashes),
        10 => evicted(STATES, &hashes),
        _ => Change::Unreadable,
    })
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 64, ..ProptestConfig::default() })]

    #[test]
    fn state_replicas_and_readers_agree_on_random_cache_layouts(steps in vec((vec(any_change(), 1..4), 0..8_u64), 1..20)) {
        let mut bench = Bench::cold();
        for (changes, hash) in steps {
            bench.publish(changes);
            bench.answer(&[hash]);
            bench.place(&[(hash / 2, AT_BLOCK_END), (hash, inner_key(&[hash]))]);
        }
    }
}
