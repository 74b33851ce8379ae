//! The replica's directory of publishers, which are the engines or ranks that send KV events. It
//! has each publisher's leases and its numbers in the index (its holders), and the key spaces of
//! every model.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use hashbrown::HashMap;
use proto_model::{
    CacheFillTracker, CacheLayout, Delta, Endpoint, Extras, FillSample, Holder, IngestorId,
    KeySpace, Learning, Lease, LeaseRenewal, LeaseTerm, LeasedPublisher, Medium, Publisher,
    PublisherStatus, Source, SpaceAnnounced, Timestamp, Trust,
};
use slab::Slab;
use tokio::time::Instant;

use crate::groups::AnnouncedGroups;
use crate::hosts::Hosts;
use crate::leases::{DeltaTime, PublisherLeases, ReplicatedLeases, differing};

/// One publisher, as known from deltas.
#[derive(Debug, Clone)]
pub struct KnownPublisher {
    /// The listed name, shared with every answer that contains it.
    pub name: Arc<Publisher>,
    /// The original cluster, if the store's label replaces it in `name`.
    pub own_cluster: Option<String>,
    /// `None` until the store has reported it, and for publishers known only from routes.
    pub status: Option<PublisherStatus>,
    /// The holder of the blocks that the current incarnation's events have confirmed.
    pub holder: Option<Holder>,
    /// The holder of its speculative routes.
    pub speculative: Option<Holder>,
    /// The holder of its estimated routes.
    pub estimated: Option<Holder>,
    pub spaces: BTreeSet<Arc<KeySpace>>,
    /// Whether one of `spaces` is for a tier's chunks, such as LMCache's.
    pub has_chunks: bool,
    pub(crate) groups: AnnouncedGroups,
    /// `None` if the index has missed none of its events, or cannot recover from that.
    pub learning: Option<Learning>,
    /// Of `holder`.
    pub fill: CacheFillTracker,
    /// How many statuses in a row have had parked blocks.
    pub statuses_while_parked: u32,
    /// When the store last took a message of it, if this replica has followed that.
    advanced_at: Option<Instant>,
    /// The sequence number that was expected next then.
    advanced_to: u64,
    /// Its place in the directory.
    pub slot: usize,
    leases: PublisherLeases,
}

impl KnownPublisher {
    /// The base model that it serves; empty until the store has reported it.
    #[inline]
    pub fn model(&self) -> &str {
        self.status.as_ref().map_or("", |status| &status.model)
    }

    /// Whether its status or one of its key spaces names this base model.
    #[inline]
    pub fn serves(&self, model: &str) -> bool {
        self.model() == model || self.spaces.iter().any(|space| space.model == model)
    }

    /// Whether the same ingestors say the same of both, so that both are heard or unheard alike.
    #[inline]
    pub fn has_leases_of(&self, other: &Self) -> bool {
        self.leases == other.leases
    }

    /// Whether its events still reach the store, although it has not been heard for `unheard_ms`.
    /// The last events of an engine or an ingestor that has died are as old as the last contact.
    pub fn is_behind(&self, unheard_ms: u64) -> bool {
        let quiet_max = Duration::from_millis(unheard_ms).saturating_sub(Lease::DURATION / 2);
        self.advanced_at
            .is_some_and(|advanced_at| advanced_at.elapsed() < quiet_max.min(2 * Lease::DURATION))
    }

    /// Without the store's label.
    pub fn name_in_store(&self) -> Publisher {
        let mut name = Publisher::clone(&self.name);
        if let Some(cluster) = &self.own_cluster
            && let Ok(endpoint) = Endpoint::new(cluster, name.endpoint.address())
        {
            name.endpoint = endpoint;
        }
        name
    }

    #[inline]
    pub fn is_routed_only(&self) -> bool {
        self.status.is_none() && self.holder.is_none() && self.spaces.is_empty()
    }

    /// Whether chunks wait for a parent that their tier has not announced. Other tiers' copies wait
    /// only for themselves, as when the GPU has evicted a block while it was being offloaded.
    #[inline]
    pub fn has_waiting_chunks(&self) -> bool {
        self.has_chunks && self.status.as_ref().is_some_and(|status| status.parked > 0)
    }

