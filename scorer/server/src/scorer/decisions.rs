//! Keeps the decisions that are reported to a scorer, and sums up what caches have saved.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use proto_api::v1::Decision;
use scorer_analytics::{EngineCounterIncrease, Savings};

use super::Scorer;
use crate::missed_hits::note_missed_hit;
use crate::reported_hits::check_hits;
use crate::resolve::ResolvedModelNames;
use crate::view::IndexReadView;

impl Scorer {
    /// Keeps a picker's decisions, and checks their predictions against what engines reported.
    pub fn report(&self, mut decisions: Vec<Decision>) {
        check_hits(&self.scoring.context, &decisions);

        // With disaggregated prefill, the chosen endpoint gets its blocks by a KV transfer.
        for decision in &decisions {
            if decision.prefill.is_some()
                && let Some(chosen) = decision.endpoints.first()
            {
                let replicas = self.scoring.replicas();
                replicas.report_decode_engine(&chosen.address);
            }
        }

        for decision in &mut decisions {
            note_missed_hit(&self.scoring.context, decision);
        }

        let bases = self.base_models(&decisions);
        let counter = self.counter.get().map(|counter| &**counter);
        self.decisions.keep(decisions, &bases, counter);
    }

    /// The base model of each name that is known. Adapters are too many to have sums of their own.
    fn base_models(&self, decisions: &[Decision]) -> BTreeMap<String, String> {
        let names: BTreeSet<_> = decisions
            .iter()
            .filter(|decision| decision.count_tokens().is_some())
            .map(|decision| &decision.model)
            .collect();

        let view = IndexReadView::of(self.scoring.replicas());
        let with_base = |name: &String| {
            let target = ResolvedModelNames::of_body(
                &self.scoring.context,
                &view.directories(),
                name,
                None,
                false,
                None,
            );
            Some((name.clone(), target.ok()?.stored))
        };
        names.into_iter().filter_map(with_base).collect()
    }

    /// What caches have saved in the last `period`.
    pub(crate) fn savings(&self, period: Duration) -> Savings {
        let replicas = self.scoring.replicas();
        let view = IndexReadView::of(replicas);
        let base_model = |name: &str| {
            let target =
                ResolvedModelNames::resolve(&self.scoring.context, &view.directories(), name, None);
            Some(target.ok()?.stored)
        };

        // The index must not wait for the sums, so the names are copied.
        let models_with_events: BTreeSet<_> = view
            .directories()
            .iter()
            .flat_map(|directory| directory.publishers())
            .filter(|publisher| publisher.holder.is_some())
            .map(|publisher| publisher.model().to_owned())
            .collect();

        Savings::of(
            self.decisions.routed_requests(),
            replicas.stored_blocks(),
            period,
            base_model,
            &models_with_events,
        )
    }

    /// Adds what the engines' counters have gained. `gains` also has the engines that were idle.
    pub fn add_counter_gains(&self, gains: &[EngineCounterIncrease]) {
        self.decisions.add_gains(gains);
    }
}
