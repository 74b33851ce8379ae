//! Chooses whose blocks are evicted from the index when a command would exceed a limit on blocks.
//!
//! Blocks off the GPU go first, beginning with the publisher that has most. A publisher loses all
//! of them at once: a saved image of the state has neither their age nor their place in a prompt,
//! and a hole makes the rest of a prompt useless. Blocks on the GPU go only if their publisher
//! holds far more than the others. If nothing can be evicted, new blocks are refused.
//!
//! Every choice depends on what an image holds and on nothing else, so all replicas choose alike.
//!
//! A publisher's *share* is the limit divided by the number of publishers. At its own limit a
//! publisher loses its own blocks off the GPU. Under [`proto_model::Rules::FIRST`] nothing is
//! evicted, and a refused block makes its publisher `suspect`.

use std::sync::Arc;

use proto_model::{Change, Delta, EventsCommand, Medium, Outcome, Publisher, Rules, Trust};

use crate::limits::{BlockUsageBounds, StateLimits};
use crate::publisher::{BorrowedIndexFields, PublisherState};
use crate::state::State;

/// Blocks off the GPU give way if they are at least this part of a table, since the rest is copied.
const WORTHWHILE_PART: usize = 8;

/// A publisher loses its blocks on the GPU if it holds this many times the mean of the others. In a
/// store that is too small for a uniform fleet, engines would otherwise displace each other in turn.
const OVERSIZED: usize = 4;

/// The capacity that a command's new messages may need, in blocks.
#[derive(Default)]
struct BlockCapacityNeeded {
    stored: usize,
    removed: usize,
}

impl BlockUsageBounds {
    pub(crate) fn include(&mut self, state: &PublisherState) {
        let weight = state.table.weight();
        self.of_all = self.of_all.max(weight);
        if weight > self.with_off_gpu && state.off_gpu() > 0 {
            self.with_off_gpu = weight;
        }
    }
}

impl State {
    /// Drops blocks until those of the command fit, or nobody else has to give way.
    pub(crate) fn free_capacity_for(&mut self, command: &EventsCommand, deltas: &mut Vec<Delta>) {
        if self.limits.rules < Rules::SECOND {
            return;
        }
        let requester = &command.publisher;
        let Some(state) = self.publishers.get(requester) else {
            return;
        };
        let BlockCapacityNeeded { stored, removed } = BlockCapacityNeeded::of(command, state);
        if stored == 0 {
            return;
        }

        if state.table.weight() + stored > self.limits.blocks_per_publisher && state.off_gpu() > 0 {
            self.give_way(requester, deltas, PublisherState::keep_gpu_only);
        }

        while self.blocks_total + stored > self.limits.blocks
            && let Some(publisher) = self.most_off_gpu(requester)
        {
            self.give_way(&publisher, deltas, PublisherState::keep_gpu_only);
        }

        let growth = stored.saturating_sub(removed);
        if growth > 0
            && self.blocks_total + growth > self.limits.blocks
            && let Some(publisher) = self.oversized(requester)
        {
            self.give_way(&publisher, deltas, PublisherState::empty_table);
        }
    }

    fn share(&self) -> usize {
        self.limits.blocks / self.publishers.len()
    }

    fn is_within_share(&self, publisher: &Publisher) -> bool {
        let state = self.publishers.get(publisher);
        state.is_some_and(|state| state.table.weight() <= self.share())
    }

    /// A requester beyond its share takes nothing from publishers within theirs.
    fn most_off_gpu(&mut self, requester: &Publisher) -> Option<Arc<Publisher>> {
        let spared_weight = if self.is_within_share(requester) {
            0
        } else {
            self.share()
        };
        if self.weight_bounds.with_off_gpu <= spared_weight {
            return None;
        }

        let (name, off_gpu) = self.search_most(|state| {
            if state.table.weight() > spared_weight {
                state.off_gpu()
            } else {
                0
            }
        })?;
        (off_gpu > 0).then_some(name)
    }

    fn oversized(&mut self, requester: &Publisher) -> Option<Arc<Publisher>> {
        if !self.is_oversized(self.weight_bounds.of_all) || !self.is_within_share(requester) {
            return None;
        }

        let (name, weight) = self.search_most(|state| state.table.weight())?;
        self.is_oversized(weight).then_some(name)
    }

    fn is_oversized(&self, weight: usize) -> bool {
        let of_others = self.blocks_total.saturating_sub(weight);
        let mean = of_others.checked_div(self.publishers.len() - 1);
        weight > self.share() && mean.is_some_and(|mean| weight > OVERSIZED * mean)
    }

    /// The last publisher with the highest `measure`, and that value. Linear in the number of publishers.
    fn search_most(
        &mut self,
        measure: impl Fn(&PublisherState) -> usize,
    ) -> Option<(Arc<Publisher>, usize)> {
        self.weight_bounds = BlockUsageBounds::default();
        let measured = self.publishers.iter().map(|(name, state)| {
            self.weight_bounds.include(state);
            (name, measure(state))
        });

        let (name, most) = measured.max_by_key(|(_, value)| *value)?;
        Some((Arc::clone(name), most))
    }

