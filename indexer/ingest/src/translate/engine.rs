//! What a publisher's messages reveal about its engine, and the key spaces that it uses.

use std::collections::HashMap;
use std::sync::Arc;

use proto_model::{KeySpace, Medium};

use super::hashed::{HashedEvent, HashedMessage, StoreEventAttributes};
use super::models::ModelRules;

/// The most adapters that are kept per publisher. A full table is cleared.
const ADAPTERS: usize = 1024;

/// The most key spaces that are kept per publisher. A full list is cleared.
const SPACES: usize = 256;

#[derive(Debug, Default)]
pub(super) struct ObservedEngineBehavior {
    /// False until a message shows that the engine is SGLang.
    pub(super) is_sglang: bool,
    /// Only vLLM names the kinds of its groups. That outweighs a tier with one of SGLang's names.
    names_kinds: bool,
    /// Whether a block's hash covers only its own tokens, so that the block's prefix is unknown.
    pub(super) unchained: bool,
    newest: Option<u64>,
    adapters: HashMap<i64, Box<str>>,
    replaced: bool,
}

impl ObservedEngineBehavior {
    /// For an engine that has taken over another engine's address.
    pub(super) fn replacement() -> Self {
        Self {
            replaced: true,
            ..Self::default()
        }
    }

    pub(super) fn follow(&mut self, sequence: u64, message: &HashedMessage) {
        self.names_kinds =
            (self.names_kinds && sequence > 0) || message.events.iter().any(names_gpu_kind);
        self.is_sglang = (self.is_sglang || message.by_sglang) && !self.names_kinds;
        self.unchained = message.unchained.unwrap_or(self.unchained);

        // An engine whose sequences start over may also renumber its adapters.
        if self.newest.is_some_and(|newest| newest >= sequence) {
            self.adapters.clear();
        }
        self.newest = Some(sequence);
    }

    /// An engine never reuses an adapter id, so a second name for an id reveals another engine.
    pub(super) fn note_adapter(&mut self, number: i64, name: &str) {
        let known = self.adapters.get(&number);
        if known.is_some_and(|known| **known == *name) {
            return;
        }

        self.replaced |= known.is_some();
        if known.is_some() || self.adapters.len() >= ADAPTERS {
            self.adapters.clear();
        }
        self.adapters.insert(number, name.into());
    }

    /// Whether another engine was detected since the last call.
    pub(super) fn take_replaced(&mut self) -> bool {
        std::mem::take(&mut self.replaced)
    }
}

fn names_gpu_kind(event: &HashedEvent) -> bool {
    let HashedEvent::Stored(store) = event else {
        return false;
    };
    store.kind.medium == Medium::Gpu && store.kind.group.kind.is_some()
}

/// Interns the key spaces of one publisher, so that its messages share them.
#[derive(Debug, Default)]
pub(super) struct KeySpaceInterner {
    known: Vec<(StoreEventAttributes, Arc<KeySpace>)>,
}

impl KeySpaceInterner {
    /// The key space of a store event. Every call must pass the same model.
    pub(super) fn of(&mut self, model: &ModelRules, kind: &StoreEventAttributes) -> Arc<KeySpace> {
        let same = |other: &StoreEventAttributes| {
            other.block_size == kind.block_size
                && other.extras == kind.extras
                && other.lora_id == kind.lora_id
                && other.lora_name == kind.lora_name
        };
        if let Some((_, space)) = self.known.iter().find(|(other, _)| same(other)) {
            return Arc::clone(space);
        }

        if self.known.len() >= SPACES {
            self.known.clear();
        }
        let lora = model.adapter(kind.lora_name.as_deref(), kind.lora_id);
        let space = KeySpace {
            profile: model.profile,
            model: model.name.to_string(),
            lora: lora.map(|lora| lora.name),
            block_size: kind.block_size,
            extras: kind.extras,
        };

        // Events may name one adapter in several ways, which must share a key space.
        let space = match self.known.iter().find(|(_, known)| **known == space) {
            Some((_, equal)) => Arc::clone(equal),
            None => Arc::new(space),
        };
        self.known.push((kind.clone(), Arc::clone(&space)));
        space
    }
}
