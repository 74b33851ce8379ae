//! A picker applies the drains of its pools, reports what it does about them, and ends those whose
//! engines have left.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use common_live::{LiveViewMember, ScorerLinkState};
use common_server::audit::AUDIT;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use pool_discovery::{DrainObservation, ListedEndpoint, PoolControl};
use pool_monitor::{Engine, Engines, PoolSnapshot};
use proto_api::v1::{self, PickerPresence};
use proto_model::{DrainId, DrainRecord};
use router_decision::Decider;
use tokio::time::{Instant, sleep, timeout};

use super::cluster::ClusterDrains;
use super::ending::{DrainEnding, OtherPickerReports};
use super::memory::DrainMemory;
use super::pickers::PickerDrainReports;
use super::{PoolDrain, PoolName};

/// How often the drained engines are looked at, besides when the pool or the scorers' updates change.
const INTERVAL: Duration = Duration::from_millis(200);

/// A decision that began before a drain can still choose the engine. It counts as in flight by then.
const DECISIONS_END_WITHIN: Duration = Duration::from_secs(1);

/// The pause after the store has not taken a change.
const RETRY_PAUSE: Duration = Duration::from_secs(10);

/// How long a new picker waits for the drains of its pools, and how often it looks.
const START_TIMEOUT: Duration = Duration::from_secs(2);
const START_TICK: Duration = Duration::from_millis(5);

pub struct DrainFollower {
    pub(crate) cluster: ClusterDrains,
    pub(super) control: PoolControl,
    pub(super) engines: Arc<Engines>,
    decider: Arc<Decider>,
    /// `epp.cluster`, or empty.
    pub(crate) cluster_name: String,
    has_scorers: bool,
    memory: Mutex<DrainMemory>,
    /// `None` until any scorer has been heard.
    followed: Mutex<Option<BTreeMap<DrainId, FollowedDrain>>>,
}

struct FollowedDrain {
    drain: PoolDrain,
    applied_at: Instant,
    /// The drain was there when this picker started.
    is_inherited: bool,
    /// An operator has ended the drain here, and the store could not be told.
    is_lifted: bool,
    /// The engine's addresses, listed or not, at which this picker has requests.
    busy_addresses: BTreeSet<SocketAddr>,
    /// The engine is in no list, and may still answer requests of some picker. The store keeps the drain
    /// meanwhile, because `pool drain --wait` learns of those requests only through it.
    is_finishing: bool,
    ending: DrainEnding,
}

impl DrainFollower {
    #[must_use]
    pub fn new(
        member: Arc<LiveViewMember>,
        control: PoolControl,
        engines: Arc<Engines>,
        decider: Arc<Decider>,
    ) -> Arc<Self> {
        let settings = decider.settings();
        Arc::new(Self {
            cluster_name: settings.cluster.clone().unwrap_or_default(),
            has_scorers: !settings.scorers.is_empty(),
            cluster: ClusterDrains::new(member),
            control,
            engines,
            decider,
            memory: Mutex::default(),
            followed: Mutex::default(),
        })
    }

