//! Counts, from one store's deltas alone, the tokens that engines computed although another engine
//! held them or a larger cache would have.
//!
//! A block counts as computed when it appears on a GPU. Left out are snapshots, replays, blocks that
//! come from another tier or a peer, and all blocks of engines that are handed their prompts.

use std::sync::Arc;
use std::time::{Duration, Instant, UNIX_EPOCH};

use hashbrown::{HashMap, HashSet};
use parking_lot::Mutex;
use proto_api::host_and_port;
use proto_model::{BlockKey, Cursor, Delta, Holder, Medium, MediumSet, PublisherStatus, Source};

use super::TIMES;
use super::evicted::EvictedBlocks;
use super::tally::{MODELS_MAX, Sum, Tally};
use crate::{IndexView, ObservedIndex};

/// Neighbouring blocks of a prompt have the same holders, so only one in this many is looked up
/// while the answer stays the same.
const STRETCH: usize = 16;

/// A stream is live once its messages are this fresh, and until they are this old.
const CAUGHT_UP_MS: u64 = 1_000;
const BEHIND_MS: u64 = 10_000;

/// A delay that stays the same for this long is the engine's clock, not a replay.
const STEADY: Duration = Duration::from_secs(30);

/// A longer batch that ends at the present may still begin in the past.
const LIVE_MESSAGES: u64 = 8;

const DECODERS_MAX: usize = 1 << 16;

#[derive(Debug, Default)]
pub struct StoredBlocks {
    pub(super) tally: Arc<Tally>,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    streams: HashMap<Holder, Stream>,
    models: Vec<(String, EvictedBlocks)>,
    /// Addresses with and without their ports, as topics may have them.
    decoders: HashSet<String>,
}

#[derive(Debug, Default)]
struct Stream {
    /// The place in `models`, and the block size.
    format: Option<(usize, u32)>,
    /// The most blocks that the engine held at an eviction.
    capacity: u64,
    /// False for a holder of a snapshot, whose history is no part of the deltas.
    is_behind: bool,
    next: u64,
    /// A delay in milliseconds, and since when the messages have had about that.
    delay: Option<(i64, Instant)>,
}

#[derive(Clone, Copy, PartialEq)]
enum Origin {
    Computed,
    HeldElsewhere,
    Loaded,
}

impl StoredBlocks {
    /// Looks at each delta, and then applies it to `index`. `at_ms` is the store's time of the
    /// deltas, or 0.
    pub fn observe(&self, index: &impl ObservedIndex, deltas: &[Delta], at_ms: u64) {
        let (mut state, now) = (self.state.lock(), Instant::now());
        let at_ms = match at_ms {
            0 => UNIX_EPOCH.elapsed().map_or(0, |now| now.as_millis() as u64),
            known => known,
        };
        for command in deltas.split_inclusive(|delta| matches!(delta, Delta::Status(_))) {
            let mut is_live = None;
            for (at, delta) in command.iter().enumerate() {
                match (delta, command.last()) {
                    (
                        Delta::HolderBegan {
                            holder,
                            source: Source::Confirmed,
                            ..
                        },
                        _,
                    ) => {
                        state.streams.entry(*holder).or_default().is_behind = true;
                    }
                    (Delta::HolderEnded { holder }, _) => state.end(*holder),
                    (
                        Delta::Removed {
                            holder,
                            medium,
                            keys,
                        },
                        _,
                    ) => {
                        state.removed(&index.view(), *holder, *medium, keys, now);
                    }
                    (
                        Delta::Stored {
                            holder,
                            medium: Medium::Gpu,
                            keys,
                        },
                        Some(Delta::Status(status)),
                    ) => {
                        let view = index.view();
                        if let Some(stream) = state.stream(&view, *holder) {
                            let judge = || stream.is_live(&status.cursor, at_ms, now);
                            let counts = *is_live.get_or_insert_with(judge)
                                && !is_fetched(*holder, keys, &command[at + 1])
                                && !state.decoders.contains(status.publisher.endpoint.address());
                            let stored = Stored {
                                view: &view,
                                holder: *holder,
                                keys,
                            };
                            state.stored(&stored, counts.then_some(status), &self.tally, now);
                        }
                    }
                    _ => {}
                }
                index.apply(delta);
            }
        }
    }

    /// A snapshot has replaced the index.
    pub fn start_over(&self) {
        let mut state = self.state.lock();
        (state.streams, state.models) = Default::default();
    }

    pub fn set_decoder(&self, address: &str, is_decoder: bool) {
        let decoders = &mut self.state.lock().decoders;
        for name in [address, host_and_port(address).0] {
            if !is_decoder {
                decoders.remove(name);
            } else if decoders.len() < DECODERS_MAX {
                decoders.get_or_insert_with(name, str::to_owned);
            }
        }
    }
}

/// vLLM announces a fetched block on the CPU first, without its tokens. The state then adds that
/// copy right after the GPU's, whereas a computed prompt is offloaded from its first block on.
fn is_fetched(holder: Holder, keys: &[BlockKey], next: &Delta) -> bool {
    matches!(next, Delta::Stored { holder: same, medium, keys: copies }
        if *same == holder && *medium != Medium::Gpu && copies.first() == keys.last())
}

impl State {
    /// `None` for routes.
    fn stream(&mut self, view: &impl IndexView, holder: Holder) -> Option<&mut Stream> {
        if !view.is_confirmed(holder) {
            return None;
        }
        let stream = self.streams.entry(holder).or_default();
        if stream.format.is_none() {
            let space = view.key_space(holder)?;
            let at = self
                .models
                .iter()
                .position(|(name, _)| *name == space.model);
            if at.is_none() && self.models.len() < MODELS_MAX {
                self.models
                    .push((space.model.clone(), EvictedBlocks::default()));
            } else if at.is_none() {
                return None;
            }
            stream.format = Some((at.unwrap_or(self.models.len() - 1), space.block_size));
        }
        Some(stream)
    }

