//! Lowers the trust of a match whose blocks may be of no use, although the index has all of the engine's
//! events.

use std::sync::Arc;

use proto_model::Medium;
use scorer_replica::KnownPublisher;

use super::scored_endpoint::ScoredEndpoint;
use crate::engines::OldAdapterBlocks;

#[derive(Default)]
pub(crate) struct DoubtfulBlocks<'a> {
    /// Set if the query's adapter has been replaced.
    pub(crate) of_old_adapter: Option<Arc<OldAdapterBlocks>>,
    /// Whether a publisher's `cpu` tier is a shared store, such as Mooncake's.
    pub(crate) shares_cpu: Option<&'a dyn Fn(&KnownPublisher) -> bool>,
}

impl DoubtfulBlocks<'_> {
    #[inline]
    pub(super) fn lower_trust(&self, scored: &mut ScoredEndpoint, known: &KnownPublisher) {
        let blocks = scored.held.reusable_on;
        let is_on = |medium: Medium| blocks[medium as usize] > 0;

        if let Some(old) = &self.of_old_adapter {
            let may_be_old = |medium| is_on(medium) && old.may_be_on(known, medium);
            if Medium::ALL.into_iter().any(may_be_old) {
                scored.trust.note_replaced_adapter();
            }
        }

        let is_in_store = is_on(Medium::Cpu) && self.shares_cpu.is_some_and(|shares| shares(known));
        if is_in_store || is_on(Medium::Disk) || is_on(Medium::Remote) {
            scored.trust.note_unreported_removals();
        }
    }
}
