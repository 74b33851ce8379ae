//! Computes and caches the set of engines that may serve requests with the same requirements, such as a model.
//!
//! The cost of a request must not grow with the fleet. So a large pool applies the rules once for each
//! [`Requirements`] and change of the pool, and caches the result.

use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use common_engine::WeightsRevision;
use common_openai::Refused;
use hashbrown::HashMap;
use parking_lot::Mutex;
use pool_load::{COMPARED_WHOLE_MAX, Policy};
use pool_monitor::{AsleepAwakeEngineCounts, Engine, EngineId, Engines, PoolSnapshot};
use quick_cache::Weighter;
use quick_cache::unsync::Cache;
use router_cost::{EngineGroupDemand, draw};
use smallvec::SmallVec;
use tokio::time::Instant;

use super::rules;
use crate::hash::EnginesHash;
use crate::request::{Purpose, Requirements};
use crate::{SubsetEntry, stable_hash};

/// Bounds each cache, in engines. Clients choose the models' names, and so the number of entries.
const CACHED_ENGINES_MAX: u64 = 1 << 16;

/// An entry weighs as much as this many engines, beside those that it lists.
const ENTRY_ENGINES: usize = 8;

/// This many bytes of a request's requirements weigh as much as an engine.
const BYTES_PER_ENGINE: usize = 32;

/// How long a group that was found saturated is not searched for capacity again.
const SATURATED_FOR: Duration = Duration::from_millis(20);

/// Engines whose capacity is counted under one lock.
const COUNTED_AT_ONCE: usize = 8;

/// The eligible engines of this cluster.
pub(super) struct EligibleSet {
    pub(super) snapshot: Arc<PoolSnapshot>,
    /// The monitor's generation before the rules were applied.
    generation: u64,
    pub(super) decode: EligibleRoleGroup,
    pub(super) prefill: EligibleRoleGroup,
    /// The shortest context of the decode engines, if their lengths differ. Always `None` in a small
    /// set, whose engines are all listed anyway.
    pub(super) context_min: Option<u32>,
    /// Why no engine is eligible. Both groups are then empty, but a peer may still serve the request.
    pub(super) refusal: Option<Refused>,
    pub(super) sleep: AsleepAwakeEngineCounts,
    /// No engine or peer lists the model, and an engine may load it as an adapter.
    pub(super) may_be_new_adapter: bool,
}

impl EligibleSet {
    fn new(monitor: &Engines, snapshot: &Arc<PoolSnapshot>, requirements: &Requirements) -> Self {
        // The generation is read first, so that a change from here on makes the set outdated.
        let mut set = Self {
            snapshot: Arc::clone(snapshot),
            generation: monitor.generation(),
            decode: EligibleRoleGroup::default(),
            prefill: EligibleRoleGroup::default(),
            context_min: None,
            refusal: None,
            sleep: AsleepAwakeEngineCounts::default(),
            may_be_new_adapter: false,
        };

        match rules::decode_engines(monitor, snapshot, requirements) {
            Ok(engines) => {
                set.decode = EligibleRoleGroup::new(&engines);
                set.prefill =
                    EligibleRoleGroup::new(&rules::prefill_engines(snapshot, requirements));
            }
            Err(refused) => set.refusal = Some(refused),
        }

        let eligible = &set.decode.engines;
        set.sleep = rules::sleep_counts(snapshot, requirements, eligible);
        set.may_be_new_adapter = rules::may_be_new_adapter(snapshot, &requirements.model, eligible);

        if set.is_large() {
            set.context_min = set.decode.shortest_context(&requirements.model);
        }
        set
    }

    pub(super) fn is_large(&self) -> bool {
        self.decode.is_large() || self.prefill.is_large()
    }

    pub(super) fn groups(&self) -> [&EligibleRoleGroup; 2] {
        [&self.decode, &self.prefill]
    }
}

/// The eligible engines of one role.
#[derive(Default)]
pub(super) struct EligibleRoleGroup {
    /// In the pool's order. A large group is sorted by address, so that all pickers draw alike.
    pub(super) engines: Vec<Arc<Engine>>,
    hash: OnceLock<EnginesHash>,
    pub(super) demand: Mutex<Option<Box<DemandSnapshot>>>,
    /// Positions in `engines`. Each is listed with its port and without.
    by_address: OnceLock<HashMap<SubsetEntry, SmallVec<u32, 2>>>,
    by_weights: OnceLock<HashMap<Arc<WeightsRevision>, Vec<EngineId>>>,
    /// When a draw last found every engine saturated.
    saturated_at: Mutex<Option<Instant>>,
    /// The recent counts that found no capacity or no known load, by their asker.
    empty_counts: Mutex<HashMap<u64, (Instant, Option<usize>)>>,
}

