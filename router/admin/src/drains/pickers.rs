//! The pickers' reports about drains, from all scorers that are reached.

use std::collections::BTreeMap;

use common_live::DrainUpdatesByScorer;
use proto_api::v1::{AppliedDrain, PickerPresence, ReportingPicker};
use proto_model::DrainId;

use super::{PoolDrain, PoolName};

pub(super) struct PickerDrainReports<'a> {
    by_id: BTreeMap<u64, &'a ReportingPicker>,
    /// Some scorer is reached that every picker has had the time to join.
    pub(super) is_complete: bool,
}

/// One picker of a drain's pool.
pub(super) struct PickerDrainStatus<'a> {
    pub(super) id: u64,
    pub(super) host: &'a str,
    pub(super) presence: PickerPresence,
    /// `None` if the picker has not heard of the drain.
    pub(super) applied: Option<&'a AppliedDrain>,
}

impl<'a> PickerDrainReports<'a> {
    pub(super) fn of(updates: &'a DrainUpdatesByScorer) -> Self {
        let mut by_id = BTreeMap::new();
        for picker in updates.values().flat_map(|update| &update.pickers) {
            let known = by_id.entry(picker.id).or_insert(picker);
            if picker.presence < known.presence {
                *known = picker;
            }
        }

        Self {
            by_id,
            is_complete: updates.values().any(|update| update.is_settled),
        }
    }

    /// Whether a joined picker has the same host. It may be the same service after a restart.
    pub(super) fn has_joined_beside(&self, picker: &PickerDrainStatus<'_>) -> bool {
        let mut all = self.by_id.values();
        all.any(|other| other.host == picker.host && other.presence() == PickerPresence::Joined)
    }

    /// Without those that have left on purpose.
    pub(super) fn of_drain(
        &self,
        drain: &PoolDrain,
    ) -> impl Iterator<Item = PickerDrainStatus<'a>> {
        self.of_pool(&drain.pool, Some(drain.id))
    }

    /// The same for a pool, whose drain may not be stored.
    pub(super) fn of_pool(
        &self,
        pool: &PoolName,
        drain: Option<DrainId>,
    ) -> impl Iterator<Item = PickerDrainStatus<'a>> {
        self.by_id.values().copied().filter_map(move |picker| {
            let report = picker.report.as_ref()?;
            let is_of_pool = report.cluster == pool.cluster && report.pools.contains(&pool.name);
            if !is_of_pool || picker.presence() == PickerPresence::Left {
                return None;
            }

            let mut applied = report.drains.iter();
            Some(PickerDrainStatus {
                id: picker.id,
                host: &picker.host,
                presence: picker.presence(),
                applied: applied.find(|applied| Some(DrainId(applied.id)) == drain),
            })
        })
    }
}

impl PickerDrainStatus<'_> {
    pub(super) fn is_joined(&self) -> bool {
        self.presence == PickerPresence::Joined
    }

    /// A picker that is cut off keeps the drains that it has, so its last report stays true.
    pub(super) fn may_use_engine(&self) -> bool {
        self.applied.is_none_or(|applied| applied.is_in_use)
    }

    pub(super) fn holds_drain(&self) -> bool {
        self.applied.is_some_and(|applied| applied.is_held)
    }

    pub(super) fn name(&self) -> String {
        format!("the picker on {}", self.host)
    }
}
