//! Records which engines operators have drained, and the ids of the drains that ended last.
//!
//! A writer repeats a command whose outcome it does not know, and Redis' writers repeat lost
//! batches in any order. The ids of ended drains keep such a command from draining an engine again.
//!
//! A record beyond a limit is left out, and never displaces another one. Its writer notices that
//! when it reads the drains.

use std::collections::{BTreeMap, VecDeque};

use proto_model::{Delta, DrainChange, DrainId, DrainRecord};

/// How many ids of ended drains are kept.
const ENDED_MAX: usize = 4096;

#[derive(Debug, Clone, Default)]
pub(crate) struct StoredDrains {
    pub(crate) in_force: BTreeMap<DrainId, DrainRecord>,
    /// Oldest first.
    pub(crate) ended: VecDeque<DrainId>,
}

impl StoredDrains {
    pub(crate) fn apply(&mut self, change: &DrainChange, deltas: &mut Vec<Delta>) {
        for &id in &change.ended {
            if self.in_force.remove(&id).is_some() {
                deltas.push(Delta::DrainEnded { id });
            }
            self.remember_end(id);
        }

        for record in &change.begun {
            if self.is_new(record.id) && self.has_room_for(record) {
                self.in_force.insert(record.id, record.clone());
                deltas.push(Delta::DrainBegan(Box::new(record.clone())));
            }
        }
    }

    fn remember_end(&mut self, id: DrainId) {
        if self.ended.contains(&id) {
            return;
        }

        if self.ended.len() >= ENDED_MAX {
            self.ended.pop_front();
        }
        self.ended.push_back(id);
    }

    fn is_new(&self, id: DrainId) -> bool {
        !self.in_force.contains_key(&id) && !self.ended.contains(&id)
    }

    fn has_room_for(&self, record: &DrainRecord) -> bool {
        let of_same_pool = self
            .in_force
            .values()
            .filter(|other| other.pool == record.pool && other.cluster == record.cluster);

        record.text_bytes() <= DrainRecord::TEXT_BYTES_MAX
            && self.in_force.len() < DrainRecord::PER_STORE_MAX
            && of_same_pool.count() < DrainRecord::PER_POOL_MAX
    }
}
