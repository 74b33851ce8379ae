//! A publisher's list of key spaces.
//!
//! Every adapter has a space, and an engine may serve new adapters for months. So from
//! [`Rules::FOURTH`](proto_model::Rules::FOURTH) on, spaces without blocks leave the list as it
//! grows. If the list is full of spaces in use, the blocks of a further one are refused.

use proto_model::{Delta, KeySpace, SpaceAnnounced, Trust};

use crate::changes::Changes;
use crate::publisher::KnownSpace;

/// Unused spaces are sought when the list's length is a multiple of this, because that reads every run.
const SEARCH_STEP: usize = 32;

/// Adapters leave one place in so many to the base model and its groups.
const BASE_MODEL_PART: usize = 64;

impl Changes<'_, '_> {
    /// The publisher's index of one of the command's spaces, which is announced if it is new. That
    /// may change the indexes of the others.
    pub(crate) fn space(&mut self, index_in_command: u16) -> Option<u16> {
        let index_in_command = usize::from(index_in_command);
        if let Some(index) = *self.indexes.get(index_in_command)? {
            return Some(index);
        }

        let space = &self.spaces[index_in_command];
        let index = match self.state.space_index(space) {
            Some(index) => index,
            None => self.announce(space)?,
        };
        self.indexes[index_in_command] = Some(index);
        Some(index)
    }

    fn announce(&mut self, space: &KeySpace) -> Option<u16> {
        if self.context.limits.heals() && !self.make_room_for_space(space) {
            return None;
        }

        let index = u16::try_from(self.state.spaces.len()).ok()?;
        if let Some(group) = space.group()
            && self.state.groups.is_excluded(group.number)
            && !self.state.spaces.iter().any(|known| known.is_group)
            && self.state.table.len() > 0
        {
            // An earlier writer did not record the blocks of excluded groups.
            self.state.lower_trust(Trust::Partial);
        }

        self.state.spaces.push(KnownSpace::new(space));
        self.context.deltas.push(Delta::Space(SpaceAnnounced {
            publisher: self.context.publisher.clone(),
            space: space.clone(),
        }));
        Some(index)
    }

    fn make_room_for_space(&mut self, space: &KeySpace) -> bool {
        let mut limit = self.context.limits.spaces();
        if space.lora.is_some() {
            limit -= limit / BASE_MODEL_PART;
        }

        let length = self.state.spaces.len();
        let is_due = length >= limit || (length > 0 && length.is_multiple_of(SEARCH_STEP));
        if is_due && !self.are_all_spaces_used {
            self.end_unused_spaces(&space.model);
        }
        self.state.spaces.len() < limit
    }

    /// The spaces of groups and of the base model stay, because they describe even an empty cache.
    fn end_unused_spaces(&mut self, model: &str) {
        let state = &mut *self.state;
        let always_stays = |known: &KnownSpace| {
            known.is_group || (known.space.lora.is_none() && known.space.model == model)
        };

        let mut is_used: Vec<bool> = state.spaces.iter().map(always_stays).collect();
        let waiting = state
            .parked
            .spaces_mut()
            .chain(state.healing.questions.spaces_mut());
        for index in state.table.spaces().chain(waiting.map(|index| *index)) {
            is_used[usize::from(index)] = true;
        }
        if !is_used.contains(&false) {
            self.are_all_spaces_used = true;
            return;
        }

        let mut new_indexes = Vec::with_capacity(is_used.len());
        for (known, is_used) in std::mem::take(&mut state.spaces).into_iter().zip(is_used) {
            new_indexes.push(state.spaces.len() as u16);
            if is_used {
                state.spaces.push(known);
            } else {
                self.context.deltas.push(Delta::SpaceEnded(SpaceAnnounced {
                    publisher: self.context.publisher.clone(),
                    space: known.space,
                }));
            }
        }

        state.table.renumber_spaces(&new_indexes);
        for index in state
            .parked
            .spaces_mut()
            .chain(state.healing.questions.spaces_mut())
        {
            *index = new_indexes[usize::from(*index)];
        }
        self.indexes.fill(None);
    }
}
