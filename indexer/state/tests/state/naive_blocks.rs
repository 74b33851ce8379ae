//! The naive model's blocks: copies, keys, parked copies.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use proto_model::*;

#[derive(Debug)]
pub(crate) struct NaiveBlocks {
    pub(crate) trust: Trust,
    pub(crate) spaces: BTreeSet<KeySpace>,
    pub(crate) parked: Vec<Parked>,
    /// What each held hash means: its key and the scope of its key.
    meaning: BTreeMap<u64, (BlockKey, u64)>,
    /// Copies per (hash, group, medium), never zero.
    copies: BTreeMap<(u64, u16, Medium), u64>,
    /// Every (medium, group) that was seen to store.
    groups: BTreeSet<(Medium, u16)>,
    /// What is on the GPU, and what was there since [`Self::take_updates`].
    on_gpu: BTreeSet<BlockKey>,
    updates: RouteUpdates,
    /// Looking for news after every block takes too long with many blocks.
    records_updates: bool,
    excluded: BTreeSet<u16>,
    /// Hashes that stand for "this group has this block".
    markers: BTreeSet<u64>,
}

impl Default for NaiveBlocks {
    fn default() -> Self {
        Self {
            trust: Trust::Exact,
            spaces: BTreeSet::new(),
            parked: Vec::new(),
            meaning: BTreeMap::new(),
            copies: BTreeMap::new(),
            groups: BTreeSet::new(),
            on_gpu: BTreeSet::new(),
            updates: RouteUpdates::default(),
            records_updates: true,
            excluded: BTreeSet::new(),
            markers: BTreeSet::new(),
        }
    }
}

/// What events say that matters to routes.
#[derive(Debug, Clone, Default)]
pub(crate) struct RouteUpdates {
    /// Keys that were on the GPU and then were not.
    pub(crate) given_up: BTreeSet<BlockKey>,
    /// Whether nothing is left there.
    pub(crate) ended: bool,
}

#[derive(Debug, Clone)]
pub(crate) struct Parked {
    hash: u64,
    needs: u64,
    local: Option<LocalHash>,
    scope: Scope,
    medium: Medium,
    group: u16,
}

impl NaiveBlocks {
    /// For a test without routes.
    pub(crate) fn without_updates() -> Self {
        Self {
            records_updates: false,
            ..Self::default()
        }
    }

    /// Every (medium, key) with a copy in every group known on the medium, and
    /// every marker where it has a copy.
    pub(crate) fn members(&self) -> BTreeSet<(Medium, BlockKey)> {
        let mut members = BTreeSet::new();
        for (hash, (key, _)) in &self.meaning {
            if self.markers.contains(hash) {
                members.extend(self.media_of(*hash).map(|medium| (medium, *key)));
                continue;
            }
            for medium in Medium::ALL {
                let mut groups = self.groups.iter().filter(|(m, _)| *m == medium).peekable();
                let any = groups.peek().is_some();
                if any && groups.all(|(_, g)| self.copies.contains_key(&(*hash, *g, medium))) {
                    members.insert((medium, *key));
                }
            }
        }
        members
    }

    /// The medium of each group's copies of the hash.
    fn media_of(&self, hash: u64) -> impl Iterator<Item = Medium> {
        let copies = self.copies.range((hash, 0, Medium::Gpu)..);
        copies.map_while(move |((of, _, medium), _)| (*of == hash).then_some(*medium))
    }

    pub(crate) fn take_updates(&mut self) -> RouteUpdates {
        std::mem::take(&mut self.updates)
    }

    /// Notes what has left the GPU.
    fn look(&mut self) {
        if !self.records_updates {
            return;
        }
        let members = self.members();
        let on_gpu = members.iter().filter(|(medium, _)| *medium == Medium::Gpu);
        let on_gpu: BTreeSet<_> = on_gpu.map(|(_, key)| *key).collect();
        let before = std::mem::replace(&mut self.on_gpu, on_gpu);
        self.updates
            .given_up
            .extend(before.difference(&self.on_gpu));
    }

