//! Begins and ends drains in the store, and reports their progress across all pickers. Any process can
//! do this.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use common_live::{DrainUpdatesByScorer, LiveViewMember};
use parking_lot::Mutex;
use pool_discovery::DrainTarget;
use pool_monitor::{DrainAnswer, DrainProgress, EndpointListing, PoolListing};
use proto_api::v1::{self, PickerPresence};
use proto_model::{DrainChange, DrainId, DrainRecord, RouteRecorded};
use tokio::time::{Instant, timeout};

use super::known_set::LatestDrainSet;
use super::pickers::PickerDrainReports;
use super::{PoolDrain, PoolName};

/// How long a command waits until the pickers have applied its change.
const APPLY_TIMEOUT: Duration = Duration::from_secs(2);

pub(crate) struct ClusterDrains {
    pub(super) member: Arc<LiveViewMember>,
    /// By cluster.
    known: Mutex<BTreeMap<String, LatestDrainSet>>,
}

impl ClusterDrains {
    pub(super) fn new(member: Arc<LiveViewMember>) -> Self {
        Self {
            member,
            known: Mutex::default(),
        }
    }

    pub(super) fn updates(&self) -> DrainUpdatesByScorer {
        self.member.drain_updates().borrow().clone()
    }

    /// The drains of a cluster's pools; `None` until any scorer has been heard.
    pub(super) fn in_cluster(&self, cluster: &str) -> Option<Vec<PoolDrain>> {
        self.with_restores(cluster).map(|(drains, _)| drains)
    }

    /// The same, with the number of times that the cluster's store was seen to be restored.
    pub(super) fn with_restores(&self, cluster: &str) -> Option<(Vec<PoolDrain>, u64)> {
        let updates = self.updates();
        let sets = updates
            .values()
            .filter_map(|update| update.sets.get(cluster));

        let mut known = self.known.lock();
        let known = known.entry(cluster.to_owned()).or_default();
        known.hear(sets, Instant::now());
        Some((readable(known.drains()?), known.restores))
    }

    /// Drains endpoints in their pools, and waits briefly until the pickers obey. Earlier drains of the
    /// same endpoints are replaced.
    ///
    /// # Errors
    /// Why the store may lack some of the drains.
    pub(crate) async fn begin(&self, wanted: &[(PoolName, DrainTarget)]) -> Result<(), String> {
        let mut changes: BTreeMap<&str, DrainChange> = BTreeMap::new();
        for (pool, target) in wanted {
            let change = changes.entry(&pool.cluster).or_default();
            let record = new_record(pool, target);
            let is_listed = |other: &DrainRecord| {
                other.pool == record.pool && other.endpoint == record.endpoint
            };
            if !change.begun.iter().any(is_listed) {
                change.begun.push(record);
            }
        }

        let mut begun = Vec::new();
        for (cluster, mut change) in changes {
            for earlier in self.in_cluster(cluster).unwrap_or_default() {
                if wanted.contains(&(earlier.pool, earlier.target)) {
                    change.ended.push(earlier.id);
                }
            }

            let mut stored = self.change(cluster, &change).await?;
            stored.retain(|drain| change.begun.iter().any(|record| record.id == drain.id));
            if stored.len() < change.begun.len() {
                return Err(store_is_full());
            }
            begun.extend(stored);
        }

        self.await_pickers(&begun, true).await;
        Ok(())
    }

    /// Ends drains, and waits briefly until the pickers obey.
    ///
    /// # Errors
    /// Why the store may still have some of the drains.
    pub(crate) async fn end(&self, drains: &[PoolDrain]) -> Result<(), String> {
        let mut changes: BTreeMap<&str, DrainChange> = BTreeMap::new();
        for drain in drains {
            let change = changes.entry(&drain.pool.cluster).or_default();
            change.ended.push(drain.id);
        }

        for (cluster, change) in changes {
            self.change(cluster, &change).await?;
        }
        self.await_pickers(drains, false).await;
        Ok(())
    }

