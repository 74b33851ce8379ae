//! The eligible engines of a large pool, worked out once for each model, subset and change of the
//! pool.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use hashbrown::HashMap;
use router_cost::{COMPARED_WHOLE_MAX, Policy, draw};
use router_monitor::{Engine, EngineId, Engines, Roster};
use smallvec::SmallVec;

use crate::filter::eligible::{Need, eligible, eligible_for_prefill, is_waking};
use crate::stable_hash;
use crate::{Subset, SubsetEntry};
use router_openai::Refused;

/// Engines in all kept sets together. Clients choose the models' names, and so the number of sets.
const KEPT_ENGINES_MAX: usize = 1 << 16;

/// A name counts as so many engines.
const NAME_ENGINES: usize = 8;

/// How long a group that was found saturated is not searched for room again.
const SATURATED_FOR: Duration = Duration::from_millis(20);

/// Engines whose room is counted under one lock.
const COUNTED_AT_ONCE: usize = 8;

#[derive(Default)]
pub(crate) struct EligibleSets(Mutex<Kept>);

#[derive(Default)]
struct Kept {
    generation: u64,
    /// By a hash of the roster and the rest of the need, and also by one of their content.
    sets: HashMap<Subset, HashMap<u64, Arc<EligibleSet>>>,
    engines: usize,
}

pub(crate) struct EligibleSet {
    pub(crate) roster: Arc<Roster>,
    pub(crate) generation: u64,
    pub(crate) decode: Group,
    pub(crate) prefill: Group,
    /// The shortest context of the decode engines, if they differ.
    pub(crate) context_min: Option<u32>,
}

/// The eligible engines of one role.
pub(crate) struct Group {
    /// In the pool's order. A large group is sorted by address, so that all pickers draw alike.
    pub(crate) engines: Vec<Arc<Engine>>,
    /// Equal for groups of the same engines.
    pub(crate) hash: u64,
    /// Positions in `engines`. Each is listed with its port and without.
    by_address: HashMap<SubsetEntry, SmallVec<[u32; 2]>>,
    saturated_at: Mutex<Option<Instant>>,
    /// When a count last found no room, or no load.
    counted: Mutex<Option<(Instant, Option<usize>)>>,
}

impl EligibleSets {
    pub(crate) fn get(
        &self,
        engines: &Engines,
        roster: &Arc<Roster>,
        need: Need<'_>,
    ) -> Result<Arc<EligibleSet>, Refused> {
        let Need {
            subset,
            model,
            other_path,
        } = need;
        if other_path.is_some_and(is_waking) {
            return EligibleSet::new(engines, roster, need);
        }
        // A kept set holds its roster, so no other roster has that address.
        let key = stable_hash(&(Arc::as_ptr(roster), model, other_path.is_some()));
        let known = (self.kept().sets.get(subset)).and_then(|sets| sets.get(&key).cloned());
        if let Some(set) = known.filter(|set| set.generation == engines.generation()) {
            return Ok(set);
        }
        let set = EligibleSet::new(engines, roster, need)?;
        let mut kept = self.kept();
        if kept.generation < set.generation || kept.engines > KEPT_ENGINES_MAX {
            *kept = Kept {
                generation: set.generation,
                ..Kept::default()
            };
        }
        // Most adapters of a model have the same engines, and share one set.
        let (groups, at) = ((set.decode.hash, set.prefill.hash), Arc::as_ptr(roster));
        let content = stable_hash(&(at, groups, set.context_min, set.generation));
        let kept = &mut *kept;
        kept.engines += NAME_ENGINES;
        if let (Subset::Only(entries), false) = (subset, kept.sets.contains_key(subset)) {
            kept.engines += entries.len();
        }
        let sets = kept.sets.entry(subset.clone()).or_default();
        if !sets.contains_key(&content) {
            kept.engines += set.decode.engines.len() + set.prefill.engines.len();
        }
        let set = Arc::clone(sets.entry(content).or_insert(set));
        sets.insert(key, Arc::clone(&set));
        Ok(set)
    }

    fn kept(&self) -> MutexGuard<'_, Kept> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl EligibleSet {
    fn new(engines: &Engines, roster: &Arc<Roster>, need: Need<'_>) -> Result<Arc<Self>, Refused> {
        // Read first: a change from here on makes the set outdated.
        let generation = engines.generation();
        let decode = eligible(engines, roster, need)?;
        let contexts = decode.iter().map(|it| it.context(need.model));
        let contexts = contexts.map(|tokens| tokens.unwrap_or(u32::MAX));
        let context_max = contexts.clone().max();
        Ok(Arc::new(Self {
            roster: Arc::clone(roster),
            generation,
            context_min: contexts.min().filter(|min| Some(*min) < context_max),
            decode: Group::new(&decode),
            prefill: Group::new(&eligible_for_prefill(roster, need)),
        }))
    }

    pub(crate) fn large_groups(&self) -> impl Iterator<Item = &Group> {
        let groups = [&self.decode, &self.prefill].into_iter();
        groups.filter(|group| group.is_large())
    }
}

