//! A publisher's state as the live state and its snapshots share it.

use std::ops::Deref;
use std::sync::Arc;

use crate::publisher::PublisherState;
use crate::table::TableIndex;

/// A clone costs one pointer, and has no index.
///
/// The table's index lies outside the shared part, so it stays with the original and is never
/// copied. The first change after a clone copies a pointer for each page of runs.
/// A publisher's routes, and the indexes of its parked copies, are copied whole at that change.
#[derive(Debug)]
pub(crate) struct CopyOnWritePublisher {
    state: Arc<PublisherState>,
    /// `None` in a clone. If a clone is changed, it builds its own.
    index: Option<TableIndex>,
}

impl CopyOnWritePublisher {
    pub(crate) fn new(mut state: PublisherState) -> Self {
        let index = state.table.take_index();
        Self {
            state: Arc::new(state),
            index: Some(index),
        }
    }

    /// The table can be searched and changed only within `change`.
    #[inline]
    pub(crate) fn change<T>(&mut self, change: impl FnOnce(&mut PublisherState) -> T) -> T {
        let state = Arc::make_mut(&mut self.state);
        state.table.put_index(self.index.take());
        let result = change(state);
        self.index = Some(state.table.take_index());
        result
    }

    pub(crate) fn table_bytes(&self) -> usize {
        self.state.table.bytes() + self.index.as_ref().map_or(0, TableIndex::bytes)
    }
}

impl Clone for CopyOnWritePublisher {
    fn clone(&self) -> Self {
        Self {
            state: Arc::clone(&self.state),
            index: None,
        }
    }
}

impl Deref for CopyOnWritePublisher {
    type Target = PublisherState;

    fn deref(&self) -> &PublisherState {
        &self.state
    }
}
