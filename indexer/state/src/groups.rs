//! The KV-cache groups of one publisher.

use proto_model::{Medium, MediumSet};
use smallvec::SmallVec;

use crate::table::GROUPS_MAX;

/// Most excluded groups that are remembered.
pub(crate) const EXCLUDED_MAX: usize = 64;

/// The column that counts the copies of markers, whatever groups there are.
pub(crate) const MARKERS: usize = 0;

/// A group that takes part in deciding memberships.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Group {
    pub(crate) id: u16,
    /// The media on which the group has stored blocks.
    pub(crate) media: MediumSet,
}

/// The known groups and their media. A group's index in the list is the table's column for its
/// copies. The first column is the cheapest, because a run's masks hold it.
#[derive(Debug, Clone, Default)]
pub(crate) struct KnownCacheGroups {
    list: SmallVec<Group, 1>,
    excluded: SmallVec<u16, 4>,
}

/// The effect of a store in a group.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum CacheGroupAdmissionVerdict {
    Known,
    /// From now on a member on the medium needs a copy in this group too.
    NewOnMedium,
    /// Its copies do not count.
    Excluded,
    TooMany,
}

impl KnownCacheGroups {
    pub(crate) fn list(&self) -> &[Group] {
        &self.list
    }

    /// The groups known not to be prefix-complete, ascending.
    pub(crate) fn excluded(&self) -> &[u16] {
        &self.excluded
    }

    /// Restores the groups of an image.
    pub(crate) fn restore(&mut self, list: &[Group], excluded: &[u16]) {
        self.list = list.into();
        self.excluded = excluded.into();
    }

    /// Columns of the groups that a member on `medium` must have copies in.
    pub(crate) fn on(&self, medium: Medium) -> impl Iterator<Item = usize> + '_ {
        self.list
            .iter()
            .enumerate()
            .filter(move |(_, group)| group.media.contains(medium))
            .map(|(column, _)| column)
    }

    /// Whether the group has the first column, and its copies alone make members on `medium`.
    pub(crate) fn decides_alone(&self, id: u16, medium: Medium) -> bool {
        self.index(id) == Some(0) && self.on(medium).eq([0])
    }

    /// Whether a group is kept only in CPU memory, beside another on the GPU, as with vLLM's HiSparse. A hit
    /// then needs both media, but each medium's members are decided alone.
    pub(crate) fn are_split(&self) -> bool {
        let is_on_cpu_only = |group: &Group| group.media == MediumSet::EMPTY.with(Medium::Cpu);
        self.on(Medium::Gpu).next().is_some() && self.list.iter().any(is_on_cpu_only)
    }

    /// Columns that a block can have. The first exists without any group, for markers.
    pub(crate) fn columns(&self) -> usize {
        self.list.len().max(1)
    }

    pub(crate) fn index(&self, id: u16) -> Option<usize> {
        self.list.iter().position(|group| group.id == id)
    }

    pub(crate) fn is_excluded(&self, id: u16) -> bool {
        self.excluded.binary_search(&id).is_ok()
    }

    /// Notes a store in the group on the medium.
    pub(crate) fn stored(&mut self, id: u16, medium: Medium) -> CacheGroupAdmissionVerdict {
        if let Some(group) = self.list.iter_mut().find(|group| group.id == id) {
            if group.media.contains(medium) {
                return CacheGroupAdmissionVerdict::Known;
            }
            group.media = group.media.with(medium);
            return CacheGroupAdmissionVerdict::NewOnMedium;
        }

        if self.is_excluded(id) {
            return CacheGroupAdmissionVerdict::Excluded;
        }
        if self.list.len() == GROUPS_MAX {
            return CacheGroupAdmissionVerdict::TooMany;
        }

        let media = MediumSet::EMPTY.with(medium);
        self.list.push(Group { id, media });
        CacheGroupAdmissionVerdict::NewOnMedium
    }

    /// No group has copies on the medium, and each becomes known there again with its next store.
    pub(crate) fn forget_medium(&mut self, medium: Medium) {
        for group in &mut self.list {
            group.media = group.media.without(medium);
        }
    }

    /// Excludes the group and returns its column, if it was known. The last group takes over that
    /// column, so the caller must move the last group's counts there.
    pub(crate) fn exclude(&mut self, id: u16) -> Option<usize> {
        if let Err(index) = self.excluded.binary_search(&id)
            && self.excluded.len() < EXCLUDED_MAX
        {
            self.excluded.insert(index, id);
        }

        let column = self.index(id)?;
        self.list.swap_remove(column);
        Some(column)
    }
}