impl Group {
    fn new(engines: &[&Arc<Engine>]) -> Self {
        let mut engines: Vec<_> = engines.iter().copied().cloned().collect();
        if engines.len() > COMPARED_WHOLE_MAX {
            engines.sort_by_cached_key(|engine| engine.id.address);
        }
        let mut by_address = HashMap::<_, SmallVec<_>>::new();
        for (at, engine) in (0..).zip(&engines) {
            let entry = entry_of(engine.id);
            for port in [entry.port, None] {
                let positions = by_address.entry(SubsetEntry { port, ..entry });
                positions.or_default().push(at);
            }
        }
        Self {
            hash: stable_hash(&Vec::from_iter(engines.iter().map(|engine| engine.id))),
            engines,
            by_address,
            saturated_at: Mutex::default(),
            counted: Mutex::default(),
        }
    }

    pub(crate) fn is_large(&self) -> bool {
        self.engines.len() > COMPARED_WHOLE_MAX
    }

    /// The engines that an address can mean.
    pub(crate) fn at(&self, address: SubsetEntry) -> impl Iterator<Item = EngineId> {
        let positions = self.by_address.get(&address).map_or(&[][..], |at| at);
        positions.iter().map(|at| self.engines[*at as usize].id)
    }

    pub(crate) fn has(&self, engine: EngineId) -> bool {
        self.at(entry_of(engine)).any(|id| id == engine)
    }

    /// Adds up the room of some engines after others, until it is `enough`. `room_at` gives `None`
    /// where no load is known.
    pub(crate) fn room(
        &self,
        enough: usize,
        room_at: impl Fn(&[Arc<Engine>]) -> Option<usize>,
    ) -> Option<usize> {
        let counted = || self.counted.lock().unwrap_or_else(PoisonError::into_inner);
        let last = *counted();
        if let Some((_, room)) = last.filter(|(at, _)| at.elapsed() < SATURATED_FOR) {
            return room;
        }
        let (before, after) = (self.engines).split_at(rand::random_range(0..=self.engines.len()));
        let mut room = None;
        for some in after
            .chunks(COUNTED_AT_ONCE)
            .chain(before.chunks(COUNTED_AT_ONCE))
        {
            if let Some(more) = room_at(some) {
                *room.get_or_insert(0) += more;
            }
            if room >= Some(enough) {
                return room;
            }
        }
        // Room that requests take must be counted again.
        *counted() = (room <= Some(0)).then(|| (Instant::now(), room));
        room
    }

    /// Some engines by chance. If any engine has room, so has one of them.
    pub(crate) fn draw(&self, limits: &Policy, seed: u64) -> impl Iterator<Item = EngineId> {
        let has_room = |at: usize| {
            self.engines[at].load().is_some_and(|sample| {
                let ranks = sample.ranks.iter().map(|(_, load)| load);
                let mut loads = ranks.chain(sample.ranks.is_empty().then_some(&sample.load));
                loads.any(|load| !limits.is_saturated(load))
            })
        };
        let saturated_at = || (self.saturated_at.lock()).unwrap_or_else(PoisonError::into_inner);
        let is_saturated = saturated_at().is_some_and(|at| at.elapsed() < SATURATED_FOR);
        let drawn = draw(self.engines.len(), seed, |at| is_saturated || has_room(at));
        if !is_saturated && !drawn.iter().any(|at| has_room(*at)) {
            *saturated_at() = Some(Instant::now());
        }
        drawn.into_iter().map(|at| self.engines[at].id)
    }
}

fn entry_of(engine: EngineId) -> SubsetEntry {
    SubsetEntry {
        ip: engine.address.ip().to_canonical(),
        port: Some(engine.address.port()),
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    fn group(addresses: impl Iterator<Item = String>) -> Group {
        let engines = Vec::from_iter(addresses.map(|at| Engine::at(at.parse().unwrap())));
        Group::new(&Vec::from_iter(&engines))
    }

    #[test]
    fn an_address_without_a_port_means_all_of_its_engines() {
        let addresses = ["10.0.0.1:80", "10.0.0.1:81", "[::ffff:10.0.0.2]:80"];
        let group = group(addresses.map(String::from).into_iter());
        let found = |address| group.at(SubsetEntry::parse(address).unwrap()).count();
        let asked = ["10.0.0.1", "10.0.0.1:81", "10.0.0.1:82", "10.0.0.2:80"];
        assert_eq!(asked.map(found), [2, 1, 0, 1]);
        assert!(group.engines.iter().all(|engine| group.has(engine.id)));
    }

    #[test]
    fn room_is_counted_only_until_it_is_enough() {
        let group = group((0..1000).map(|port| format!("10.0.0.1:{port}")));
        let visited = Cell::new(0);
        let each_has_one = |some: &[Arc<Engine>]| {
            visited.set(visited.get() + some.len());
            Some(some.len())
        };
        assert!(group.room(3, each_has_one) >= Some(3));
        assert!(visited.get() < 3 + COUNTED_AT_ONCE);
        assert_eq!(group.room(2000, each_has_one), Some(1000));
        assert_eq!(group.room(1, |_| None), None);
    }
}