/// The demand of a large group, which is too costly to read for each request.
#[derive(Clone, Copy)]
pub(super) struct DemandSnapshot {
    pub(super) demand: EngineGroupDemand,
    pub(super) read_at: Instant,
    /// The ledger's sum before the demand was read.
    pub(super) added_tokens: u64,
}

impl EligibleRoleGroup {
    fn new(engines: &[&Arc<Engine>]) -> Self {
        let mut group = Self {
            engines: engines.iter().copied().cloned().collect(),
            ..Self::default()
        };
        if group.is_large() {
            group.engines.sort_by_cached_key(|engine| engine.id.address);
        }
        group
    }

    /// Whether a request is compared with only some of the engines.
    pub(super) fn is_large(&self) -> bool {
        self.engines.len() > COMPARED_WHOLE_MAX
    }

    pub(super) fn hash(&self) -> EnginesHash {
        *self
            .hash
            .get_or_init(|| EnginesHash(stable_hash(&self.ids())))
    }

    /// The engines that an address can mean.
    pub(super) fn at(&self, address: SubsetEntry) -> impl Iterator<Item = &Arc<Engine>> {
        let by_address = self.by_address.get_or_init(|| self.index_by_address());
        let positions = by_address.get(&address).into_iter().flatten();
        positions.map(|position| &self.engines[*position as usize])
    }

    pub(super) fn get(&self, id: EngineId) -> Option<&Arc<Engine>> {
        let address = SubsetEntry::exactly(id.address);
        self.at(address).find(|engine| engine.id == id)
    }

    /// Some engines by chance. If any engine has capacity, so has one of them.
    pub(super) fn draw(&self, limits: &Policy, seed: u64) -> impl Iterator<Item = EngineId> {
        let has_capacity = |position: usize| has_unsaturated_rank(&self.engines[position], limits);

        // Searching a saturated group visits every engine, so that is done only now and then.
        let saturated_at = *self.saturated_at.lock();
        let is_saturated = saturated_at.is_some_and(|since| since.elapsed() < SATURATED_FOR);

        let is_enough = |position| is_saturated || has_capacity(position);
        let drawn = draw(self.engines.len(), seed, is_enough);
        if !is_saturated && !drawn.iter().copied().any(has_capacity) {
            *self.saturated_at.lock() = Some(Instant::now());
        }

        drawn.into_iter().map(|position| self.engines[position].id)
    }

    pub(super) fn with_weights(&self, weights: &WeightsRevision) -> &[EngineId] {
        let by_weights = self.by_weights.get_or_init(|| self.index_by_weights());
        by_weights.get(weights).map_or(&[], Vec::as_slice)
    }

    /// Some of the engines that match `weights` best, by chance. None if all engines have the same weights.
    pub(super) fn draw_closest(&self, weights: &WeightsRevision) -> Vec<EngineId> {
        let by_weights = self.by_weights.get_or_init(|| self.index_by_weights());
        let closest = by_weights
            .iter()
            .min_by_key(|(own, _)| own.compare(weights));
        let Some((_, engines)) = closest.filter(|_| by_weights.len() > 1) else {
            return Vec::new();
        };

        let drawn = draw(engines.len(), rand::random(), |_| true);
        drawn
            .into_iter()
            .map(|position| engines[position])
            .collect()
    }

    /// Adds up the capacity of a few engines at a time, from a random start, until it is `enough`.
    /// `None` stands for engines of which no load is known. Requests with the same `asker` find the same capacity.
    pub(super) fn count_capacity(
        &self,
        asker: u64,
        enough: usize,
        capacity_of: impl Fn(&[Arc<Engine>]) -> Option<usize>,
    ) -> Option<usize> {
        if let Some((counted_at, capacity)) = self.empty_counts.lock().get(&asker).copied()
            && counted_at.elapsed() < SATURATED_FOR
        {
            return capacity;
        }

        let start = rand::random_range(0..=self.engines.len());
        let (before, after) = self.engines.split_at(start);
        let chunks = after
            .chunks(COUNTED_AT_ONCE)
            .chain(before.chunks(COUNTED_AT_ONCE));

        let mut capacity = None;
        for engines in chunks {
            if let Some(more) = capacity_of(engines) {
                *capacity.get_or_insert(0) += more;
            }
            if capacity >= Some(enough) {
                return capacity;
            }
        }

        // Requests use capacity up, so any that was found must be counted again next time.
        if matches!(capacity, None | Some(0)) {
            let mut empty_counts = self.empty_counts.lock();
            empty_counts.retain(|_, (counted_at, _)| counted_at.elapsed() < SATURATED_FOR);
            empty_counts.insert(asker, (Instant::now(), capacity));
        }
        capacity
    }