    fn end(&mut self, holder: Holder) {
        if let Some(Stream {
            format: Some((model, _)),
            capacity,
            ..
        }) = self.streams.remove(&holder)
        {
            self.models[model].1.resize(capacity, 0);
        }
    }

    fn removed(
        &mut self,
        view: &impl IndexView,
        holder: Holder,
        medium: Medium,
        keys: &[BlockKey],
        now: Instant,
    ) {
        let Some(&mut Stream {
            format: Some((model, _)),
            capacity,
            ..
        }) = self.stream(view, holder)
        else {
            return;
        };
        let (evicted, mut held) = (&mut self.models[model].1, None);
        for key in keys {
            if !evicted.samples(*key) {
                continue;
            }
            let (own, others) = copies(view, holder, *key);
            if own.without(medium).is_empty() {
                held.get_or_insert_with(|| {
                    // A slower tier also has what the GPU has.
                    let held = view.held_by(holder).into_iter().fold(capacity, u64::max);
                    evicted.resize(capacity, held);
                    held
                });
                evicted.evict(*key, others.is_empty(), now);
            }
        }
        if let Some((stream, held)) = self.streams.get_mut(&holder).zip(held) {
            stream.capacity = held;
        }
    }

    /// Counts the blocks only with a `status`.
    fn stored(
        &mut self,
        stored: &Stored<'_, impl IndexView>,
        status: Option<&PublisherStatus>,
        tally: &Tally,
        now: Instant,
    ) {
        let Some((model, block_size)) = self.streams.get(&stored.holder).and_then(|it| it.format)
        else {
            return;
        };
        let (name, evicted) = &mut self.models[model];
        let (mut within, mut seconds) = ([0; TIMES.len()], 0.0);
        for key in stored.keys {
            if evicted.samples(*key)
                && let Some((band, at)) = evicted.store(*key)
            {
                within[band..]
                    .iter_mut()
                    .for_each(|blocks| *blocks += evicted.weight());
                seconds += (now - at).as_secs_f64() * evicted.weight() as f64;
            }
        }
        let Some(status) = status else { return };
        // The markers of a hybrid model's groups are keys too, but no tokens.
        let share = match status.markers[Medium::Gpu as usize] {
            0 => 1.0,
            markers => {
                let held = stored.view.held_by(stored.holder)[Medium::Gpu as usize];
                1.0 - markers as f64 / held.max(markers) as f64
            }
        };
        let tokens = |blocks: f64| (blocks * share * f64::from(block_size)).round() as u64;
        let [computed, elsewhere, _] = stored.by_origin();
        tally.add(name, now, |sums| {
            sums[Sum::Stored] += tokens((computed + elsewhere) as f64);
            sums[Sum::StoredElsewhere] += tokens(elsewhere as f64);
            sums[Sum::EvictedTokenSeconds] += tokens(seconds);
            for ((_, sum), blocks) in TIMES.iter().zip(within) {
                sums[*sum] += tokens(blocks as f64);
            }
        });
    }
}

impl Stream {
    /// Whether the messages up to `cursor` are of the present, and no replay.
    fn is_live(&mut self, cursor: &Cursor, at_ms: u64, now: Instant) -> bool {
        let delay = match cursor.timestamp.0 {
            0 => 0,
            micros => at_ms.wrapping_sub(micros / 1000).cast_signed(),
        };
        let same = self
            .delay
            .filter(|(known, _)| known.abs_diff(delay) < CAUGHT_UP_MS);
        let (_, since) = *self.delay.insert(same.unwrap_or((delay, now)));
        let limit = if self.is_behind {
            CAUGHT_UP_MS
        } else {
            BEHIND_MS
        };
        let is_present = delay.unsigned_abs() < limit || now - since >= STEADY;
        let is_short = cursor.next.saturating_sub(self.next) <= LIVE_MESSAGES;
        let is_live = is_present && (is_short || !self.is_behind);
        (self.is_behind, self.next) = (!is_present, cursor.next);
        is_live
    }
}

/// Blocks that are about to be added to a holder's GPU.
struct Stored<'a, View> {
    view: &'a View,
    holder: Holder,
    keys: &'a [BlockKey],
}

impl<View: IndexView> Stored<'_, View> {
    /// The number of blocks of each [`Origin`].
    fn by_origin(&self) -> [usize; 3] {
        let origin = |key: &BlockKey| match copies(self.view, self.holder, *key) {
            (own, others) if !own.is_empty() || others.contains(Medium::Remote) => Origin::Loaded,
            (_, MediumSet::EMPTY) => Origin::Computed,
            _ => Origin::HeldElsewhere,
        };
        let (mut blocks, mut before) = ([0; 3], None);
        for stretch in self.keys.chunks(STRETCH) {
            let last = origin(&stretch[stretch.len() - 1]);
            if stretch.len() == 1 || last == before.unwrap_or_else(|| origin(&stretch[0])) {
                blocks[last as usize] += stretch.len();
            } else {
                stretch
                    .iter()
                    .for_each(|key| blocks[origin(key) as usize] += 1);
            }
            before = Some(last);
        }
        blocks
    }
}

/// The media on which `holder` has a block, and those on which other engines have it.
fn copies(view: &impl IndexView, holder: Holder, key: BlockKey) -> (MediumSet, MediumSet) {
    let (mut own, mut others) = (MediumSet::EMPTY, 0);
    for (other, media) in view.holders(key) {
        if other == holder {
            own = media;
        } else if view.is_confirmed(other) {
            others |= media.bits();
        }
    }
    (own, MediumSet::from_bits(others))
}
