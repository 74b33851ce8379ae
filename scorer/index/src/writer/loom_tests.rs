//! Checks the writer's rules under weak memory order. `docs/contributing/testing.md` has the command.
//!
//! Each model races the real writer with one real reader, and lists all answers that the reader may
//! get. Every listed answer must also occur.
//!
//! The writer reads nothing that a reader writes. So it can run to its end first, without
//! synchronising: loom then gives each of the reader's loads every value that the orderings allow,
//! among the last seven of that atomic. Only a reader that takes a lock needs preemptions.

use std::collections::BTreeSet;
use std::fmt::Debug;
use std::sync::{Arc, Mutex};

use proto_model::{BlockKey, Holder, Medium};

use super::Writer;
use crate::page::PAGE;
use crate::{HolderFilter, IndexLimits, PrefixIndex, Scratch};

const A: Holder = Holder(1);
const B: Holder = Holder(2);
const C: Holder = Holder(3);

/// The blocks that `A`, `B` and `C` match.
type Answer = [u32; 3];

#[test]
fn racing_lookup_sees_first_blocks_in_order() {
    assert_race(
        |_| {},
        |writer| store(writer, A, [1, 2]),
        |index| lookup(index, [1, 2]),
        [[0, 0, 0], [1, 0, 0], [2, 0, 0]],
    );
}

#[test]
fn reused_block_slot_never_matches_its_previous_key() {
    assert_race(
        |writer| {
            store(writer, A, [1, 2]);
            free(writer, A, [2]);
        },
        |writer| {
            store(writer, A, [1, 3]);
            assert_eq!(slot_of(writer, 3), 1);
        },
        |index| lookup(index, [1, 2]),
        [[1, 0, 0]],
    );
}

#[test]
fn racing_lookup_never_sees_a_partial_holder_set() {
    // The writer changes the first group block by block, and the second as a whole.
    for key in [0, 8] {
        assert_race(
            |writer| {
                store(writer, A, 0..16);
                store(writer, A, [100]);
                store(writer, C, [100]);
            },
            |writer| store(writer, B, 0..16),
            move |index| lookup(index, [key]),
            [[1, 0, 0], [1, 1, 0]],
        );
    }
}

#[test]
fn refilled_group_never_matches_its_previous_key_sum() {
    // A lookup finds the first group through the table, and skips over the second.
    for last in [7, 15] {
        assert_race(
            move |writer| {
                store(writer, A, 0..=last);
                free(writer, A, [last]);
            },
            move |writer| {
                store(writer, A, [last - 1, 100]);
                assert_eq!(slot_of(writer, 100), last);
            },
            move |index| lookup(index, 0..=last),
            [[last, 0, 0]],
        );
    }
}

#[test]
fn group_stored_at_once_never_matches_its_previous_key_sum() {
    assert_race(
        |writer| {
            store(writer, A, 0..16);
            free(writer, A, 7..16);
            writer.remove_stale();
        },
        |writer| {
            store(writer, A, (6..8).chain(100..108));
            assert_eq!(slot_of(writer, 100), 8);
        },
        |index| lookup(index, 0..16),
        [[7, 0, 0], [8, 0, 0]],
    );
}

#[test]
fn group_holder_set_does_not_resurrect_a_removed_block() {
    // The writer removes one block of the second group, or the group as a whole.
    for end in [9, 16] {
        assert_race(
            |writer| store(writer, A, 0..16),
            move |writer| remove(writer, A, 7..end),
            |index| {
                let is_removed = lookup(index, [8]) == [0, 0, 0];
                is_removed.then(|| lookup(index, 8..16))
            },
            [None, Some([0, 0, 0])],
        );
    }
}

#[test]
fn reused_block_slot_never_shows_its_previous_holders() {
    assert_race(
        |writer| store(writer, A, [1, 2]),
        |writer| {
            free(writer, A, [2]);
            store(writer, B, [1, 3]);
            assert_eq!(slot_of(writer, 3), 1);
        },
        |index| lookup(index, [1, 3]),
        [[1, 0, 0], [1, 1, 0], [1, 2, 0]],
    );
}

#[test]
fn reused_holder_set_record_adds_no_holder_to_its_previous_block() {
    assert_race(
        |writer| {
            store(writer, A, [1, 2]);
            store(writer, B, [1]);
            writer.begin(C);
        },
        |writer| {
            let record = writer.set_at(0);
            free(writer, B, [1]);
            store(writer, C, [2]);
            assert_eq!(writer.set_at(1), record);
        },
        |index| lookup(index, [1]),
        [[1, 0, 0], [1, 1, 0]],
    );
}

#[test]
fn a_reused_holder_slot_inherits_no_block() {
    assert_race(
        |writer| store(writer, A, [1]),
        |writer| replace_holder(writer, A, B),
        |index| lookup(index, [1]),
        [[0, 0, 0], [1, 0, 0]],
    );
}

#[test]
fn a_candidate_in_a_reused_holder_slot_inherits_no_block() {
    assert_race_with_preemptions(
        2,
        |writer| store(writer, A, [1]),
        |writer| replace_holder(writer, A, B),
        |index| lookup_among(index, [1], Some(&HolderFilter::from([A, B]))),
        [[0, 0, 0], [1, 0, 0]],
    );
}

#[test]
fn racing_lookup_finds_blocks_during_a_page_move() {
    // The first group moves block by block, and the second as a whole.
    for (first, blocks) in [(0, 2), (8, 1), (8, 8)] {
        assert_race(
            |writer| store(writer, A, 0..16),
            move_first_page,
            move |index| lookup(index, first..first + blocks),
            [[blocks, 0, 0]],
        );
    }
}

