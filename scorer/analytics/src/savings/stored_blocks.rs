//! Measures avoidable prefill from KV events alone. It reads one store's deltas, and counts the
//! tokens that an engine computed although another engine had them cached, or a larger cache would
//! have kept them.
//!
//! A block counts as computed when it appears on a GPU. Left out are snapshots, replays, repairs of
//! the index, blocks that come from another tier or a P2P source, and all blocks of decode engines in
//! disaggregated prefill.
//!
//! A hybrid model's engine computes attention blocks again if it lacks a state or a window after them.
//! Deltas report only a block's first copy, so that work is not counted, and the report says so.
//!
//! A copy with another block size is not recognized, and blocks that LMCache loads count as computed. A
//! block counts as held by another engine even if that engine lacks the state or window.

use std::borrow::Cow;
use std::sync::Arc;
use std::time::{Instant, UNIX_EPOCH};

use hashbrown::HashMap;
use hashbrown::hash_map::Entry;
use parking_lot::Mutex;
use proto_model::processor::prefetch;
use proto_model::{BlockKey, Delta, Holder, Medium, MediumSet, PublisherStatus, Source};

use super::decode_engines::DecodeEngines;
use super::evicted::{EvictedBlockSample, EvictedByModel, ModelSlot};
use super::more_cache::TIMES;
use super::repairs::{IndexRepairFlags, RepairDetector};
use super::replay::ReplayDetector;
use super::tally::{PendingSums, SavingsCounterKind, SavingsTally};
use crate::observed_index::{IndexView, ObservedIndex};
use crate::seen_blocks::SeenBlocks;

/// Neighbouring blocks of a prompt have the same holders, so only one in this many is looked up
/// while the answer stays the same.
const STRETCH: usize = 16;

/// Most deltas have a block or two, and would wait for memory one after the other. So the first
/// blocks of this many deltas are prefetched together.
const PREFETCH_DELTAS: usize = 48;
const PREFETCH_BLOCKS: usize = 4;

/// Counts the blocks that one store's engines compute, and how many of them were avoidable.
#[derive(Debug, Default)]
pub struct ComputedBlockCounter {
    pub(super) tally: Arc<SavingsTally>,
    pub seen_blocks: SeenBlocks,
    state: Mutex<BlockCounterState>,
}

#[derive(Debug, Default)]
struct BlockCounterState {
    streams: HashMap<Holder, HolderEventTracker>,
    evicted: EvictedByModel,
    decode_engines: DecodeEngines,
    repairs: RepairDetector,
    pending: PendingSums,
}

/// The events of one holder.
#[derive(Debug, Default)]
struct HolderEventTracker {
    /// `None` until the publisher has announced a key space.
    model: Option<HolderModel>,
    /// The most blocks that the engine held at an eviction.
    capacity: u64,
    /// The capacity was measured while the index listed only blocks that exist.
    is_capacity_sure: bool,
    /// The holder has had blocks outside its GPU.
    has_slower_tiers: bool,
    replay: ReplayDetector,
}

#[derive(Debug)]
struct HolderModel {
    name: Arc<str>,
    block_size: u32,
    slot: ModelSlot,
}

/// The deltas of one batch of a publisher's messages.
struct DeltaBatchMetadata<'a> {
    /// The batch's last delta. Routes have none.
    status: Option<&'a PublisherStatus>,
    applied_at_ms: u64,
    now: Instant,
    /// Whether the batch is no replay. It is judged once, at the first stored block.
    is_live: Option<bool>,
    repair: IndexRepairFlags,
}

/// Blocks that are about to be added to a holder's GPU.
struct NewBlocks<'a> {
    holder: Holder,
    keys: &'a [BlockKey],
    /// The delta after theirs.
    next: Option<&'a Delta>,
}

/// Where a block on a GPU came from.
#[derive(Clone, Copy, PartialEq)]
enum GpuBlockOrigin {
    Computed,
    /// It was computed although another engine held it.
    HeldElsewhere,
    /// It came from a slower tier.
    Loaded,
}

/// Stored blocks that had been evicted, estimated from the sample.
#[derive(Default)]
struct RecomputedBlockEstimate {
    /// The stored blocks that are in the sample.
    sampled: u64,
    /// The blocks that each of the [`TIMES`] larger caches would have kept.
    within: [u64; TIMES.len()],
    /// The sum of the blocks' times since their eviction.
    seconds: f64,
}

