//! Who gives way when a command needs more room than the limits on blocks leave.
//!
//! Blocks off the GPU go first, those of their largest holder before the others. A publisher loses
//! all of them at once: the state knows neither their age nor their place in a prompt, and a hole
//! makes the rest of a prompt useless. Blocks on the GPU go only if their publisher holds far more
//! than the others. If nobody gives way, new blocks are refused.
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

/// The room that a command's new messages may need, in blocks.
#[derive(Default)]
struct Demand {
    stored: usize,
    removed: usize,
}

impl State {
    /// Drops blocks until those of the command fit, or nobody else has to give way.
    pub(crate) fn make_room(&mut self, command: &EventsCommand, deltas: &mut Vec<Delta>) {
        let asker = &command.publisher;
        let state = self.publishers.get(asker);
        let Some(state) = state.filter(|_| self.limits.rules >= Rules::SECOND) else {
            return;
        };
        let Demand { stored, removed } = Demand::of(command, state);
        if stored == 0 {
            return;
        }
        if state.table.weight() + stored > self.limits.blocks_per_publisher && state.off_gpu() > 0 {
            self.give_way(asker, deltas, PublisherState::keep_gpu_only);
        }
        while self.blocks_total + stored > self.limits.blocks
            && let Some(holder) = self.most_off_gpu(asker)
        {
            self.give_way(&holder, deltas, PublisherState::keep_gpu_only);
        }
        let growth = stored.saturating_sub(removed);
        if growth > 0
            && self.blocks_total + growth > self.limits.blocks
            && let Some(holder) = self.oversized(asker)
        {
            self.give_way(&holder, deltas, PublisherState::empty_table);
        }
    }

    fn is_within_share(&self, state: &PublisherState) -> bool {
        state.table.weight() <= self.limits.blocks / self.publishers.len()
    }

    /// An asker beyond its share takes nothing from publishers within theirs.
    fn most_off_gpu(&self, asker: &Publisher) -> Option<Arc<Publisher>> {
        let asks_fairly = self.is_within_share(self.publishers.get(asker)?);
        let holders = self.publishers.iter();
        let holders = holders.filter(|(_, state)| asks_fairly || !self.is_within_share(state));
        let (name, state) = holders.max_by_key(|(_, state)| state.off_gpu())?;
        (state.off_gpu() > 0).then(|| Arc::clone(name))
    }

    fn oversized(&self, asker: &Publisher) -> Option<Arc<Publisher>> {
        if !self.is_within_share(self.publishers.get(asker)?) {
            return None;
        }
        let holders = self.publishers.iter();
        let (name, state) = holders.max_by_key(|(_, state)| state.table.weight())?;
        let held = state.table.weight();
        let mean = (self.blocks_total - held).checked_div(self.publishers.len() - 1)?;
        (!self.is_within_share(state) && held > OVERSIZED * mean).then(|| Arc::clone(name))
    }

    fn give_way(
        &mut self,
        holder: &Publisher,
        deltas: &mut Vec<Delta>,
        shrink: fn(&mut PublisherState, &mut ApplyContext<'_>),
    ) {
        self.change(holder, deltas, |state, context| {
            let (held, before) = (state.table.weight(), state.status(holder));
            shrink(state, context);
            context.counters.blocks_refused += (held - state.table.weight()) as u64;
            state.lower_trust(Trust::Partial);
            // A new count of markers alone does not cause a status.
            let status = state.status(holder);
            if status.cursor == before.cursor && status != before {
                context.deltas.push(Delta::Status(status));
            }
            Outcome::default()
        });
    }
}

impl StateLimits {
    /// The most trust in a publisher of which a block was refused for lack of room.
    pub(crate) fn trust_when_full(&self) -> Trust {
        match self.rules >= Rules::SECOND {
            true => Trust::Partial,
            false => Trust::Suspect,
        }
    }
}

impl Demand {
    /// Messages that the state has already are not counted, so a repeated command drops nothing.
    fn of(command: &EventsCommand, state: &PublisherState) -> Self {
        let (mut demand, messages) = (Self::default(), command.messages.iter());
        let new = messages.filter(|message| message.sequence >= state.position.next);
        for change in new.flat_map(|message| &message.changes) {
            match change {
                Change::Stored { blocks, .. } => demand.stored += blocks.len(),
                Change::StoredByHash { hashes, .. } => demand.stored += hashes.len(),
                Change::Removed { hashes, .. } => demand.removed += hashes.len(),
                Change::Cleared { .. } | Change::GroupExcluded { .. } | Change::Unreadable => {}
            }
        }
        demand
    }
}

impl PublisherState {
    /// About the room that [`Self::keep_gpu_only`] frees; 0 if that is not worth its cost.
    fn off_gpu(&self) -> usize {
        let members = |medium| usize::try_from(self.table.members(medium)).unwrap_or(usize::MAX);
        let (held, on_gpu) = (self.table.weight(), members(Medium::Gpu));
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