#[test]
fn racing_holders_query_follows_a_moved_block() {
    assert_race(
        |writer| store(writer, A, [1]),
        move_first_page,
        |index| index.holders(BlockKey(1)).len(),
        [1],
    );
}

#[test]
fn racing_lookup_finds_a_block_moved_after_table_growth() {
    assert_race(
        |writer| store(writer, A, [1]),
        |writer| {
            grow_sub_table_of(writer, 1);
            move_first_page(writer);
        },
        |index| lookup(index, [1]),
        [[1, 0, 0]],
    );
}

/// Asserts that `read` gets exactly the expected answers beside `write`. `prepare` precedes both.
fn assert_race<T: Copy + Debug + Ord + Send + Sync + 'static, const N: usize>(
    prepare: impl Fn(&mut Writer) + Copy + Send + Sync + 'static,
    write: impl Fn(&mut Writer) + Copy + Send + Sync + 'static,
    read: impl Fn(&PrefixIndex) -> T + Copy + Send + Sync + 'static,
    expected: [T; N],
) {
    assert_race_with_preemptions(0, prepare, write, read, expected);
}

fn assert_race_with_preemptions<T: Copy + Debug + Ord + Send + Sync + 'static, const N: usize>(
    preemptions: usize,
    prepare: impl Fn(&mut Writer) + Copy + Send + Sync + 'static,
    write: impl Fn(&mut Writer) + Copy + Send + Sync + 'static,
    read: impl Fn(&PrefixIndex) -> T + Copy + Send + Sync + 'static,
    expected: [T; N],
) {
    let mut model = loom::model::Builder::new();
    model.preemption_bound.get_or_insert(preemptions);
    model.max_branches = 20_000;

    let answers = Arc::new(Mutex::new(BTreeSet::new()));
    let seen = Arc::clone(&answers);
    model.check(move || {
        let execution = spawn(move || {
            let index = Arc::new(PrefixIndex::new(IndexLimits::default()));
            prepare(&mut index.writer.lock());

            let shared = Arc::clone(&index);
            let reader = spawn(move || read(&shared));
            write(&mut index.writer.lock());

            let answer = reader.join().unwrap();
            assert!(
                expected.contains(&answer),
                "got {answer:?}, expected one of {expected:?}"
            );
            answer
        });

        let answer = execution.join().unwrap();
        seen.lock().unwrap().insert(answer);
    });

    assert_eq!(*answers.lock().unwrap(), BTreeSet::from(expected));
}

/// Loom's default stack has only 32 KiB.
fn spawn<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> loom::thread::JoinHandle<T> {
    let thread = loom::thread::Builder::new().stack_size(1 << 16);
    thread.spawn(work).unwrap()
}

fn lookup(index: &PrefixIndex, keys: impl IntoIterator<Item = u32>) -> Answer {
    lookup_among(index, keys, None)
}

fn lookup_among(
    index: &PrefixIndex,
    keys: impl IntoIterator<Item = u32>,
    candidates: Option<&HolderFilter>,
) -> Answer {
    let mut scratch = Scratch::new();
    let matches = index.lookup(&block_keys(keys), &mut scratch, candidates);

    [A, B, C].map(|holder| {
        let own = matches.iter().filter(|matched| matched.holder == holder);
        own.map(|matched| matched.blocks).sum()
    })
}

fn store(writer: &mut Writer, holder: Holder, keys: impl IntoIterator<Item = u32>) {
    writer.begin(holder);
    writer.store(holder_slot(writer, holder), Medium::Gpu, &block_keys(keys));
}

fn remove(writer: &mut Writer, holder: Holder, keys: impl IntoIterator<Item = u32>) {
    writer.remove(holder_slot(writer, holder), Medium::Gpu, &block_keys(keys));
}

/// Removes the keys, and makes their slots and records reusable.
fn free(writer: &mut Writer, holder: Holder, keys: impl IntoIterator<Item = u32>) {
    remove(writer, holder, keys);
    writer.reclaim();
}

fn replace_holder(writer: &mut Writer, old: Holder, new: Holder) {
    let slot = holder_slot(writer, old);
    writer.end(old);
    while writer.run_deferred(PAGE) {}

    writer.begin(new);
    assert_eq!(holder_slot(writer, new), slot);
}

/// The writer would not compact so small an index by itself.
fn move_first_page(writer: &mut Writer) {
    writer.victim = Some((0, 0));
    writer.compact(PAGE, true);
    assert_eq!(writer.arena.retired(), writer.blocks);
}

/// Stores other keys until the key's sub-table is rebuilt.
fn grow_sub_table_of(writer: &mut Writer, key: u32) {
    let old = Arc::clone(&writer.root);
    let sub = old.hash(key.into()).sub;
    let mut neighbours = (100..).filter(|other| old.hash(u64::from(*other)).sub == sub);

    while writer.root.table[sub].len() == old.table[sub].len() {
        store(writer, A, neighbours.next());
    }
}

fn holder_slot(writer: &Writer, holder: Holder) -> u32 {
    writer.holder_slots.slot(holder).unwrap()
}

fn slot_of(writer: &Writer, key: u32) -> u32 {
    let key = BlockKey(key.into());
    writer.find(key, writer.root.hash(key.0)).unwrap().first
}

fn block_keys(keys: impl IntoIterator<Item = u32>) -> Vec<BlockKey> {
    keys.into_iter().map(|key| BlockKey(key.into())).collect()
}