impl ComputedBlockCounter {
    /// Looks at each delta, and then applies it to `index`. `applied_at_ms` is the store's time of
    /// the deltas, or 0.
    pub fn observe(&self, index: &impl ObservedIndex, deltas: &[Delta], applied_at_ms: u64) {
        let mut state = self.state.lock();
        let now = Instant::now();
        let applied_at_ms = match applied_at_ms {
            0 => UNIX_EPOCH.elapsed().map_or(0, |now| now.as_millis() as u64),
            known => known,
        };

        let mut upcoming = deltas.chunks(PREFETCH_DELTAS);
        let mut applied = 0_usize;
        for deltas in deltas.split_inclusive(|delta| matches!(delta, Delta::Status(_))) {
            let status = match deltas.last() {
                Some(Delta::Status(status)) => Some(status),
                _ => None,
            };
            let mut batch = DeltaBatchMetadata {
                status,
                applied_at_ms,
                now,
                is_live: None,
                repair: state.repairs.judge(deltas, status),
            };

            for (position, delta) in deltas.iter().enumerate() {
                if applied.is_multiple_of(PREFETCH_DELTAS) {
                    self.prefetch(&state, index, upcoming.next().unwrap_or_default());
                }
                let next = deltas.get(position + 1);
                self.apply(&mut state, index, delta, next, &mut batch);
                applied += 1;
            }
        }
        state.pending.flush(&self.tally, now);
    }

    fn prefetch(&self, state: &BlockCounterState, index: &impl ObservedIndex, deltas: &[Delta]) {
        let mut first_keys = Vec::with_capacity(deltas.len() * PREFETCH_BLOCKS);
        for delta in deltas {
            if let Delta::Stored { holder, keys, .. } | Delta::Removed { holder, keys, .. } = delta
            {
                if let Some(stream) = state.streams.get(holder) {
                    prefetch(&stream.model);
                    prefetch(&stream.capacity);
                }
                first_keys.extend(keys.iter().take(PREFETCH_BLOCKS));
            }
        }

        index.view().prefetch(&first_keys);
        self.seen_blocks.prefetch(&first_keys);
    }

    /// Queries run meanwhile, so `seen_blocks` learns of a loss before the index does, and of a new
    /// block after it. A block that is just being stored then never looks lost.
    fn apply(
        &self,
        state: &mut BlockCounterState,
        index: &impl ObservedIndex,
        delta: &Delta,
        next: Option<&Delta>,
        batch: &mut DeltaBatchMetadata<'_>,
    ) {
        let view = index.view();
        let mut stored = None;

        match *delta {
            Delta::HolderBegan {
                holder,
                source: Source::Confirmed,
                ..
            } => state.streams.entry(holder).or_default().replay.expect(),
            Delta::HolderEnded { holder } => {
                state.end(holder);
                if view.is_confirmed(holder) && view.held_by(holder) != [0; _] {
                    self.seen_blocks.note_loss(batch.now);
                }
            }
            Delta::Removed {
                holder,
                medium,
                ref keys,
            } => {
                if let Some(stream) = state.stream_of(holder, &view) {
                    let evicted = if stream.has_slower_tiers {
                        last_copies(&view, holder, medium, keys)
                    } else {
                        keys.into()
                    };
                    if !batch.repair.is_sweep {
                        state.removed(&view, holder, medium, keys, batch);
                    }
                    self.seen_blocks.note_removed(&evicted, batch.now);
                }
            }
            Delta::Stored {
                holder,
                medium,
                ref keys,
            } => {
                if let Some(stream) = state.stream_of(holder, &view) {
                    stream.has_slower_tiers |= medium != Medium::Gpu;
                    if medium == Medium::Gpu {
                        let blocks = NewBlocks { holder, keys, next };
                        state.stored(&view, &blocks, batch, &self.tally);
                    }
                    stored = Some(keys);
                }
            }
            _ => {}
        }

        drop(view);
        index.apply(delta);
        if let Some(keys) = stored {
            self.seen_blocks.note_stored(keys, batch.now);
        }
    }

    /// Forgets all holders, because a snapshot has replaced the index.
    pub fn start_over(&self) {
        let mut state = self.state.lock();
        if !state.streams.is_empty() {
            self.seen_blocks.note_loss(Instant::now());
        }
        state.streams = HashMap::new();
        state.evicted = EvictedByModel::default();
        state.repairs = RepairDetector::default();
    }

    /// Takes the address of each engine of the pool, and whether that engine only decodes.
    pub fn describe_engines(&self, pool: &[(String, bool)]) {
        self.state.lock().decode_engines.describe(pool);
    }

    /// Notes that an engine has got a request's blocks by KV transfer.
    pub fn report_decode_engine(&self, address: &str) {
        let mut state = self.state.lock();
        state.decode_engines.report(address, Instant::now());
    }
}

