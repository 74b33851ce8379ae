//! Changes of the GPU's cache that a simulation chooses itself. Each is one message, and returns its
//! sequence. A block stays until the script removes it, and its engine hash is its key.

use std::rc::Rc;

use proto_model::{BlockKey, EngineHash, Medium};

use super::Engine;
use super::cache::{Block, Cache};
use super::wire::{Event, StoredRun};
use crate::simulation::request::Request;

impl Engine {
    /// How many of the request's blocks are held, from the first.
    pub(crate) fn held_blocks(&self, request: &Request) -> usize {
        request
            .keys
            .partition_point(|key| self.holds(Medium::Gpu, *key))
    }

    /// Stores the blocks that are missing. If there are none, the event is an empty store.
    pub(crate) fn store_missing(&mut self, request: &Rc<Request>) -> usize {
        let (held, missing) = request.keys.split_at(self.held_blocks(request));
        for key in missing {
            self.gpu.insert(block(*key));
            self.current.added.push((Medium::Gpu, *key));
        }

        self.current.events.push(Event::Stored(StoredRun {
            medium: Medium::Gpu,
            group: 0,
            request: Rc::clone(request),
            blocks: held.len()..request.keys.len(),
            parent: held.last().map(|key| block(*key).hash),
            hashes: missing.iter().map(|key| block(*key).hash).collect(),
        }));
        self.publish()
    }

    /// Evicts the last of the request's blocks that is held.
    pub(crate) fn evict_last(&mut self, request: &Request) -> usize {
        let key = request.keys[self.held_blocks(request) - 1];
        self.gpu.remove(key);
        self.current.note_eviction(Medium::Gpu, block(key));
        self.publish()
    }

    pub(crate) fn clear(&mut self) -> usize {
        self.current
            .evicted
            .extend(self.gpu.keys().map(|key| (Medium::Gpu, key)));
        self.gpu = Cache::new(self.gpu.capacity);
        self.current.events.push(Event::Cleared);
        self.publish()
    }
}

fn block(key: BlockKey) -> Block {
    Block {
        key,
        hash: EngineHash(key.0),
        group: 0,
    }
}
