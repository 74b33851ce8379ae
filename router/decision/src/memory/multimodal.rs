//! Which engines have received a picture, a sound or a video that has a `uuid`.
//!
//! vLLM lets a later request name such an item without its data. Any other engine refuses that request,
//! so this is a filter and not a cost. No event tells when an engine evicts an item. The client then sends
//! the data again, which is why the newest recipient comes first.
//!
//! The pickers of a pool share this memory, and it ends when the last picker stops.

use std::mem::take;
use std::sync::Arc;

use parking_lot::Mutex;
use pool_monitor::EngineId;
use quick_cache::unsync::Cache;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::RouteRequest;
use crate::hash::MultimodalItemHash;
use crate::request::ParsedRequest;
use crate::updates::UpdateNotifier;

/// Clients choose the uuids, so their number needs a limit. It also limits one update.
const ITEMS_MAX: usize = 16_384;

/// The engines that are remembered for one item.
const RECIPIENTS_MAX: usize = 4;

/// Hashes of the uuids in a request. Two tenants may use one uuid for different items.
#[derive(Default)]
pub(crate) struct MultimodalItemIds {
    pub(crate) with_data: Vec<MultimodalItemHash>,
    pub(crate) omitted: Vec<MultimodalItemHash>,
}

impl MultimodalItemIds {
    pub(crate) fn of(route: &RouteRequest, request: &ParsedRequest<'_>) -> Self {
        let mut ids = Self::default();
        let Some((body, fields)) = request.text() else {
            return ids;
        };

        for item in &fields.named_multimodal_items {
            let id = MultimodalItemHash(xxh3_64_with_seed(
                &body[item.uuid.clone()],
                route.tenant().0,
            ));
            if item.has_data {
                ids.with_data.push(id);
            } else {
                ids.omitted.push(id);
            }
        }
        ids
    }
}

/// An item's id, and the `candidate_id` of an engine that has received it.
pub(crate) type MultimodalReceipt = (MultimodalItemHash, EngineId);

pub(crate) struct MultimodalItemLocations {
    /// The newest first.
    recipients: Mutex<Cache<MultimodalItemHash, Vec<EngineId>>>,
    /// The receipts that other pickers have yet to hear of.
    unsent: Mutex<Vec<MultimodalReceipt>>,
    notifier: Arc<UpdateNotifier>,
}

impl MultimodalItemLocations {
    pub(super) fn new(notifier: Arc<UpdateNotifier>) -> Arc<Self> {
        Arc::new(Self {
            recipients: Mutex::new(Cache::new(ITEMS_MAX)),
            unsent: Mutex::default(),
            notifier,
        })
    }

    pub(crate) fn holders(&self, ids: &[MultimodalItemHash]) -> EnginesWithOmittedItems {
        let recipients_of = |id: &MultimodalItemHash| self.recipients.lock().get(id).cloned();
        EnginesWithOmittedItems(ids.iter().filter_map(recipients_of).collect())
    }

    /// `None` without items.
    pub(crate) fn pending(
        self: &Arc<Self>,
        ids: Vec<MultimodalItemHash>,
    ) -> Option<Box<PendingMultimodalItems>> {
        if ids.is_empty() {
            return None;
        }

        let memory = Arc::clone(self);
        Some(Box::new(PendingMultimodalItems { memory, ids }))
    }

    /// Returns whether the receipt is new. A chat repeats its items in every turn.
    pub(crate) fn add(&self, (id, engine): MultimodalReceipt) -> bool {
        let mut cache = self.recipients.lock();
        let mut recipients = cache.get(&id).cloned().unwrap_or_default();
        if recipients.first() == Some(&engine) {
            return false;
        }

        recipients.retain(|earlier| *earlier != engine);
        recipients.truncate(RECIPIENTS_MAX - 1);
        recipients.insert(0, engine);
        cache.insert(id, recipients);
        true
    }

    pub(crate) fn contains(&self, id: MultimodalItemHash) -> bool {
        self.recipients.lock().peek(&id).is_some()
    }

    pub(crate) fn take_unsent(&self) -> Vec<MultimodalReceipt> {
        take(&mut *self.unsent.lock())
    }

    /// Of each item, the oldest receipt comes first.
    pub(crate) fn receipts(&self) -> Vec<MultimodalReceipt> {
        let cache = self.recipients.lock();
        let mut receipts = Vec::new();
        for (id, recipients) in cache.iter() {
            if receipts.len() >= ITEMS_MAX {
                break;
            }
            receipts.extend(recipients.iter().rev().map(|engine| (*id, *engine)));
        }
        receipts
    }
}

/// Items on their way to an engine.
pub(crate) struct PendingMultimodalItems {
    memory: Arc<MultimodalItemLocations>,
    ids: Vec<MultimodalItemHash>,
}

impl PendingMultimodalItems {
    pub(super) fn received_by(&self, engine: EngineId) {
        for &id in &self.ids {
            if !self.memory.add((id, engine)) {
                continue;
            }

            let mut unsent = self.memory.unsent.lock();
            if unsent.len() < ITEMS_MAX {
                unsent.push((id, engine));
                self.memory.notifier.notify();
            }
        }
    }
}

/// The recipients of each known item that one request omits.
#[derive(Default)]
pub(crate) struct EnginesWithOmittedItems(Vec<Vec<EngineId>>);

/// The less, the more likely an engine has all items of a request.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct MissingItemRisk {
    pub(crate) missing: usize,
    later_recipients: usize,
}

impl EnginesWithOmittedItems {
    /// An engine that has all items is among the first.
    pub(crate) fn engines(&self) -> impl Iterator<Item = EngineId> {
        self.0.iter().flatten().copied()
    }

    pub(crate) fn distance(&self, engine: EngineId) -> MissingItemRisk {
        let mut distance = MissingItemRisk::default();
        for recipients in &self.0 {
            match recipients.iter().position(|recipient| *recipient == engine) {
                Some(position) => distance.later_recipients += position,
                None => distance.missing += 1,
            }
        }
        distance
    }
}