    /// Must precede the new status. After missed events, the GPU's blocks wait too.
    fn log_waiting_chunks(&self, status: &PublisherStatus) {
        if !self.has_chunks || status.cursor.trust != Trust::Exact {
            return;
        }

        let publisher = &self.name;
        match (self.has_waiting_chunks(), status.parked) {
            (false, 1..) => tracing::warn!(
                %publisher,
                "chunks wait for a prefix that LMCache has not announced, so the trust is partial"
            ),
            (true, 0) => tracing::info!(%publisher, "no chunk waits any more"),
            _ => {}
        }
    }

    /// Chunks have hidden extras, and another size than the GPU's blocks. An old vLLM hides the extras
    /// of those too.
    fn note_spaces(&mut self) {
        let (hidden, published): (Vec<_>, Vec<_>) = self
            .spaces
            .iter()
            .partition(|space| space.extras == Extras::Hidden);

        let gpu = if published.is_empty() {
            &hidden[..hidden.len().min(1)]
        } else {
            &published
        };
        let gpu_sizes: BTreeSet<_> = gpu.iter().map(|space| space.block_size).collect();
        self.has_chunks = hidden
            .iter()
            .any(|space| !gpu_sizes.contains(&space.block_size));
    }

    fn holder_of(&mut self, source: Source) -> &mut Option<Holder> {
        match source {
            Source::Confirmed => &mut self.holder,
            Source::Speculative => &mut self.speculative,
            Source::Estimated => &mut self.estimated,
        }
    }

    pub fn holders(&self) -> impl Iterator<Item = Holder> {
        [self.holder, self.speculative, self.estimated]
            .into_iter()
            .flatten()
    }
}

/// Identifies a publisher within a store: its listed name and its original cluster. The latter is
/// needed because one label can replace several clusters.
type Key = (Publisher, Option<String>);

/// All publishers and key spaces. Its size depends on the fleet, not on the caches, so it is small
/// compared with the index.
#[derive(Debug, Default)]
pub struct PublisherDirectory {
    label: Option<String>,
    publishers: Slab<KnownPublisher>,
    /// Slots in `publishers`, as are the numbers in `holders`.
    by_name: BTreeMap<Key, usize>,
    /// See [`Self::name_order`]. The first query after a new publisher computes it.
    name_order: OnceLock<Vec<u32>>,
    /// By the publishers' names in the store. Every message of an engine needs its slot.
    slots: HashMap<Publisher, usize>,
    hosts: Hosts,
    /// Base models that a publisher serves or has stored blocks of.
    models: BTreeMap<String, KnownModel>,
    /// The number of publishers in each original cluster that the label replaces.
    own_clusters: BTreeMap<String, usize>,
    holders: HashMap<Holder, (usize, Source)>,
    leases: ReplicatedLeases,
}

/// A base model's spaces and layouts, each with the number of publishers that use it.
#[derive(Debug, Default)]
struct KnownModel {
    serving: usize,
    spaces: BTreeMap<Arc<KeySpace>, usize>,
    layouts: BTreeMap<Arc<CacheLayout>, usize>,
}

impl PublisherDirectory {
    /// An empty directory that lists publishers under `label`, if there is one.
    pub(crate) fn new(label: Option<String>) -> Self {
        Self {
            label,
            ..Self::default()
        }
    }

    /// The holder's publisher and source; `None` once the holder has ended.
    #[inline]
    pub fn holder(&self, holder: Holder) -> Option<(&KnownPublisher, Source)> {
        let (slot, source) = *self.holders.get(&holder)?;
        Some((self.publishers.get(slot)?, source))
    }

    #[inline]
    pub fn in_slot(&self, slot: usize) -> Option<&KnownPublisher> {
        self.publishers.get(slot)
    }

    /// For each slot, a number that sorts as its publisher's name does, and much faster.
    pub fn name_order(&self) -> &[u32] {
        self.name_order.get_or_init(|| {
            let mut order = vec![0; self.publishers.capacity()];
            for (position, slot) in (0..).zip(self.by_name.values()) {
                order[*slot] = position;
            }
            order
        })
    }