    /// Never returns.
    pub fn run(self: Arc<Self>) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            tokio::join!(self.follow(), self.end_due_drains(), self.correct_store());
        })
    }

    /// Returns when the first request may be routed: the pool's drains are in force, or no scorer can
    /// name them in time.
    pub async fn started(&self) {
        let in_force = async {
            while self.followed.lock().is_none() && self.may_hear_scorer() {
                sleep(START_TICK).await;
            }
            while self.engines.current().view.drained != self.control.view().drained {
                sleep(START_TICK).await;
            }
        };
        let _ = timeout(START_TIMEOUT, in_force).await;

        if self.has_scorers && self.followed.lock().is_none() {
            tracing::warn!(
                "no scorer has named the store's drains, so drained engines get requests from this \
                 picker until one does"
            );
        }
    }

    fn may_hear_scorer(&self) -> bool {
        let member = &self.cluster.member;
        let links = member.links();
        if links.is_empty() {
            return self.has_scorers || member.has_own_scorer();
        }

        let mut states = links.iter().map(|(_, state)| state);
        states.any(|state| matches!(state, ScorerLinkState::Joining | ScorerLinkState::Joined))
    }

    async fn follow(&self) {
        let mut updates = self.cluster.member.drain_updates();
        let mut views = self.control.views();
        loop {
            self.step();
            tokio::select! {
                Ok(()) = updates.changed() => {}
                Ok(()) = views.changed() => {}
                () = sleep(INTERVAL) => {}
            }
        }
    }

    /// The names of this picker's pools.
    pub(crate) fn pools(&self) -> Vec<String> {
        let view = self.control.view();
        if view.pools.is_empty() {
            return vec![view.pool.clone()];
        }
        view.pools.iter().map(|pool| pool.pool.clone()).collect()
    }

    /// The id of this picker, and those of the pool's other pickers that a scorer hears. `None` if this
    /// picker has scorers, and none of them knows all pickers.
    pub(crate) fn pickers_of(&self, pool: &str) -> Option<(u64, Vec<u64>)> {
        let updates = self.cluster.updates();
        let pickers = PickerDrainReports::of(&updates);
        if self.has_scorers && !pickers.is_complete {
            return None;
        }

        let own_id = self.cluster.member.id();
        let pool = PoolName {
            cluster: self.cluster_name.clone(),
            name: pool.to_owned(),
        };
        let others = pickers
            .of_pool(&pool, None)
            .filter(|picker| picker.is_joined() && picker.id != own_id);
        Some((own_id, others.map(|picker| picker.id).collect()))
    }

    /// The store's drains of this picker's pools, corrected after a restore. `None` until any scorer has
    /// been heard.
    pub(crate) fn stored(&self) -> Option<Vec<PoolDrain>> {
        let pools = self.pools();
        let mut memory = self.memory.lock();
        let (stored, restores) = self.cluster.with_restores(&self.cluster_name)?;

        let mut drains = memory.correct(stored, restores, Instant::now());
        drains.retain(|drain| pools.contains(&drain.pool.name));
        Some(drains)
    }

    /// The store's drains of this picker's pools, as the store takes them. `None` until any scorer has been heard.
    pub fn records(&self) -> Option<Vec<DrainRecord>> {
        Some(self.stored()?.iter().map(PoolDrain::to_record).collect())
    }

    /// Whether this picker has scorers, and none of them tells it the store's drains at present.
    pub(crate) fn misses_store(&self) -> bool {
        let updates = self.cluster.updates();
        let mut sets = updates.values().map(|update| &update.sets);
        self.has_scorers && !sets.any(|sets| sets.contains_key(&self.cluster_name))
    }

    /// Stops obeying these drains, although the store has them.
    pub(crate) fn lift(&self, drains: &[PoolDrain]) {
        for known in self
            .followed
            .lock()
            .iter_mut()
            .flat_map(BTreeMap::values_mut)
        {
            known.is_lifted |= drains.contains(&known.drain);
        }
    }

    /// Puts the store's drains in force, and reports.
    pub(crate) fn step(&self) {
        let mut followed = self.followed.lock();
        let mut report = v1::DrainReport {
            cluster: self.cluster_name.clone(),
            pools: self.pools(),
            drains: Vec::new(),
        };

        if let Some(stored) = self.stored() {
            let is_first = followed.is_none();
            let followed = followed.get_or_insert_default();
            replace_drains(followed, stored, is_first);
            report.drains = self.observe(followed);

            let obeyed = followed
                .values()
                .filter(|known| !known.is_lifted && !known.ending.is_due());
            self.control
                .set_shared_drains(obeyed.map(|known| known.drain.target.clone()));
        }
        self.cluster.member.set_drain_report(report);
    }

    fn observe(&self, followed: &mut BTreeMap<DrainId, FollowedDrain>) -> Vec<v1::AppliedDrain> {
        if followed.is_empty() {
            return Vec::new();
        }

        let now = Instant::now();
        let updates = self.cluster.updates();
        let pickers = PickerDrainReports::of(&updates);
        let snapshot = self.engines.current();
        let targets = followed.values().map(|known| &known.drain.target);
        let sighted = self.control.sight(targets);

        let mut applied = Vec::new();
        for (known, sighted) in followed.values_mut().zip(sighted) {
            let own_id = self.cluster.member.id();
            let others = others_of(&pickers, &known.drain, own_id);
            known.ending.observe(sighted.sighting, &others, now);
            if known.is_inherited {
                backdate(&known.drain, &sighted.endpoints, &snapshot);
            }

            let is_fresh = now - known.applied_at < DECISIONS_END_WITHIN;
            let is_in_use = self.track_unlisted_requests(known, &sighted)
                || is_fresh
                || self.uses(&sighted, &snapshot);
            known.is_finishing = sighted.endpoints.is_empty()
                && (is_in_use || is_used_by_other(&pickers, &known.drain, own_id));

            applied.push(v1::AppliedDrain {
                id: known.drain.id.0,
                is_held: known.ending.is_held(),
                is_in_use,
            });
        }
        applied
    }

    /// Returns whether this picker has requests at an address of the engine that is not listed any more,
    /// as that of a pod that is not ready.
    fn track_unlisted_requests(
        &self,
        known: &mut FollowedDrain,
        sighted: &DrainObservation,
    ) -> bool {
        let endpoints = sighted.endpoints.iter();
        let listed: BTreeSet<_> = endpoints.map(|listed| listed.endpoint.address).collect();

        let busy = &mut known.busy_addresses;
        busy.extend(listed.iter().copied().chain(known.drain.target.address()));
        busy.retain(|address| self.decider.own_in_flight(&Engine::at(*address)) > 0);
        !busy.is_subset(&listed)
    }

    /// Whether stopping a listed endpoint could break a request or a KV transfer of this picker.
    fn uses(&self, sighted: &DrainObservation, snapshot: &PoolSnapshot) -> bool {
        sighted.endpoints.iter().any(|listed| {
            let Some(engine) = snapshot.of(&listed.endpoint) else {
                return !listed.drained;
            };
            engine.drain().is_none()
                || self.decider.own_in_flight(engine) > 0
                || self.decider.use_of(engine).is_source
        })
    }

    async fn end_due_drains(&self) {
        let mut last_failure = None;
        loop {
            sleep(INTERVAL).await;
            let due = self.due_drains();
            if due.is_empty() {
                continue;
            }

            let Err(reason) = self.cluster.end(&due).await else {
                for drain in &due {
                    let endpoint = drain.target.to_record().name;
                    tracing::info!(target: AUDIT, endpoint, "a drain ends: its engine has left");
                }
                continue;
            };

            if last_failure.as_ref() != Some(&reason) {
                tracing::warn!(
                    reason,
                    "the store keeps the drain of an engine that has left"
                );
                last_failure = Some(reason);
            }
            sleep(RETRY_PAUSE).await;
        }
    }

    async fn correct_store(&self) {
        loop {
            sleep(INTERVAL).await;
            let Some(change) = self.memory.lock().unwritten() else {
                continue;
            };

            if let Err(reason) = self.cluster.change(&self.cluster_name, &change).await {
                tracing::warn!(reason, "the drains of the restored store are not corrected");
                sleep(RETRY_PAUSE).await;
                continue;
            }

            self.memory.lock().written(&change);
            tracing::info!(
                target: AUDIT,
                begun = change.begun.len(),
                ended = change.ended.len(),
                "the restored store has the drains that this picker knew"
            );
        }
    }

    fn due_drains(&self) -> Vec<PoolDrain> {
        let followed = self.followed.lock();
        let all = followed.iter().flat_map(BTreeMap::values);
        let due = all.filter(|known| known.ending.is_due() && !known.is_finishing);
        due.map(|known| known.drain.clone()).collect()
    }
}