    pub(crate) fn change(&mut self, change: &Change, spaces: &[KeySpace]) {
        if let Change::Cleared { medium } = change {
            self.updates.ended |= medium.is_none_or(|medium| medium == Medium::Gpu);
        }
        match change {
            Change::Stored {
                space,
                medium,
                group,
                parent,
                blocks,
            } => {
                let mut parent = parent.map(|hash| hash.0);
                for block in blocks {
                    self.store(
                        &spaces[usize::from(*space)],
                        *medium,
                        *group,
                        parent,
                        *block,
                    );
                    parent = Some(block.hash.0);
                }
            }
            Change::StoredByHash {
                medium,
                group,
                space,
                hashes,
            } if spaces[usize::from(*space)].group().is_some() => {
                if self.groups.iter().any(|(_, g)| g == group) {
                    self.exclude(*group);
                    self.forget_what_has_no_copies();
                }
                let space = &spaces[usize::from(*space)];
                self.counts(space, *medium, *group);
                for block in hashes {
                    let hash = marker_hash(*group, *block).0;
                    self.markers.insert(hash);
                    let parked = Parked {
                        hash,
                        needs: block.0,
                        local: None,
                        scope: space.scope(),
                        medium: *medium,
                        group: *group,
                    };
                    let held = self.meaning.get(&hash).map(|(key, _)| *key);
                    match held.or_else(|| self.resolve(&parked)) {
                        Some(key) => _ = self.add(hash, key, parked.scope, *medium, *group),
                        None => self.parked.push(parked),
                    }
                }
            }
            Change::StoredByHash {
                medium,
                group,
                space,
                hashes,
            } => {
                for hash in hashes {
                    self.store_by_hash(&spaces[usize::from(*space)], *medium, *group, hash.0);
                }
            }
            Change::Removed {
                medium,
                group,
                hashes,
            } => {
                hashes
                    .iter()
                    .for_each(|hash| self.remove(hash.0, *group, *medium));
            }
            Change::Cleared { medium: None } => {
                (self.trust, self.parked) = (Trust::Exact, Vec::new());
                self.copies.clear();
            }
            Change::Cleared {
                medium: Some(medium),
            } => {
                self.parked.retain(|parked| parked.medium != *medium);
                self.copies.retain(|(_, _, m), _| m != medium);
            }
            Change::StoredInGroup(_) => {
                unreachable!("the model has the rules without inner markers")
            }
            Change::GroupExcluded { group } => self.exclude(*group),
            Change::Unreadable => self.trust = self.trust.min(Trust::Suspect),
        }
        self.forget_what_has_no_copies();
    }

    fn exclude(&mut self, group: u16) {
        self.excluded.insert(group);
        self.groups.retain(|(_, g)| *g != group);
        self.parked.retain(|parked| parked.group != group);
        let markers = &self.markers;
        self.copies
            .retain(|(hash, g, _), _| *g != group || markers.contains(hash));
    }

    /// Names the space and the group; false if the copies do not count.
    fn counts(&mut self, space: &KeySpace, medium: Medium, group: u16) -> bool {
        if let Some(markers) = space.group() {
            let first = !self.spaces.iter().any(|known| known.group().is_some());
            if first && self.excluded.contains(&markers.number) && !self.meaning.is_empty() {
                self.trust = self.trust.min(Trust::Partial);
            }
            self.spaces.insert(space.clone());
            return true;
        }
        self.spaces.insert(space.clone());
        if !self.excluded.contains(&group) {
            self.groups.insert((medium, group));
            self.look();
        }
        !self.excluded.contains(&group)
    }

    fn store(
        &mut self,
        space: &KeySpace,
        medium: Medium,
        group: u16,
        parent: Option<u64>,
        block: StoredBlock,
    ) {
        if !self.counts(space, medium, group) {
            return;
        }
        let (hash, scope) = (block.hash.0, space.scope());
        let parked = Parked {
            hash,
            needs: parent.unwrap_or(hash),
            local: Some(block.local),
            scope,
            medium,
            group,
        };
        let key = match (space.profile, parent) {
            (Profile::Engine, _) => Some(scope.engine_key(block.hash)),
            (Profile::Content, None) => {
                Some(scope.key(ContentChainHasher::root().push(block.local)))
            }
            (Profile::Content, Some(_)) => self.resolve(&parked),
        };
        match key {
            Some(key) => self.add_and_wake(hash, key, scope, medium, group),
            None => self.parked.push(parked),
        }
    }

