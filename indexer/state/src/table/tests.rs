use proto_model::EngineHash;

use super::*;
use crate::slot_index::mix;

fn block(number: u64) -> Block {
    Block {
        hash: number,
        key: mix(number),
    }
}

/// Stores a chain of blocks on the GPU, whose hashes are the numbers.
fn store(table: &mut BlockTable, mut parent: Option<u64>, numbers: std::ops::Range<u64>) {
    let blocks: Vec<Block> = numbers.map(block).collect();
    let mut following = blocks.len();
    for blocks in blocks.chunks(PREFETCHED_BLOCKS) {
        following -= blocks.len();
        let added = table.add_stretch(Stretch {
            blocks,
            parent: parent.and_then(|hash| table.find(hash)),
            space: 0,
            medium: Medium::Gpu,
            following,
        });
        assert_eq!(added, blocks.len());
        parent = blocks.last().map(|block| block.hash);
    }
}

fn remove(table: &mut BlockTable, numbers: impl Iterator<Item = u64>) {
    let hashes: Vec<EngineHash> = numbers.map(EngineHash).collect();
    let removed = table.remove_stretch(&hashes, Medium::Gpu, |_| true, |_| {});
    assert_eq!(removed, hashes.len());
}

fn bytes_per_block(table: &BlockTable) -> usize {
    (table.bytes() + table.index.bytes()) / table.len()
}

#[test]
fn long_block_chain_needs_one_hash_table_entry_per_63_blocks() {
    let mut table = BlockTable::default();
    store(&mut table, None, 0..6300);

    assert_eq!(table.index.by_key.len(), 100);
    assert!(bytes_per_block(&table) <= 25);
}

#[test]
fn interleaved_chains_are_stored_in_contiguous_runs() {
    let mut table = BlockTable::default();
    for step in 0..50 {
        for reply in 0..20 {
            let number = 1000 * reply + step;
            let parent = (step > 0).then(|| number - 1);
            store(&mut table, parent, number..number + 1);
        }
    }

    // The first block of each reply lies in a mixed run, and the second one begins a run.
    assert!(table.index.by_key.len() <= 2 * 20);
}

#[test]
fn block_table_stays_compact_with_many_short_chains() {
    let mut table = BlockTable::default();
    for first in (0..20_000).step_by(4) {
        store(&mut table, None, first..first + 1);
        store(&mut table, None, first + 1..first + 2);
        store(&mut table, Some(first), first + 2..first + 3);
    }

    assert!(bytes_per_block(&table) <= 48);
}

#[test]
fn block_table_stays_compact_when_only_the_first_block_of_each_chain_remains() {
    let mut table = BlockTable::default();
    for first in (0..400_000).step_by(63) {
        store(&mut table, None, first..first + 63);
        remove(&mut table, (first + 1..first + 63).rev());
    }

    assert!(bytes_per_block(&table) <= 50);
    assert!(table.ids().all(|id| table.find(table.hash(id)) == Some(id)));
}

#[test]
fn only_an_append_copies_blocks_that_a_clone_shares() {
    let mut table = BlockTable::default();
    store(&mut table, None, 0..1000);
    let snapshot = table.clone();

    store(&mut table, Some(999), 1000..1002);
    remove(&mut table, (100..110).chain(500..510));

    let is_copied = |(number, run): &(RunNumber, &BlockRunWithMasks)| {
        !run.shares_blocks_with(&table.runs[*number])
    };
    assert_eq!(snapshot.runs.iter().filter(is_copied).count(), 1);
}

/// The module `index` explains why such a collision goes unnoticed.
#[test]
fn a_key_that_collides_with_a_linked_block_leaves_the_table_sound() {
    for first_removed in 0..4 {
        let mut table = BlockTable::default();
        store(&mut table, None, 0..2);
        for hash in 2..4 {
            let key = block(1).key;
            let id = table.insert(Block { hash, key }, None, 0);
            table.add_copy(id, 0, Medium::Gpu);
            table.set_member(id, Medium::Gpu, true);
        }

        for hash in (first_removed..4).chain(0..first_removed) {
            let id = table.find(hash).expect("held");
            table.set_copies(id, 0, Medium::Gpu, 0);
            table.set_member(id, Medium::Gpu, false);
            table.release_and_tidy(id);
            table.put_index(None);
        }
        assert_eq!((table.len(), table.members(Medium::Gpu)), (0, 0));
    }
}