impl BlockCounterState {
    /// The stream of a holder, with its model if that is known. `None` for routes.
    fn stream_of(
        &mut self,
        holder: Holder,
        view: &impl IndexView,
    ) -> Option<&mut HolderEventTracker> {
        let stream = match self.streams.entry(holder) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(_) if !view.is_confirmed(holder) => return None,
            Entry::Vacant(of_snapshot) => {
                let held = view.held_by(holder);
                of_snapshot.insert(HolderEventTracker {
                    has_slower_tiers: held.iter().sum::<u64>() > held[Medium::Gpu as usize],
                    ..HolderEventTracker::default()
                })
            }
        };

        if stream.model.is_none()
            && let Some(space) = view.key_space(holder)
        {
            let slot = self.evicted.acquire(&space.model);
            let name = self.evicted.name(slot);
            stream.model = Some(HolderModel {
                name: name.unwrap_or_else(|| space.model.as_str().into()),
                block_size: space.block_size,
                slot,
            });
        }
        Some(stream)
    }

    fn end(&mut self, holder: Holder) {
        if let Some(stream) = self.streams.remove(&holder)
            && let Some(model) = stream.model
        {
            self.evicted[model.slot].resize(stream.capacity, 0);
            self.evicted.release(model.slot);
        }
    }

    fn removed(
        &mut self,
        view: &impl IndexView,
        holder: Holder,
        medium: Medium,
        keys: &[BlockKey],
        batch: &DeltaBatchMetadata<'_>,
    ) {
        let Some(HolderEventTracker {
            model: Some(model),
            capacity,
            is_capacity_sure,
            ..
        }) = self.streams.get_mut(&holder)
        else {
            return;
        };
        let evicted = &mut self.evicted[model.slot];

        let is_sampled = |key: &BlockKey| evicted.samples(*key);
        let sampled: Vec<_> = keys.iter().copied().filter(is_sampled).collect();
        view.prefetch(&sampled);

        let mut is_measured = *is_capacity_sure && batch.repair.is_checking;
        for key in &sampled {
            // A new capacity may have thinned the sample.
            if !evicted.samples(*key) {
                continue;
            }
            let copies = OwnAndRemoteMedia::of(view, holder, *key);
            if !copies.own.without(medium).is_empty() {
                continue;
            }

            // An engine that evicts is full. Its largest tier also has what the faster ones have.
            if !is_measured {
                let least = if *is_capacity_sure { *capacity } else { 0 };
                let held = view.held_by(holder).into_iter().fold(least, u64::max);
                evicted.resize(*capacity, held);
                *capacity = held;
                *is_capacity_sure = !batch.repair.is_checking;
                is_measured = true;
            }
            evicted.evict(*key, copies.elsewhere.is_empty(), batch.now);
        }
    }

    fn stored(
        &mut self,
        view: &impl IndexView,
        blocks: &NewBlocks<'_>,
        batch: &mut DeltaBatchMetadata<'_>,
        tally: &SavingsTally,
    ) {
        let Some(status) = batch.status else { return };
        let Some(HolderEventTracker {
            model: Some(model),
            replay,
            ..
        }) = self.streams.get_mut(&blocks.holder)
        else {
            return;
        };

        // Blocks that do not count are back in a cache all the same.
        let recomputed = blocks.take_from(&mut self.evicted[model.slot], batch.now);
        if batch.repair.is_link {
            return;
        }

        let is_live = *batch
            .is_live
            .get_or_insert_with(|| replay.is_live(&status.cursor, batch.applied_at_ms, batch.now));
        let address = status.publisher.endpoint.address();
        if !is_live || blocks.are_fetched() || self.decode_engines.contains(address, batch.now) {
            return;
        }

        let share = share_with_tokens(view, blocks, status);
        let tokens = |blocks: f64| (blocks * share * f64::from(model.block_size) + 0.5) as u64;
        let [computed, elsewhere, _loaded] = blocks.count_by_origin(view);
        let sums = self.pending.of(&model.name, tally, batch.now);
        let stored = tokens((computed + elsewhere) as f64);
        sums[SavingsCounterKind::Stored] += stored;
        if status.markers[Medium::Gpu as usize] > 0 {
            sums[SavingsCounterKind::StoredByHybrids] += stored;
        }
        sums[SavingsCounterKind::StoredElsewhere] += tokens(elsewhere as f64);
        sums[SavingsCounterKind::SampledBlocks] += recomputed.sampled;
        sums[SavingsCounterKind::UnsampledBlocks] += blocks.keys.len() as u64 - recomputed.sampled;
        sums[SavingsCounterKind::Recomputations] += u64::from(recomputed.within != [0; _]);
        sums[SavingsCounterKind::EvictedTokenSeconds] += tokens(recomputed.seconds);
        for ((_, sum), blocks) in TIMES.iter().zip(recomputed.within) {
            sums[*sum] += tokens(blocks as f64);
        }
    }
}

