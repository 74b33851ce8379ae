//! Maintains a publisher's list of key spaces. Blocks of one key space share their model, LoRA
//! adapter, block size and hashing profile, so their keys can be compared.
//!
//! Every adapter has a space, and an engine may serve new adapters for months. So from
//! [`Rules::FOURTH`](proto_model::Rules::FOURTH) on, spaces without blocks leave the list as it
//! grows. If the list is full of spaces in use, the blocks of a further one are refused.

use proto_model::{Delta, KeySpace, SpaceAnnounced, Trust};

use crate::changes::ChangeApplier;
use crate::publisher::{KnownKeySpace, PublisherState};

/// Unused spaces are sought when the list's length is a multiple of this, because that reads every run.
const SEARCH_STEP: usize = 32;

/// Adapters leave one place in so many to the base model and its groups.
const BASE_MODEL_PART: usize = 64;

impl ChangeApplier<'_, '_> {
    /// The publisher's index of one of the command's spaces, which is announced if it is new. That
    /// may change the indexes of the others.
    pub(crate) fn space(&mut self, index_in_command: u16) -> Option<u16> {
        let index_in_command = usize::from(index_in_command);
        if let Some(index) = *self.indexes.get(index_in_command)? {
            return Some(index);
        }

        let space = &self.spaces[index_in_command];
        let index = self.intern(space)?;
        self.indexes[index_in_command] = Some(index);
        Some(index)
    }

    /// As [`Self::space`], for any space.
    pub(crate) fn intern(&mut self, space: &KeySpace) -> Option<u16> {
        self.state
            .space_index(space)
            .or_else(|| self.announce(space))
    }

    fn announce(&mut self, space: &KeySpace) -> Option<u16> {
        if self.context.limits.supports_learning() && !self.make_room_for_space(space) {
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

        self.state.spaces.push(KnownKeySpace::new(space));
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
            // The spaces of groups and of the base model stay, because they describe even an empty cache.
            // A new inner space needs its outer one.
            let outer = space.anchor().map(|_| space.outer());
            self.end_unused_spaces(|other| {
                other.group().is_none()
                    && outer.as_ref() != Some(other)
                    && (other.lora.is_some() || other.model != space.model)
            });
            self.are_all_spaces_used = self.state.spaces.len() == length;
        }
        self.state.spaces.len() < limit
    }

    /// Ends the selected spaces unless something is stored in them.
    pub(crate) fn end_unused_spaces(&mut self, is_selected: impl Fn(&KeySpace) -> bool) {
        let state = &mut *self.state;
        let mut is_used: Vec<bool> = state
            .spaces
            .iter()
            .map(|known| !is_selected(&known.space))
            .collect();
        for index in state.table.spaces() {
            is_used[usize::from(index)] = true;
        }
        for index in state.waiting_spaces() {
            is_used[usize::from(*index)] = true;
        }

        // Readers find inner markers through their outer space.
        for (index, known) in state.spaces.iter().enumerate() {
            if is_used[index]
                && known.space.anchor().is_some()
                && let Some(outer) = state.space_index(&known.space.outer())
            {
                is_used[usize::from(outer)] = true;
            }
        }
        if !is_used.contains(&false) {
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
        for index in state.waiting_spaces() {
            *index = new_indexes[usize::from(*index)];
        }
        self.indexes.fill(None);
    }
}

impl PublisherState {
    /// The indexes of key spaces that are kept outside the table.
    fn waiting_spaces(&mut self) -> impl Iterator<Item = &mut u16> {
        let copies = self.parked.spaces_mut().chain(self.unplaced.spaces_mut());
        copies.chain(self.learning.questions.spaces_mut())
    }
}
