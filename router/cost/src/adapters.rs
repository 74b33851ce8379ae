//! Whether a request's LoRA adapter is on an engine's GPU.

use std::collections::VecDeque;

use serde::{Deserialize, Serialize};

/// The most adapters that are remembered of one engine.
const ADAPTERS_MAX: usize = 256;

/// Adapters that an engine is taken to keep if it does not say: SGLang's default.
const SLOTS: usize = 8;

/// A hash of an adapter's name.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct AdapterId(u64);

impl AdapterId {
    /// FNV-1a, which is equal in every process.
    pub fn of(name: &[u8]) -> Self {
        let add = |hash: u64, byte: &u8| (hash ^ u64::from(*byte)).wrapping_mul(0x100_0000_01b3);
        Self(name.iter().fold(0xcbf2_9ce4_8422_2325, add))
    }
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum AdapterState {
    /// It is on the GPU, or the request has none.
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
            let later = self.used.partition_point(|(_, used)| *used >= time);
            if self.used[..later]
                .iter()
                .all(|(other, _)| *other != adapter)
            {
                self.used.retain(|(other, _)| *other != adapter);
                self.used.insert(later, (adapter, time));
                self.used.truncate(ADAPTERS_MAX);
            }
        }
    }

    fn active(&self) -> impl Iterator<Item = AdapterId> {
        let active = self.used.iter().take_while(|it| it.1 >= self.reported_at);
        active.map(|(adapter, _)| *adapter)
    }
}

/// The adapters of one picker's requests at one engine, the latest first, each with its requests in
/// flight.
#[derive(Debug, Default)]
pub(crate) struct SentAdapters(VecDeque<(AdapterId, u32)>);

impl SentAdapters {
    pub(crate) fn begin(&mut self, adapter: AdapterId) {
        let known = self.0.iter().position(|(other, _)| *other == adapter);
        let requests = known.and_then(|at| self.0.remove(at)).map_or(0, |it| it.1);
        self.0.push_front((adapter, requests + 1));
        self.0.truncate(ADAPTERS_MAX);
    }

    pub(crate) fn end(&mut self, adapter: AdapterId) {
        if let Some((_, requests)) = self.0.iter_mut().find(|(other, _)| *other == adapter) {
            *requests = requests.saturating_sub(1);
        }
    }

    /// Engines keep the adapters that were used last.
    pub(crate) fn state(&self, adapter: AdapterId, reported: &Adapters) -> AdapterState {
        let is_reported = |adapter| reported.active().any(|other| other == adapter);
        let own = self.0.iter().filter(|(_, requests)| *requests > 0);
        let own = own.map(|it| it.0).filter(|it| !is_reported(*it));
        let is_kept = match reported.slots {
            0 => self.0.iter().take(SLOTS).any(|it| it.0 == adapter),
            slots => reported.used.iter().take(slots).any(|it| it.0 == adapter),
        };
        if is_reported(adapter) || own.clone().any(|other| other == adapter) {
            AdapterState::Ready
        } else if (1..=own.count() + reported.active().count()).contains(&reported.slots) {
            AdapterState::NoSlot
        } else if is_kept {
            AdapterState::Ready
        } else {
            AdapterState::Absent
        }
    }
}