/// The blocks that a holder has on no other medium than the one that they are about to leave.
fn last_copies<'a>(
    view: &impl IndexView,
    holder: Holder,
    medium: Medium,
    keys: &'a [BlockKey],
) -> Cow<'a, [BlockKey]> {
    let held = view.held_by(holder);
    if held.iter().sum::<u64>() == held[medium as usize] {
        return keys.into();
    }

    let is_last = |key: &BlockKey| {
        OwnAndRemoteMedia::of(view, holder, *key)
            .own
            .without(medium)
            .is_empty()
    };
    let mut last = Vec::new();
    for stretch in keys.chunks(STRETCH) {
        match (is_last(&stretch[0]), is_last(&stretch[stretch.len() - 1])) {
            (true, true) => last.extend_from_slice(stretch),
            (false, false) => {}
            _ => last.extend(stretch.iter().copied().filter(is_last)),
        }
    }
    last.into()
}

/// The share of a holder's GPU keys that stand for tokens. The markers of a hybrid model's groups
/// are keys too, and a delta does not say which. The `status` already counts those among `blocks`.
fn share_with_tokens(
    view: &impl IndexView,
    blocks: &NewBlocks<'_>,
    status: &PublisherStatus,
) -> f64 {
    let markers = status.markers[Medium::Gpu as usize];
    if markers == 0 {
        return 1.0;
    }
    let held = view.held_by(blocks.holder)[Medium::Gpu as usize] + blocks.keys.len() as u64;
    1.0 - markers as f64 / held.max(markers) as f64
}

impl NewBlocks<'_> {
    /// Whether the blocks came from a P2P source.
    ///
    /// vLLM announces a fetched block on the CPU first, without its tokens. The state then adds that
    /// copy right after the GPU's, whereas a computed prompt is offloaded from its first block on.
    fn are_fetched(&self) -> bool {
        let Some(Delta::Stored {
            holder,
            medium,
            keys,
        }) = self.next
        else {
            return false;
        };
        *holder == self.holder && *medium != Medium::Gpu && keys.first() == self.keys.last()
    }

    /// Removes the blocks from the evicted ones.
    fn take_from(&self, evicted: &mut EvictedBlockSample, now: Instant) -> RecomputedBlockEstimate {
        let mut recomputed = RecomputedBlockEstimate::default();
        for key in self.keys {
            if !evicted.samples(*key) {
                continue;
            }

            recomputed.sampled += 1;
            if let Some((band, evicted_at)) = evicted.store(*key) {
                for blocks in &mut recomputed.within[band..] {
                    *blocks += evicted.weight();
                }
                recomputed.seconds += (now - evicted_at).as_secs_f64() * evicted.weight() as f64;
            }
        }
        recomputed
    }

    /// The number of blocks of each [`GpuBlockOrigin`].
    fn count_by_origin(&self, view: &impl IndexView) -> [usize; 3] {
        let origin = |key: BlockKey| OwnAndRemoteMedia::of(view, self.holder, key).origin();
        let mut blocks = [0; 3];
        let mut previous = None;

        let ends = self.keys.iter().skip(STRETCH - 1).step_by(STRETCH);
        view.prefetch(&Vec::from_iter(ends.copied()));

        for stretch in self.keys.chunks(STRETCH) {
            let last = origin(stretch[stretch.len() - 1]);
            if stretch.len() == 1 || last == previous.unwrap_or_else(|| origin(stretch[0])) {
                blocks[last as usize] += stretch.len();
            } else {
                for key in stretch {
                    blocks[origin(*key) as usize] += 1;
                }
            }
            previous = Some(last);
        }
        blocks
    }
}

/// The media on which one holder has a block, and those on which other engines have it.
struct OwnAndRemoteMedia {
    own: MediumSet,
    elsewhere: MediumSet,
}

impl OwnAndRemoteMedia {
    fn of(view: &impl IndexView, holder: Holder, key: BlockKey) -> Self {
        let mut own = MediumSet::EMPTY;
        let mut elsewhere = 0;
        for (other, media) in view.holders(key) {
            if other == holder {
                own = media;
            } else if view.is_confirmed(other) {
                elsewhere |= media.bits();
            }
        }
        Self {
            own,
            elsewhere: MediumSet::from_bits(elsewhere),
        }
    }

    /// Where the block comes from if the holder's GPU gets it now.
    fn origin(&self) -> GpuBlockOrigin {
        if !self.own.is_empty() || self.elsewhere.contains(Medium::Remote) {
            GpuBlockOrigin::Loaded
        } else if self.elsewhere.is_empty() {
            GpuBlockOrigin::Computed
        } else {
            GpuBlockOrigin::HeldElsewhere
        }
    }
}