    fn give_way(
        &mut self,
        publisher: &Publisher,
        deltas: &mut Vec<Delta>,
        shrink: fn(&mut PublisherState, &mut BorrowedIndexFields<'_>),
    ) {
        self.change(publisher, deltas, |state, context| {
            let held = state.table.weight();
            shrink(state, context);
            context.counters.blocks_refused += (held - state.table.weight()) as u64;
            state.lower_trust(Trust::Partial);
            Outcome::default()
        });
    }
}

impl StateLimits {
    /// The most trust in a publisher of which a block was refused for lack of capacity.
    pub(crate) fn trust_when_full(&self) -> Trust {
        if self.rules >= Rules::SECOND {
            Trust::Partial
        } else {
            Trust::Suspect
        }
    }
}

impl BlockCapacityNeeded {
    /// Messages that the state has already are not counted, so a repeated command drops nothing.
    fn of(command: &EventsCommand, state: &PublisherState) -> Self {
        let new_changes = command
            .messages
            .iter()
            .filter(|message| message.sequence >= state.position.next)
            .flat_map(|message| &message.changes);

        let mut demand = Self::default();
        for change in new_changes {
            match change {
                Change::Stored { blocks, .. } => demand.stored += blocks.len(),
                Change::StoredByHash { hashes, .. } => demand.stored += hashes.len(),
                Change::StoredInGroup(store) => demand.stored += store.blocks.len(),
                Change::Removed { hashes, .. } => demand.removed += hashes.len(),
                Change::Cleared { .. } | Change::GroupExcluded { .. } | Change::Unreadable => {}
            }
        }
        demand
    }
}

impl PublisherState {
    /// About the capacity that [`Self::keep_gpu_only`] frees; 0 if that is not worth its cost.
    fn off_gpu(&self) -> usize {
        let members = |medium| usize::try_from(self.table.members(medium)).unwrap_or(usize::MAX);
        let held = self.table.weight();
        let on_gpu = members(Medium::Gpu);
        let elsewhere = Medium::ALL.map(members).iter().sum::<usize>() - on_gpu;

        let freed = elsewhere.min(held - on_gpu);
        if freed < held / WORTHWHILE_PART {
            0
        } else {
            freed
        }
    }

    /// Readers get a new holder with the blocks that stay, which are usually far fewer than those
    /// that go.
    fn keep_gpu_only(&mut self, context: &mut BorrowedIndexFields<'_>) {
        let kept = self
            .table
            .with_copies_on(Medium::Gpu, self.groups.columns());
        self.empty_table(context);
        self.table = kept;
        self.update_all_members(&mut context.deltas);
    }
}

#[cfg(test)]
mod tests {
    use proto_model::{
        Command, Endpoint, EngineHash, Extras, KeySpace, Message, Profile, Rank, Timestamp,
    };

    use super::*;

    fn store(state: &mut State, rank: u32, medium: Medium, blocks: u64) {
        let publisher = Publisher {
            endpoint: Endpoint::new("c", "a").unwrap(),
            rank: Rank(rank),
        };
        let sequence = state.cursor(&publisher).map_or(0, |cursor| cursor.next);
        let hashes = (0..blocks).map(|block| EngineHash(1000 * sequence + block));

        let events = EventsCommand {
            publisher,
            model: "m".to_owned(),
            spaces: vec![KeySpace {
                profile: Profile::Engine,
                model: "m".to_owned(),
                lora: None,
                block_size: 16,
                extras: Extras::Published,
            }],
            messages: vec![Message {
                sequence,
                timestamp: Timestamp(sequence + 1),
                stream: None,
                changes: vec![Change::StoredByHash {
                    space: 0,
                    medium,
                    group: 0,
                    hashes: hashes.collect(),
                }],
            }],
        };
        state.apply(&Command::Events(events), &mut Vec::new());
    }

    /// A search shows by making a loose bound exact.
    fn store_causes_search(state: &mut State, rank: u32) -> bool {
        state.weight_bounds.of_all += 1;
        let loose = state.weight_bounds.of_all;

        store(state, rank, Medium::Gpu, 10);
        state.weight_bounds.of_all < loose
    }

    #[test]
    fn full_state_searches_for_eviction_only_while_a_candidate_exists() {
        let mut state = State::new(StateLimits {
            rules: Rules::SECOND,
            blocks: 100,
            ..StateLimits::default()
        });
        let [beyond_share, within_share, with_tier] = [0, 1, 2];
        store(&mut state, beyond_share, Medium::Gpu, 50);
        store(&mut state, within_share, Medium::Gpu, 20);
        store(&mut state, with_tier, Medium::Gpu, 25);
        store(&mut state, with_tier, Medium::Cpu, 5);

        assert!(!store_causes_search(&mut state, beyond_share));
        assert!(store_causes_search(&mut state, within_share));
        assert!(!store_causes_search(&mut state, within_share));
    }
}
