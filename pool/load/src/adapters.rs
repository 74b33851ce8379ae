//! Whether a request's LoRA adapter is on an engine's GPU.

use std::collections::VecDeque;

use serde::{Deserialize, Serialize};

/// The most adapters that are remembered of one engine.
const ADAPTERS_MAX: usize = 256;

/// Adapters that an engine is taken to keep if it does not say: SGLang's default.
const SLOTS: usize = 8;

/// A hash of an adapter's name.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct AdapterId(u64);

impl AdapterId {
    /// FNV-1a, which is equal in every process.
    pub fn of(name: &[u8]) -> Self {
        let add = |hash: u64, byte: &u8| (hash ^ u64::from(*byte)).wrapping_mul(0x100_0000_01b3);
        Self(name.iter().fold(0xcbf2_9ce4_8422_2325, add))
    }
}

impl From<u64> for AdapterId {
    fn from(hash: u64) -> Self {
        Self(hash)
    }
}

impl From<AdapterId> for u64 {
    fn from(adapter: AdapterId) -> Self {
        adapter.0
    }
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum AdapterAvailability {
    /// The adapter is on the GPU, or the request has none.
    #[default]
    Ready,
    /// The engine has to load it.
    Absent,
    /// The engine can load it only when the requests of another adapter have ended.
    NoSlot,
}

/// What an engine's metrics say of its adapters.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Adapters {
    /// How many fit on the GPU; 0: the engine does not say.
    slots: usize,
    /// Each with the time of its last use, the latest first.
    used: Vec<(AdapterId, f64)>,
    /// The time of the newest report. Adapters that were used then have requests.
    reported_at: f64,
}

impl Adapters {
    /// Adds a report that these adapters had requests at a time. Reports may come in any order.
    pub fn note(&mut self, slots: usize, adapters: impl Iterator<Item = AdapterId>, time: f64) {
        self.slots = slots;
        self.reported_at = self.reported_at.max(time);

        for adapter in adapters.take(ADAPTERS_MAX) {
            let position = self.used.partition_point(|(_, used_at)| *used_at >= time);
            let used_later = &self.used[..position];
            if used_later.iter().any(|(other, _)| *other == adapter) {
                continue;
            }

            self.used.retain(|(other, _)| *other != adapter);
            self.used.insert(position, (adapter, time));
            self.used.truncate(ADAPTERS_MAX);
        }
    }

    /// The adapters that had requests in the newest report.
    fn active(&self) -> impl Iterator<Item = AdapterId> {
        self.used
            .iter()
            .take_while(|(_, used_at)| *used_at >= self.reported_at)
            .map(|(adapter, _)| *adapter)
    }
}

/// The adapters of the requests at one engine, the latest first.
#[derive(Debug, Default)]
pub struct SentAdapters(VecDeque<(AdapterId, AdapterUse)>);

#[derive(Debug, Clone, Copy, Default)]
struct AdapterUse {
    requests: u32,
    /// A request has run since the adapter last had none. vLLM's metrics list a waiting adapter as running.
    has_slot: bool,
}

impl SentAdapters {
    pub fn begin(&mut self, adapter: AdapterId) {
        let position = self.0.iter().position(|(other, _)| *other == adapter);
        let known = position.and_then(|index| self.0.remove(index));
        let mut used = known.map(|(_, used)| used).unwrap_or_default();
        used.requests += 1;

        self.0.push_front((adapter, used));
        self.0.truncate(ADAPTERS_MAX);
    }

    pub fn has_run(&mut self, adapter: Option<AdapterId>) {
        if let Some(used) = adapter.and_then(|adapter| self.use_of(adapter)) {
            used.has_slot = true;
        }
    }

    pub fn end(&mut self, adapter: AdapterId) {
        if let Some(used) = self.use_of(adapter) {
            used.requests = used.requests.saturating_sub(1);
            used.has_slot &= used.requests > 0;
        }
    }

    /// See [`QueuePrecedence::without_slot`](crate::QueuePrecedence::without_slot).
    pub fn without_slot(&self, adapter: AdapterId) -> u32 {
        let mut requests = 0;
        for (other, used) in &self.0 {
            if !used.has_slot {
                requests += used.requests;
            } else if *other == adapter {
                return 0;
            }
        }
        requests
    }

    fn use_of(&mut self, adapter: AdapterId) -> Option<&mut AdapterUse> {
        let found = self.0.iter_mut().find(|(other, _)| *other == adapter);
        found.map(|(_, used)| used)
    }

    pub fn state(&self, adapter: AdapterId, reported: &Adapters) -> AdapterAvailability {
        let is_reported = |adapter| reported.active().any(|other| other == adapter);
        let unreported = self
            .0
            .iter()
            .filter(|(other, used)| used.requests > 0 && !is_reported(*other))
            .map(|(other, _)| *other);
        if is_reported(adapter) || unreported.clone().any(|other| other == adapter) {
            return AdapterAvailability::Ready;
        }

        let busy_slots = unreported.count() + reported.active().count();
        if reported.slots > 0 && busy_slots >= reported.slots {
            return AdapterAvailability::NoSlot;
        }

        // Engines keep the adapters that were used last.
        let is_kept = match reported.slots {
            0 => self
                .0
                .iter()
                .take(SLOTS)
                .any(|(other, _)| *other == adapter),
            slots => reported
                .used
                .iter()
                .take(slots)
                .any(|(other, _)| *other == adapter),
        };
        if is_kept {
            AdapterAvailability::Ready
        } else {
            AdapterAvailability::Absent
        }
    }
}