    fn store_by_hash(&mut self, space: &KeySpace, medium: Medium, group: u16, hash: u64) {
        if !self.counts(space, medium, group) {
            return;
        }
        let scope = space.scope();
        if space.profile == Profile::Engine {
            let key = scope.engine_key(EngineHash(hash));
            return self.add_and_wake(hash, key, scope, medium, group);
        }
        match self.meaning.get(&hash) {
            Some((key, _)) => self.add_and_wake(hash, *key, scope, medium, group),
            None => {
                self.parked.push(Parked {
                    hash,
                    needs: hash,
                    local: None,
                    scope,
                    medium,
                    group,
                });
            }
        }
    }

    fn remove(&mut self, hash: u64, group: u16, medium: Medium) {
        let hash = match self.groups.iter().any(|(_, g)| *g == group) {
            true => hash,
            false => marker_hash(group, EngineHash(hash)).0,
        };
        if let Some(count) = self.copies.get_mut(&(hash, group, medium)) {
            *count -= 1;
            if *count == 0 {
                self.copies.remove(&(hash, group, medium));
            }
        } else if let Some(at) = self
            .parked
            .iter()
            .position(|p| (p.hash, p.group, p.medium) == (hash, group, medium))
        {
            self.parked.remove(at);
        }
        if self.media_of(hash).next().is_none() {
            self.meaning.remove(&hash);
        }
        self.look();
    }

    /// The key of a copy whose parent (or, without content, whose own hash) is held.
    fn resolve(&self, parked: &Parked) -> Option<BlockKey> {
        let (key, scope) = self.meaning.get(&parked.needs)?;
        match parked.local {
            None if self.markers.contains(&parked.hash) => {
                let of_block = |space: &&KeySpace| space.scope().0 == *scope;
                let space = self.spaces.iter().find(of_block)?;
                Some(space.marker_key(space.scope(), parked.group, *key))
            }
            None => Some(*key),
            Some(_) if *scope != parked.scope.0 => None,
            Some(local) => {
                let mut chain = ContentChainHasher::after(parked.scope.chain(*key));
                Some(parked.scope.key(chain.push(local)))
            }
        }
    }

    fn add_and_wake(&mut self, hash: u64, key: BlockKey, scope: Scope, medium: Medium, group: u16) {
        let mut known = VecDeque::new();
        if self.add(hash, key, scope, medium, group) {
            known.push_back(hash);
        }
        while let Some(hash) = known.pop_front() {
            let waiting: Vec<Parked> = self
                .parked
                .iter()
                .filter(|parked| parked.needs == hash)
                .cloned()
                .collect();
            let stay = |p: &Parked| p.needs != hash || self.resolve(p).is_none();
            let stays: Vec<Parked> = self.parked.iter().filter(|p| stay(p)).cloned().collect();
            self.parked = stays;
            for parked in waiting {
                let Some(key) = self.resolve(&parked) else {
                    continue;
                };
                if self.add(parked.hash, key, parked.scope, parked.medium, parked.group) {
                    known.push_back(parked.hash);
                }
            }
        }
    }

    /// Adds a copy; true if the hash was not held before.
    fn add(&mut self, hash: u64, key: BlockKey, scope: Scope, medium: Medium, group: u16) -> bool {
        let new = !self.meaning.contains_key(&hash);
        let (held, _) = *self.meaning.entry(hash).or_insert((key, scope.0));
        if held != key {
            self.trust = self.trust.min(Trust::Suspect);
        }
        *self.copies.entry((hash, group, medium)).or_default() += 1;
        new
    }

    fn forget_what_has_no_copies(&mut self) {
        let held: BTreeSet<u64> = self.copies.keys().map(|(hash, ..)| *hash).collect();
        self.meaning.retain(|hash, _| held.contains(hash));
        self.look();
    }
}