    /// The answer about `endpoints`, for which the store has `drains`.
    pub(crate) fn answer(
        &self,
        endpoints: Vec<EndpointListing>,
        drains: &[PoolDrain],
    ) -> DrainAnswer {
        let updates = self.updates();
        let pickers = PickerDrainReports::of(&updates);
        let mut awaited = BTreeSet::new();
        let mut problems = BTreeSet::new();

        for picker in drains.iter().flat_map(|drain| pickers.of_drain(drain)) {
            if !picker.may_use_engine() {
                continue;
            }

            let name = picker.name();
            match picker.presence {
                PickerPresence::Missing => awaited.insert(format!("{name}, which is connected to no scorer")),
                PickerPresence::Vanished if pickers.has_joined_beside(&picker) => {
                    problems.insert(format!(
                        "an earlier picker on {} has vanished, and another one runs there. If that \
                         was a restart, nothing is wrong; otherwise the earlier one may use the engine",
                        picker.host
                    ))
                }
                PickerPresence::Vanished => problems.insert(format!(
                    "{name} has vanished without confirming the drain; if it still runs, it may use \
                     the engine"
                )),
                PickerPresence::Joined | PickerPresence::Left => awaited.insert(name),
            };
        }

        if !pickers.is_complete {
            awaited.insert("a scorer that knows all pickers".to_owned());
        }

        DrainAnswer {
            pool: PoolListing {
                endpoints,
                problems: problems.into_iter().collect(),
            },
            drain: DrainProgress {
                is_shared: true,
                awaited: awaited.into_iter().collect(),
                unreached: Vec::new(),
            },
        }
    }

    /// The names of the other pickers that are joined and serve any of these pools.
    pub(crate) fn other_pickers(&self, wanted: &[(PoolName, DrainTarget)]) -> BTreeSet<String> {
        let updates = self.updates();
        let pickers = PickerDrainReports::of(&updates);

        let all = wanted
            .iter()
            .flat_map(|(pool, _)| pickers.of_pool(pool, None));
        all.filter(|picker| picker.is_joined() && picker.id != self.member.id())
            .map(|picker| picker.name())
            .collect()
    }

    /// Returns the cluster's drains after the change.
    pub(super) async fn change(
        &self,
        cluster: &str,
        change: &DrainChange,
    ) -> Result<Vec<PoolDrain>, String> {
        let request = v1::ChangeDrainsRequest {
            cluster: cluster.to_owned(),
            change: Some(change.into()),
        };
        let set = self.member.change_drains(request).await?;

        let mut known = self.known.lock();
        let known = known.entry(cluster.to_owned()).or_default();
        known.hear([&set].into_iter(), Instant::now());
        Ok(readable(&set.drains))
    }

    /// Waits until every joined picker of the drains' pools has applied them, or has dropped them.
    async fn await_pickers(&self, drains: &[PoolDrain], are_applied: bool) {
        let mut updates = self.member.drain_updates();
        let obeyed = updates.wait_for(|updates| {
            let pickers = PickerDrainReports::of(updates);
            let mut all = drains.iter().flat_map(|drain| pickers.of_drain(drain));
            all.all(|picker| !picker.is_joined() || picker.applied.is_some() == are_applied)
        });

        // A picker that is slower is named in the answer.
        let _ = timeout(APPLY_TIMEOUT, obeyed).await.map(drop);
    }
}

fn new_record(pool: &PoolName, target: &DrainTarget) -> DrainRecord {
    DrainRecord {
        id: DrainId(rand::random()),
        began_at: RouteRecorded::BY_STORE,
        cluster: pool.cluster.clone(),
        pool: pool.name.clone(),
        endpoint: target.to_record(),
    }
}

fn readable(records: &[v1::DrainRecord]) -> Vec<PoolDrain> {
    let records = records.iter().cloned().map(DrainRecord::from);
    records.filter_map(PoolDrain::from_record).collect()
}

fn store_is_full() -> String {
    format!(
        "the store keeps at most {} drains of a pool, and {} in all",
        DrainRecord::PER_POOL_MAX,
        DrainRecord::PER_STORE_MAX
    )
}
