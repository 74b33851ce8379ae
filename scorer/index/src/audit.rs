//! Checks, in tests, that the writer's counters agree with the shared structures.

use hashbrown::HashMap;

use crate::intern;
use crate::lanes;
use crate::lanes::{DecodedHolderSet, HolderSetId};
use crate::page::PAGE;
use crate::shared::IndexRoot;

/// Checks all slots and the table. Returns the number of blocks, and the memberships of live
/// holders by slot.
pub(crate) fn audit(root: &IndexRoot) -> (usize, HashMap<u32, u64>) {
    let mut blocks = 0;
    let mut references = HashMap::new();
    for (number, page) in root.pages.iter().enumerate() {
        let Some(page) = page.get() else { continue };
        page.audit(&root.checksum);
        for offset in 0..PAGE {
            let set = page.set(offset);
            if set == HolderSetId::EMPTY {
                continue;
            }

            blocks += 1;
            let found = root
                .find(page.key(offset))
                .expect("whole")
                .expect("in the table");
            assert!(
                std::ptr::eq(found.page, &**page) && found.offset == offset,
                "page {number}"
            );
            *references.entry(set).or_insert(0_u64) += 1;
        }
    }

    let mut memberships = HashMap::new();
    for (set, count) in &references {
        if let DecodedHolderSet::Record(record) = set.view() {
            let references = intern::references(root, record);
            assert_eq!(references, *count, "references to {record}");
        }

        let mut lanes = Vec::new();
        root.read_set(*set, &mut lanes).expect("exists");
        assert!(lanes.is_sorted_by(|a, b| lanes::head(*a) < lanes::head(*b)));
        assert!(lanes.iter().all(|lane| lane & lanes::SLOTS != 0));
        for slot in lanes.into_iter().flat_map(lanes::members) {
            if root.holder(slot).is_some() {
                *memberships.entry(slot).or_default() += count;
            }
        }
    }

    let entries: usize = root.table.iter().map(|table| table.taken().count()).sum();
    assert_eq!(entries, blocks, "every entry has a block");
    (blocks, memberships)
}