    fn ids(&self) -> Vec<EngineId> {
        self.engines.iter().map(|engine| engine.id).collect()
    }

    /// `None` if all contexts are equally long.
    fn shortest_context(&self, model: &str) -> Option<u32> {
        let length_of = |engine: &Arc<Engine>| rules::context_length(engine, model);
        let shortest = self.engines.iter().map(length_of).min()?;
        let longest = self.engines.iter().map(length_of).max()?;
        (shortest < longest).then_some(shortest)
    }

    fn index_by_weights(&self) -> HashMap<Arc<WeightsRevision>, Vec<EngineId>> {
        let mut by_weights = HashMap::<_, Vec<_>>::new();
        for engine in &self.engines {
            by_weights
                .entry(engine.weights())
                .or_default()
                .push(engine.id);
        }
        by_weights
    }

    fn index_by_address(&self) -> HashMap<SubsetEntry, SmallVec<u32, 2>> {
        let mut by_address = HashMap::<_, SmallVec<_, _>>::new();
        for (position, engine) in (0..).zip(&self.engines) {
            for address in SubsetEntry::covering(engine.id.address) {
                by_address.entry(address).or_default().push(position);
            }
        }
        by_address
    }
}

fn has_unsaturated_rank(engine: &Engine, limits: &Policy) -> bool {
    engine
        .load()
        .is_some_and(|sample| !sample.is_saturated(limits))
}

/// Makes eligible sets, and caches those of large pools.
pub(super) struct EligibleSets {
    monitor: Arc<Engines>,
    cache: Mutex<SetCache>,
}

/// Most adapters of a model have the same engines. So requirements only point to a set, and equal sets
/// are kept once.
struct SetCache {
    generation: u64,
    by_requirements: Cache<Requirements, Weak<EligibleSet>, EngineCountWeighter>,
    by_content: Cache<EligibleSetKey, Arc<EligibleSet>, EngineCountWeighter>,
}

#[derive(Clone, PartialEq, Eq, Hash)]
struct EligibleSetKey {
    /// A cached set keeps its snapshot alive, so no other snapshot has this address.
    snapshot_address: usize,
    decode: Vec<EngineId>,
    prefill: Vec<EngineId>,
    context_min: Option<u32>,
    sleep: AsleepAwakeEngineCounts,
    may_be_new_adapter: bool,
}

impl EligibleSets {
    pub(super) fn new(monitor: Arc<Engines>) -> Self {
        let cache = SetCache {
            generation: 0,
            by_requirements: Cache::with_weighter(CACHED_ENGINES_MAX, EngineCountWeighter),
            by_content: Cache::with_weighter(CACHED_ENGINES_MAX, EngineCountWeighter),
        };

        Self {
            monitor,
            cache: Mutex::new(cache),
        }
    }

    /// The engines of `snapshot` that are eligible now.
    pub(super) fn get(
        &self,
        snapshot: &Arc<PoolSnapshot>,
        requirements: &Requirements,
    ) -> Arc<EligibleSet> {
        // An engine's sleep is no part of the generation, so a set for waking could be outdated.
        let is_small = snapshot.engines.len().max(snapshot.prefill.len()) <= COMPARED_WHOLE_MAX;
        if is_small || requirements.purpose == Purpose::Wake {
            return Arc::new(EligibleSet::new(&self.monitor, snapshot, requirements));
        }

        let cached = self.cache.lock().get(requirements);
        if let Some(set) = cached
            && set.generation == self.monitor.generation()
            && Arc::ptr_eq(&set.snapshot, snapshot)
        {
            return set;
        }

        let set = Arc::new(EligibleSet::new(&self.monitor, snapshot, requirements));
        if set.refusal.is_some() {
            return set;
        }
        self.cache.lock().insert(requirements, set)
    }
}

impl SetCache {
    fn get(&self, requirements: &Requirements) -> Option<Arc<EligibleSet>> {
        self.by_requirements.get(requirements)?.upgrade()
    }