/// Keeps what is known of the drains that go on.
fn replace_drains(
    followed: &mut BTreeMap<DrainId, FollowedDrain>,
    stored: Vec<PoolDrain>,
    is_first: bool,
) {
    let mut before = std::mem::take(followed);
    for drain in stored {
        let known = before.remove(&drain.id).unwrap_or_else(|| FollowedDrain {
            drain,
            applied_at: Instant::now(),
            is_inherited: is_first,
            is_lifted: false,
            busy_addresses: BTreeSet::new(),
            is_finishing: false,
            ending: DrainEnding::default(),
        });
        followed.insert(known.drain.id, known);
    }

    for ended in before.values() {
        let target = &ended.drain.target;
        if followed.values().all(|known| known.drain.target != *target) {
            let endpoint = target.to_record().name;
            tracing::info!(target: AUDIT, endpoint, "a drain ends here: the store does not have it");
        }
    }
}

fn is_used_by_other(pickers: &PickerDrainReports<'_>, drain: &PoolDrain, own_id: u64) -> bool {
    let mut others = pickers.of_drain(drain).filter(|picker| picker.id != own_id);
    others.any(|picker| picker.presence != PickerPresence::Vanished && picker.may_use_engine())
}

fn others_of(
    pickers: &PickerDrainReports<'_>,
    drain: &PoolDrain,
    own_id: u64,
) -> OtherPickerReports {
    let mut others = OtherPickerReports {
        are_uncertain: !pickers.is_complete,
        ..OtherPickerReports::default()
    };

    for picker in pickers.of_drain(drain) {
        if picker.id == own_id || picker.presence == PickerPresence::Vanished {
            continue;
        }

        if picker.is_joined() && picker.applied.is_some() {
            others.holds.insert(picker.id, picker.holds_drain());
        } else {
            others.are_uncertain |= picker.applied.is_none() || picker.holds_drain();
        }
    }
    others
}

/// A picker that starts after `pool drain --wait` has ended must not make the engine a P2P source again.
fn backdate(drain: &PoolDrain, endpoints: &[ListedEndpoint], snapshot: &PoolSnapshot) {
    let now = UNIX_EPOCH.elapsed().unwrap_or_default();
    let age = now.saturating_sub(Duration::from_micros(drain.began_at.0));

    for listed in endpoints {
        if let Some(engine) = snapshot.of(&listed.endpoint) {
            engine.backdate_drain(age);
        }
    }
}
