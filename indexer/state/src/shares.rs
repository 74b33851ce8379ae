//! Who gives way when a command needs more capacity than the limits on blocks leave.
//!
//! Blocks off the GPU go first, beginning with the publisher that has most. A publisher loses all
//! of them at once: an image knows neither their age nor their place in a prompt, and a hole makes
//! the rest of a prompt useless. Blocks on the GPU go only if their publisher holds far more than
//! the others. If nobody gives way, new blocks are refused.
//!
//! Every choice depends on what an image holds and on nothing else, so all copies choose alike.
//!
//! A publisher's *share* is the limit divided by the number of publishers. At its own limit a
//! publisher loses its own blocks off the GPU. Under [`proto_model::Rules::FIRST`] nothing gives
//! way, and a refused block makes its publisher `suspect`.

use std::sync::Arc;

use proto_model::{Change, Delta, EventsCommand, Medium, Outcome, Publisher, Rules, Trust};

use crate::limits::StateLimits;
use crate::publisher::{ApplyContext, PublisherState};
use crate::state::State;

/// Blocks off the GPU give way if they are at least this part of a table, since the rest is copied.
const WORTHWHILE_PART: usize = 8;

/// A publisher loses its blocks on the GPU if it holds this many times the mean of the others. In a
/// store that is too small for a uniform fleet, engines would otherwise displace each other in turn.
const OVERSIZED: usize = 4;

/// The capacity that a command's new messages may need, in blocks.
#[derive(Default)]
struct Demand {
    stored: usize,
    removed: usize,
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
        let Demand { stored, removed } = Demand::of(command, state);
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

    fn is_within_share(&self, state: &PublisherState) -> bool {
        state.table.weight() <= self.limits.blocks / self.publishers.len()
    }

    /// A requester beyond its share takes nothing from publishers within theirs.
    fn most_off_gpu(&self, requester: &Publisher) -> Option<Arc<Publisher>> {
        let may_take_from_all = self.is_within_share(self.publishers.get(requester)?);
        let (name, state) = self
            .publishers
            .iter()
            .filter(|(_, state)| may_take_from_all || !self.is_within_share(state))
            .max_by_key(|(_, state)| state.off_gpu())?;
        (state.off_gpu() > 0).then(|| Arc::clone(name))
    }

    fn oversized(&self, requester: &Publisher) -> Option<Arc<Publisher>> {
        if !self.is_within_share(self.publishers.get(requester)?) {
            return None;
        }

        let (name, largest) = self
            .publishers
            .iter()
            .max_by_key(|(_, state)| state.table.weight())?;
        let held = largest.table.weight();
        let mean_of_others = (self.blocks_total - held).checked_div(self.publishers.len() - 1)?;

        let is_oversized = !self.is_within_share(largest) && held > OVERSIZED * mean_of_others;
        is_oversized.then(|| Arc::clone(name))
    }

    fn give_way(
        &mut self,
        publisher: &Publisher,
        deltas: &mut Vec<Delta>,
        shrink: fn(&mut PublisherState, &mut ApplyContext<'_>),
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

impl Demand {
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
    fn keep_gpu_only(&mut self, context: &mut ApplyContext<'_>) {
        let kept = self
            .table
            .with_copies_on(Medium::Gpu, self.groups.columns());
        self.empty_table(context);
        self.table = kept;
        self.update_all_members(&mut context.deltas);
    }
}
