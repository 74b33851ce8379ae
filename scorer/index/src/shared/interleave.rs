//! Lets a test do the writer's part of a race between two of a reader's steps.

use std::cell::RefCell;
use std::sync::Arc;

use proto_model::{Medium, MediumSet};

use super::Core;
use crate::lanes::SetId;
use crate::page::Page;

type Action = Box<dyn FnOnce(&Core)>;

thread_local! {
    static NEXT: RefCell<Option<Action>> = const { RefCell::new(None) };
}

/// Runs `action` once, after this thread's next lookup has read a table entry.
fn once(action: impl FnOnce(&Core) + 'static) {
    NEXT.set(Some(Box::new(action)));
}

/// Called between the read of a table entry and the read of its slot.
pub(super) fn now(core: &Core) {
    if let Some(action) = NEXT.take() {
        action(core);
    }
}

#[test]
fn a_block_that_moves_between_entry_and_slot_is_followed() {
    let core = Core::new(7);
    assert!(
        core.pages[0]
            .set(Arc::new(Page::new(&core.checksum)))
            .is_ok()
    );
    let key = 42;
    let set = SetId::one(3, MediumSet::EMPTY.with(Medium::Gpu));
    let hash = core.hash(key);
    let put = move |core: &Core, slot: u32| {
        let (page, offset) = core.page(slot).expect("just set");
        page.put(offset, key, set, &core.checksum);
    };
    put(&core, 10);
    core.table[hash.sub].insert(hash.tag, 10);
    let position = core.table[hash.sub]
        .find(hash.tag, |_| true)
        .expect("just added");

    once(move |core| {
        put(core, 20);
        core.table[hash.sub].set_slot(position, 20);
        let (page, offset) = core.page(10).expect("just set");
        page.put_set(offset, SetId::EMPTY);
    });

    let found = core.find(key).expect("whole").expect("held all the time");
    assert_eq!((found.offset, found.set), (20, set));
}
