//! Edits of holder sets, and a cache of their results.

use proto_model::Medium;

use crate::lanes;
use crate::lanes::HolderSetId;

/// Entries of the cache; a power of two.
const CACHE: usize = 2048;

/// One change to a set.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum HolderSetEdit {
    /// Adds the slot's copy on this medium.
    Add { slot: u32, medium: Medium },
    /// Removes the slot's copy on this medium.
    Remove { slot: u32, medium: Medium },
    /// Removes the holders of the purge's current pass.
    Clean,
}

impl HolderSetEdit {
    /// Returns whether the set changed.
    pub(super) fn apply(self, set: &mut Vec<u64>) -> bool {
        match self {
            Self::Add { slot, medium } => {
                let (span, bit) = lanes::locate(slot);
                let lane = lanes::lane(span, medium, bit);
                match find(set, lane) {
                    Ok(index) if set[index] & bit != 0 => return false,
                    Ok(index) => set[index] |= bit,
                    Err(index) => set.insert(index, lane),
                }
                true
            }
            Self::Remove { slot, medium } => {
                let (span, bit) = lanes::locate(slot);
                let Ok(index) = find(set, lanes::lane(span, medium, bit)) else {
                    return false;
                };
                if set[index] & bit == 0 {
                    return false;
                }

                set[index] &= !bit;
                if set[index] & lanes::SLOTS == 0 {
                    set.remove(index);
                }
                true
            }
            Self::Clean => false,
        }
    }

    /// The edit as one number, for the key of the cache.
    fn code(self) -> u32 {
        match self {
            Self::Add { slot, medium } => slot << 3 | (medium as u32) << 1,
            Self::Remove { slot, medium } => slot << 3 | (medium as u32) << 1 | 1,
            Self::Clean => u32::MAX,
        }
    }
}

/// The position, or insertion point, of the lane with the same span and medium.
fn find(set: &[u64], lane: u64) -> Result<usize, usize> {
    set.binary_search_by_key(&lanes::head(lane), |lane| lanes::head(*lane))
}

/// A direct-mapped cache from (set, edit) to the resulting set.
#[derive(Debug)]
pub(super) struct EditCache {
    /// The set before, the edit's code, and the set after.
    entries: Box<[(HolderSetId, u32, HolderSetId)]>,
    /// Whether an entry was written since the cache was last cleared.
    used: bool,
}

impl Default for EditCache {
    fn default() -> Self {
        Self {
            entries: vec![(HolderSetId::EMPTY, 0, HolderSetId::EMPTY); CACHE].into(),
            used: false,
        }
    }
}

impl EditCache {
    pub(super) fn bytes(&self) -> usize {
        self.entries.len() * size_of::<(HolderSetId, u32, HolderSetId)>()
    }

    /// Must not be called with the empty set, which marks unused entries.
    pub(super) fn get(&self, set: HolderSetId, edit: HolderSetEdit) -> Option<HolderSetId> {
        let (before, code, after) = self.entries[cache_index(set, edit.code())];
        (before == set && code == edit.code()).then_some(after)
    }

    pub(super) fn put(&mut self, set: HolderSetId, edit: HolderSetEdit, after: HolderSetId) {
        self.entries[cache_index(set, edit.code())] = (set, edit.code(), after);
        self.used = true;
    }

    /// Call before set ids are reused.
    pub(super) fn clear(&mut self) {
        if std::mem::take(&mut self.used) {
            self.entries
                .fill((HolderSetId::EMPTY, 0, HolderSetId::EMPTY));
        }
    }
}

fn cache_index(set: HolderSetId, code: u32) -> usize {
    let hash = (u64::from(set.0) << 32 | u64::from(code)).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    (hash >> 53) as usize % CACHE
}