    /// By the publisher's name in the store.
    pub(crate) fn slot_of(&self, publisher: &Publisher) -> Option<usize> {
        self.slots.get(publisher).copied()
    }

    /// How long ago an ingestor last heard the publisher in this slot. `None` if one hears it now, if
    /// it needs no lease, or if the store has none of its events.
    #[inline]
    pub fn unheard_for(&self, slot: usize, now: Instant) -> Option<Duration> {
        let known = self.publishers.get(slot)?;
        known.status.as_ref()?;
        self.leases.unheard_for(&known.leases, now)
    }

    /// The lease that makes ingestors adopt the publishers that are unheard because no lease names them.
    /// `None` if there is no such publisher.
    pub fn lease_for_adoption(&self, now: Instant) -> Option<LeaseRenewal> {
        let unleased: Vec<_> = self
            .publishers()
            .filter(|known| self.leases.unleased_for(&known.leases, now).is_some())
            .map(KnownPublisher::name_in_store)
            .collect();
        if unleased.is_empty() {
            return None;
        }

        let store_time = self.leases.last_renewed_at()?;
        let unheard_since = store_time
            .0
            .saturating_sub(Lease::DURATION.as_micros() as u64);
        Some(LeaseRenewal::for_adoption(
            unleased,
            Timestamp(unheard_since),
        ))
    }

    /// The number of publishers that no ingestor hears.
    pub fn count_unheard(&self, now: Instant) -> usize {
        self.publishers()
            .filter(|known| self.unheard_for(known.slot, now).is_some())
            .count()
    }

    /// [`Self::unheard_for`] as in answers, where 0 means that the publisher is heard.
    #[inline]
    pub fn unheard_ms(&self, slot: usize, now: Instant) -> u64 {
        let age = self.unheard_for(slot, now);
        age.map_or(0, |age| (age.as_millis() as u64).max(1))
    }

    #[inline]
    pub fn publishers(&self) -> impl Iterator<Item = &KnownPublisher> {
        self.publishers_from(None)
    }

