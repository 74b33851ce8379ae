//! Removes the index entries of blocks whose eviction was missed. A *sweep* is a revalidation of a
//! cache tier that ends by removing every entry that nothing has confirmed.
//!
//! On the GPU, stores and answers confirm a block. A tier announces nothing when it is hit, and keeps
//! longest what is used most. But whatever is used passes the GPU. So a tier's sweep spares the blocks
//! that the GPU has evicted during the revalidation, and those that it holds at the end.

use proto_model::{EngineHash, Medium, Trust, tier_hash};

use crate::learning_state::{Revalidation, RevalidationKind};
use crate::publisher::{BorrowedIndexFields, PublisherState};
use crate::table::UncertaintyFlags;

impl PublisherState {
    /// Does nothing unless the medium lists more than `above`, or if its sweep has begun.
    pub(crate) fn begin_sweep(
        &mut self,
        medium: Medium,
        above: u64,
        context: &mut BorrowedIndexFields<'_>,
    ) {
        if self.table.members(medium) > above && !self.learning.sweeps(medium) {
            self.trust = self.trust.min(Trust::Suspect);
            self.begin_revalidation(medium, RevalidationKind::Sweeping, context);
        }
    }

    /// What a loss does under [`Rules::FOURTH`](proto_model::Rules::FOURTH).
    pub(super) fn sweep_all_media(&mut self, context: &mut BorrowedIndexFields<'_>) {
        // A tier with nothing but orphans may never evict, and its revalidation would keep the
        // trust low.
        let is_unlisted = |medium| medium != Medium::Gpu && !self.table.has_copies_on(medium);
        let unlisted =
            Medium::ALL.map(|medium| is_unlisted(medium) && self.parked.has_copies_on(medium));
        if unlisted.contains(&true) {
            *context.parked_total -= self
                .parked
                .drop_where(|copy| unlisted[copy.medium as usize]);
        }

        for medium in Medium::ALL {
            if medium == Medium::Gpu || self.holds_any(medium) {
                self.require_revalidation(medium, RevalidationKind::Sweeping, context);
            }
        }
    }

    /// The GPU is about to evict these blocks or markers.
    pub(crate) fn spare_offloaded_copies(&mut self, hashes: &[EngineHash]) {
        for tier in Medium::ALL {
            if tier != Medium::Gpu && self.learning.sweeps(tier) {
                self.confirm_on(tier, hashes);
            }
        }
    }

    fn confirm_on(&mut self, tier: Medium, hashes: &[EngineHash]) {
        for hash in hashes
            .iter()
            .flat_map(|hash| [*hash, tier_hash(tier, *hash)])
        {
            if let Some(id) = self.table.find_on(hash.0, tier) {
                let uncertainty = self
                    .table
                    .uncertainty(id, tier)
                    .without(UncertaintyFlags::UNCONFIRMED);
                self.table.set_uncertainty(id, tier, uncertainty);
            }
        }
    }

    pub(super) fn sweep(
        &mut self,
        revalidation: &Revalidation,
        context: &mut BorrowedIndexFields<'_>,
    ) {
        let medium = revalidation.medium;
        *context.parked_total -= self
            .parked
            .drop_before(revalidation.first_parked, |copy| copy.medium == medium);
        if medium != Medium::Gpu && context.limits.sweeps_on_command() {
            self.confirm_on(medium, &self.confirmed_on_gpu());
        }

        let old: Vec<_> = self
            .table
            .uncertain_blocks(medium, UncertaintyFlags::OLD)
            .collect();
        for id in old {
            if self
                .table
                .uncertainty(id, medium)
                .contains(UncertaintyFlags::UNCONFIRMED)
            {
                self.limit_copies(id, medium, 0);
                context.counters.blocks_swept += 1;
            } else if !self
                .table
                .uncertainty(id, medium)
                .contains(UncertaintyFlags::UNCOUNTED)
            {
                // It was confirmed without a count. The engine has evicted any second copy by now.
                self.limit_copies(id, medium, 1);
            }
        }
        self.update_all_members(&mut context.deltas);
    }

    fn confirmed_on_gpu(&self) -> Vec<EngineHash> {
        let table = &self.table;
        let confirmed = table.ids().filter(|id| {
            table.has_copy(*id, Medium::Gpu)
                && !table
                    .uncertainty(*id, Medium::Gpu)
                    .contains(UncertaintyFlags::UNCONFIRMED)
        });
        confirmed.map(|id| EngineHash(table.hash(id))).collect()
    }
}
