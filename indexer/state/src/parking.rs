//! Parks a block whose key cannot be derived yet, as when its parent's event was missed. Adds the
//! block to the index once the key is known.
//!
//! A publisher at a limit loses its own oldest copy. From
//! [`Rules::FOURTH`](proto_model::Rules::FOURTH) on, the blocks that wait for that copy go with it,
//! and the limit of all publishers binds only those that have their equal share of it. Each
//! medium then counts apart, so that one tier's orphans never displace those of another.

use std::collections::VecDeque;

use proto_model::{EngineHash, LocalHash, Medium, Trust};

use crate::changes::ChangeApplier;
use crate::learning_state::BlockEvidence;
use crate::parked::ParkedBlockCopy;
use crate::stored::BlockDestination;

impl ChangeApplier<'_, '_> {
    pub(crate) fn park(
        &mut self,
        hash: EngineHash,
        needs: EngineHash,
        local: Option<LocalHash>,
        target: BlockDestination,
    ) {
        if self.is_full() {
            return self.refuse_blocks(1, target.medium);
        }
        self.drop_copies_before_gap(hash, target);

        if self.is_parking_full(target.medium) {
            if !self.make_room_to_park(target.medium) {
                return self.state.learning.note_forgotten(target.medium);
            }
            if local.is_some() {
                self.check_dropped_parent(needs, hash, target);
            }
        }

        self.state.parked.push(ParkedBlockCopy {
            hash,
            needs,
            local,
            space: target.space,
            medium: target.medium,
            group: target.group,
        });
        *self.context.parked_total += 1;
    }

    /// A removal takes the oldest copy. If that one were a stale entry, the new one would stay in
    /// its place.
    fn drop_copies_before_gap(&mut self, hash: EngineHash, target: BlockDestination) {
        let state = &mut *self.state;
        while let Some(id) = state.parked.oldest_copy(hash, target.group, target.medium)
            && state.learning.origin_of_parked(id, target.medium) == BlockEvidence::EventBeforeGap
        {
            state.parked.remove(id);
            *self.context.parked_total -= 1;
        }
    }

    fn is_parking_full(&self, medium: Medium) -> bool {
        let limits = self.context.limits;
        let parked = if limits.supports_learning() {
            self.state.parked.len_on(medium)
        } else {
            self.state.parked.len()
        };
        let has_its_share =
            !limits.supports_learning() || parked >= limits.parked / self.context.publishers;

        parked >= limits.parked_per_publisher
            || (*self.context.parked_total >= limits.parked && has_its_share)
    }

    /// False if the publisher has no copy to drop, so that the new one is lost.
    fn make_room_to_park(&mut self, medium: Medium) -> bool {
        // No listed block goes, so this needs no revalidation.
        if !self.is_isolated(medium) {
            self.state.trust = self.state.trust.min(Trust::Partial);
        }

        loop {
            self.context.counters.parked_dropped += 1;
            let oldest = if self.context.limits.supports_learning() {
                self.state.parked.pop_oldest_on(medium)
            } else {
                self.state.parked.pop_oldest()
            };
            let Some(oldest) = oldest else {
                return false;
            };
            *self.context.parked_total -= 1;
            if !self.context.limits.supports_learning() {
                return true;
            }

            let below = self.state.parked.drop_below(oldest.hash, oldest.medium);
            *self.context.parked_total -= below;
            self.context.counters.parked_dropped += below as u64;
            self.state.learning.note_forgotten(oldest.medium);
            if !self.is_parking_full(medium) {
                return true;
            }
        }
    }

    /// Gives keys to the copies parked for `hash`, then to those parked for them.
    pub(crate) fn resolve_parked(&mut self, hash: EngineHash) {
        let mut known = VecDeque::from([hash]);
        while let Some(hash) = known.pop_front() {
            for (id, copy) in self.state.parked.needing(hash) {
                let Some(derived) = self.key_of(&copy) else {
                    continue;
                };
                self.state.parked.remove(id);
                *self.context.parked_total -= 1;

                let target = BlockDestination {
                    space: copy.space,
                    medium: copy.medium,
                    group: copy.group,
                    decides_alone: false,
                    origin: self.state.learning.origin_of_parked(id, copy.medium),
                };
                let added = self.add(copy.hash, derived, target);
                if added.is_some_and(|added| added.is_new) {
                    known.push_back(copy.hash);
                    self.place_below(copy.hash, copy.needs);
                }
            }
        }
    }
}