    pub fn publishers_from<'a>(
        &'a self,
        from: Option<&Publisher>,
    ) -> impl Iterator<Item = &'a KnownPublisher> + use<'a> {
        use std::ops::Bound::{Included, Unbounded};
        // `None` sorts before every original cluster.
        let from = from.map_or(Unbounded, |name| Included((name.clone(), None)));
        let slots = self.by_name.range((from, Unbounded));
        slots.map(|(_, slot)| &self.publishers[*slot])
    }

    /// The publishers that a candidate with this address can match. A port is compared only if both
    /// sides have one.
    #[inline]
    pub fn at_address(&self, address: &str) -> impl Iterator<Item = &KnownPublisher> {
        let slots = self.hosts.at(address);
        slots.filter_map(|slot| self.publishers.get(slot))
    }

    /// The original cluster, if the label replaces exactly one.
    pub fn own_cluster(&self) -> Option<&str> {
        let mut names = self.own_clusters.keys();
        let first = names.next()?;
        names.next().is_none().then_some(first.as_str())
    }

    /// The listed cluster, if all publishers share one.
    pub fn only_cluster(&self) -> Option<&str> {
        // Names are in the order of their clusters.
        let ((first, _), _) = self.by_name.first_key_value()?;
        let ((last, _), _) = self.by_name.last_key_value()?;
        let cluster = first.endpoint.cluster();
        (cluster == last.endpoint.cluster()).then_some(cluster)
    }

    /// The different layouts of the model's publishers.
    pub fn layouts(&self, model: &str) -> impl Iterator<Item = &Arc<CacheLayout>> {
        let known = self.models.get(model).into_iter();
        known.flat_map(|known| known.layouts.keys())
    }

    /// The publishers of the model that have announced no group with markers. Costs nothing if there is none.
    pub fn publishers_without_layout(&self, model: &str) -> impl Iterator<Item = &KnownPublisher> {
        let count = self.models.get(model).map_or(0, |known| {
            known.serving.saturating_sub(known.layouts.values().sum())
        });

        let publishers = self.publishers.iter().map(|(_, known)| known);
        publishers
            .filter(move |known| known.groups.layout.is_none() && known.model() == model)
            .take(count)
    }

    #[inline]
    pub fn len(&self) -> usize {
        self.publishers.len()
    }

    #[inline]
    pub fn is_empty(&self) -> bool {
        self.publishers.is_empty()
    }

    pub fn models(&self) -> impl Iterator<Item = &str> {
        self.models.keys().map(String::as_str)
    }

    pub fn knows_model(&self, model: &str) -> bool {
        self.models.contains_key(model)
    }

    /// The key spaces of a model, adapters' included.
    pub fn spaces(&self, model: &str) -> impl Iterator<Item = &Arc<KeySpace>> {
        let known = self.models.get(model).into_iter();
        known.flat_map(|known| known.spaces.keys())
    }

    /// The key spaces of all models, without those of KV-cache groups.
    pub fn all_spaces(&self) -> impl Iterator<Item = &Arc<KeySpace>> {
        self.models.values().flat_map(|known| known.spaces.keys())
    }

    pub fn models_with_adapter(&self, lora: &str) -> impl Iterator<Item = &str> {
        let has = move |model: &&str| {
            let mut spaces = self.spaces(model);
            spaces.any(|space| space.lora.as_deref() == Some(lora))
        };
        self.models().filter(has)
    }

    pub(crate) fn apply(&mut self, delta: &Delta) {
        match delta {
            Delta::HolderBegan {
                holder,
                publisher,
                source,
            } => self.begin(*holder, publisher, *source),
            Delta::HolderEnded { holder } => self.end(*holder),
            Delta::Status(status) => self.set_status(status),
            Delta::Space(announced) => self.announce(announced),
            Delta::SpaceEnded(ended) => self.end_space(ended),
            Delta::Learning {
                publisher,
                learning,
            } => {
                if let Some(slot) = self.slot_of(publisher) {
                    self.publishers[slot].learning = *learning;
                }
            }
            Delta::PublisherRemoved { publisher } => self.remove(publisher),
            Delta::QuestionAsked(question) if question.space.anchor().is_some() => {
                if let Some(slot) = self.slot_of(&question.publisher) {
                    let questions = &mut self.publishers[slot].groups.questions;
                    questions.push_back((question.parent, Instant::now()));
                }
            }
            Delta::QuestionClosed { publisher, parent } => {
                if let Some(slot) = self.slot_of(publisher) {
                    let questions = &mut self.publishers[slot].groups.questions;
                    questions.retain(|(asked, _)| asked != parent);
                }
            }
            Delta::Stored { .. }
            | Delta::Removed { .. }
            | Delta::DrainBegan(_)
            | Delta::DrainEnded { .. }
            | Delta::LeaseRenewed { .. }
            | Delta::QuestionAsked(_)
            | Delta::LeaseEnded { .. } => {}
        }
    }

    /// See [`CacheFillTracker::note`].
    pub(crate) fn note_fill(
        &mut self,
        slot: usize,
        listed: [u64; Medium::ALL.len()],
        evicted: [u64; Medium::ALL.len()],
    ) -> bool {
        let known = &mut self.publishers[slot];
        known.status.as_ref().is_some_and(|status| {
            known.fill.note(FillSample {
                status,
                learning: known.learning,
                listed,
                evicted,
            })
        })
    }

    /// Notes the time of a status.
    pub(crate) fn note_advance(&mut self, slot: usize, time: DeltaTime) {
        let known = &mut self.publishers[slot];
        known.leases.note_events(time);

        let next = known.status.as_ref().map_or(0, |status| status.cursor.next);
        let has_advanced = std::mem::replace(&mut known.advanced_to, next) < next;
        if has_advanced && let DeltaTime::Live { arrived, delay } = time {
            known.advanced_at = arrived.checked_sub(delay);
        }
    }

    pub(crate) fn renew_lease(
        &mut self,
        term: LeaseTerm,
        publishers: Option<&Arc<[LeasedPublisher]>>,
        time: DeltaTime,
    ) {
        let before = self.leases.renew(term, publishers, time);
        if let Some(after) = publishers {
            self.update_leases_of(differing(&before, after), time);
        }
    }

    pub(crate) fn end_lease(&mut self, ingestor: IngestorId, time: DeltaTime) {
        let before = self.leases.end(ingestor);
        self.update_leases_of(differing(&before, &[]), time);
    }

    fn update_leases_of(&mut self, publishers: Vec<&Publisher>, time: DeltaTime) {
        self.leases.update_requirement(time);

        for publisher in publishers {
            if let Some(slot) = self.slot_of(publisher) {
                let known = &mut self.publishers[slot];
                let before = std::mem::replace(&mut known.leases, self.leases.naming(publisher));
                if known.status.is_some() {
                    known.leases.note_events(time);
                    known.leases.keep_unheard(&before);
                }
            }
        }
    }

    fn begin(&mut self, holder: Holder, publisher: &Publisher, source: Source) {
        let known = self.entry(publisher);
        let slot = known.slot;
        let replaced = known.holder_of(source).replace(holder);

        if source == Source::Confirmed {
            // The engine may have restarted with other groups and another size.
            known.fill = CacheFillTracker::default();
            self.change_groups(slot, Vec::clear);
        }

        if let Some(replaced) = replaced {
            self.holders.remove(&replaced);
        }
        self.holders.insert(holder, (slot, source));
    }

    fn set_status(&mut self, status: &PublisherStatus) {
        let known = self.entry(&status.publisher);
        known.log_waiting_chunks(status);
        known.statuses_while_parked = match status.parked {
            0 => 0,
            _ => known.statuses_while_parked.saturating_add(1),
        };

        // The names are kept, because copying them would cost more than the rest.
        let (publisher, model) = match known.status.take() {
            Some(before) => (before.publisher, before.model),
            None => (Publisher::clone(&known.name), String::new()),
        };
        let listed = known.status.insert(PublisherStatus {
            publisher,
            model,
            ..*status
        });

        if listed.model != status.model {
            let model_before = std::mem::replace(&mut listed.model, status.model.clone());
            self.change_model(&model_before, |model| model.serving -= 1);
            self.change_model(&status.model, |model| model.serving += 1);
        }
    }

    fn key(&self, publisher: &Publisher) -> Key {
        if let Some(label) = &self.label
            && let Ok(endpoint) = Endpoint::new(label, publisher.endpoint.address())
        {
            let listed = Publisher {
                endpoint,
                rank: publisher.rank,
            };
            return (listed, Some(publisher.endpoint.cluster().to_owned()));
        }
        (publisher.clone(), None)
    }

    /// The publisher with this name in the store, which is added if it is new.
    fn entry(&mut self, publisher: &Publisher) -> &mut KnownPublisher {
        let slot = self.slot_of(publisher);
        let slot = slot.unwrap_or_else(|| self.add(publisher));
        &mut self.publishers[slot]
    }

    fn add(&mut self, publisher: &Publisher) -> usize {
        let key = self.key(publisher);
        let slot = self.publishers.vacant_key();
        self.slots.insert(publisher.clone(), slot);
        self.by_name.insert(key.clone(), slot);
        self.name_order.take();

        let (name, own_cluster) = key;
        self.hosts.add(name.endpoint.address(), slot);
        if let Some(cluster) = &own_cluster {
            *self.own_clusters.entry(cluster.clone()).or_default() += 1;
        }

        self.publishers.insert(KnownPublisher {
            name: Arc::new(name),
            own_cluster,
            status: None,
            holder: None,
            speculative: None,
            estimated: None,
            spaces: BTreeSet::new(),
            has_chunks: false,
            groups: AnnouncedGroups::default(),
            learning: None,
            fill: CacheFillTracker::default(),
            statuses_while_parked: 0,
            advanced_at: None,
            advanced_to: 0,
            slot,
            leases: self.leases.naming(publisher),
        })
    }

    fn end(&mut self, holder: Holder) {
        let Some((slot, source)) = self.holders.remove(&holder) else {
            return;
        };
        if let Some(known) = self.publishers.get_mut(slot) {
            known.holder_of(source).take_if(|own| *own == holder);
        }
    }

    fn announce(&mut self, announced: &SpaceAnnounced) {
        let space = &announced.space;
        let slot = self.entry(&announced.publisher).slot;
        if space.holds_markers() {
            return self.change_groups(slot, |spaces| spaces.push(space.clone()));
        }

        // There is one copy of a space, however many publishers use it.
        let model = self.models.get(&space.model);
        let shared = match model.and_then(|model| model.spaces.get_key_value(space)) {
            Some((known, _)) => Arc::clone(known),
            None => Arc::new(space.clone()),
        };
        if self.publishers[slot].spaces.insert(Arc::clone(&shared)) {
            self.publishers[slot].note_spaces();
            self.change_model(&space.model, |model| {
                *model.spaces.entry(shared).or_default() += 1;
            });
        }
    }

    fn end_space(&mut self, ended: &SpaceAnnounced) {
        let Some(slot) = self.slot_of(&ended.publisher) else {
            return;
        };

        if ended.space.holds_markers() {
            self.change_groups(slot, |spaces| spaces.retain(|space| *space != ended.space));
        } else if let Some(space) = self.publishers[slot].spaces.take(&ended.space) {
            self.publishers[slot].note_spaces();
            self.change_model(&space.model, |model| decrement(&mut model.spaces, &space));
        }
    }

    /// Changes a publisher's spaces of markers, and derives its layout from them.
    fn change_groups(&mut self, slot: usize, change: impl FnOnce(&mut Vec<KeySpace>)) {
        if let Some((name, layout)) = self.publishers[slot].groups.layout.take() {
            self.change_model(&name, |model| decrement(&mut model.layouts, &layout));
        }

        let spaces = &mut self.publishers[slot].groups.spaces;
        change(spaces);
        let Some(name) = spaces.last().map(|space| space.model.clone()) else {
            return;
        };

        let mut layout = Arc::new(CacheLayout::of(
            spaces.iter().filter(|space| space.model == name),
        ));
        self.change_model(&name, |model| {
            let entry = model.layouts.entry(Arc::clone(&layout));
            layout = Arc::clone(entry.key());
            *entry.or_default() += 1;
        });
        self.publishers[slot].groups.layout = Some((name, layout));
    }

    /// Updates a model's entry, and removes the entry if no publisher uses it afterwards.
    fn change_model(&mut self, name: &str, change: impl FnOnce(&mut KnownModel)) {
        // Publishers without a status have no model.
        if name.is_empty() {
            return;
        }
        let model = self.models.entry(name.to_owned()).or_default();
        change(model);
        if model.serving == 0 && model.spaces.is_empty() && model.layouts.is_empty() {
            self.models.remove(name);
        }
    }

    fn remove(&mut self, publisher: &Publisher) {
        let Some(slot) = self.slots.remove(publisher) else {
            return;
        };
        let key = self.key(publisher);
        self.by_name.remove(&key);
        self.change_groups(slot, Vec::clear);
        let known = self.publishers.remove(slot);
        self.hosts.remove(key.0.endpoint.address(), slot);
        if let Some(cluster) = &known.own_cluster {
            decrement(&mut self.own_clusters, cluster);
        }

        // The slot will be reused, so no holder may still point to it.
        for holder in known.holders() {
            self.holders.remove(&holder);
        }

        self.change_model(known.model(), |model| model.serving -= 1);
        for space in &known.spaces {
            self.change_model(&space.model, |model| decrement(&mut model.spaces, space));
        }
    }
}

/// Decrements a count, and removes it at zero.
fn decrement<K: Ord>(counts: &mut BTreeMap<K, usize>, key: &K) {
    if let Some(count) = counts.get_mut(key) {
        *count -= 1;
        if *count == 0 {
            counts.remove(key);
        }
    }
}