    /// Returns the set, or an equal one that was there before.
    fn insert(&mut self, requirements: &Requirements, set: Arc<EligibleSet>) -> Arc<EligibleSet> {
        if set.generation < self.generation {
            return set;
        }
        if set.generation > self.generation {
            self.generation = set.generation;
            self.by_requirements.clear();
            self.by_content.clear();
        }

        let content = EligibleSetKey {
            snapshot_address: Arc::as_ptr(&set.snapshot).addr(),
            decode: set.decode.ids(),
            prefill: set.prefill.ids(),
            context_min: set.context_min,
            sleep: set.sleep,
            may_be_new_adapter: set.may_be_new_adapter,
        };
        let set = self.by_content.get(&content).cloned().unwrap_or(set);

        self.by_content.insert(content, Arc::clone(&set));
        self.by_requirements
            .insert(requirements.clone(), Arc::downgrade(&set));
        set
    }
}

/// Weighs the entries of both caches.
#[derive(Clone)]
struct EngineCountWeighter;

impl Weighter<Requirements, Weak<EligibleSet>> for EngineCountWeighter {
    fn weight(&self, requirements: &Requirements, _: &Weak<EligibleSet>) -> u64 {
        (ENTRY_ENGINES + requirements.heap_bytes() / BYTES_PER_ENGINE) as u64
    }
}

impl Weighter<EligibleSetKey, Arc<EligibleSet>> for EngineCountWeighter {
    fn weight(&self, content: &EligibleSetKey, _: &Arc<EligibleSet>) -> u64 {
        (ENTRY_ENGINES + content.decode.len() + content.prefill.len()) as u64
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use pool_discovery::{PoolEndpoint, PoolView};

    use super::*;

    fn group(addresses: impl Iterator<Item = String>) -> EligibleRoleGroup {
        let engines = Vec::from_iter(addresses.map(|at| Engine::at(at.parse().unwrap())));
        EligibleRoleGroup::new(&Vec::from_iter(&engines))
    }

    #[test]
    fn an_address_without_a_port_means_all_of_its_engines() {
        let addresses = ["10.0.0.1:80", "10.0.0.1:81", "[::ffff:10.0.0.2]:80"];
        let group = group(addresses.map(String::from).into_iter());
        let found = |address| group.at(SubsetEntry::parse(address).unwrap()).count();

        let asked = ["10.0.0.1", "10.0.0.1:81", "10.0.0.1:82", "10.0.0.2:80"];
        assert_eq!(asked.map(found), [2, 1, 0, 1]);
        assert!(
            group
                .engines
                .iter()
                .all(|engine| group.get(engine.id).is_some())
        );
    }

    #[test]
    fn models_with_the_same_engines_share_a_set_and_made_up_names_evict_no_busy_one() {
        let endpoint = |port: u16| Arc::new(PoolEndpoint::new("", ([127, 0, 0, 1], port).into()));
        let view = PoolView {
            endpoints: (1..=100).map(endpoint).collect(),
            ..PoolView::default()
        };
        let (_views, receiver) = tokio::sync::watch::channel(Arc::new(view));
        let monitor = Arc::new(Engines::new(Default::default(), receiver).unwrap());
        let sets = EligibleSets::new(Arc::clone(&monitor));
        let requirements = |model: &str| {
            let mut requirements = Requirements::default();
            requirements.model = model.to_owned();
            requirements
        };
        let set_of = |model: &str| sets.get(&monitor.current(), &requirements(model));

        let busy = set_of("busy");
        assert_eq!(busy.decode.engines.len(), 100);

        // Each of these names weighs as much as a thousand engines.
        for number in 0..200 {
            let name = format!("{number:032000}");
            assert!(Arc::ptr_eq(&set_of(&name), &busy));
            assert!(sets.cache.lock().get(&requirements("busy")).is_some());
        }

        let cache = sets.cache.lock();
        assert!(cache.by_requirements.weight() <= CACHED_ENGINES_MAX);
        assert!(cache.by_requirements.len() < 70);
        assert_eq!(cache.by_content.len(), 1);
    }

    #[test]
    fn capacity_count_stops_once_the_needed_amount_is_found() {
        let group = group((0..1000).map(|port| format!("10.0.0.1:{port}")));
        let visited = Cell::new(0);
        let each_has_one = |some: &[Arc<Engine>]| {
            visited.set(visited.get() + some.len());
            Some(some.len())
        };

        assert!(group.count_capacity(0, 3, each_has_one) >= Some(3));
        assert!(visited.get() < 3 + COUNTED_AT_ONCE);

        assert_eq!(group.count_capacity(0, 2000, each_has_one), Some(1000));
        assert_eq!(group.count_capacity(0, 1, |_| None), None);
    }
}
