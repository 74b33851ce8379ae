//! Owns the state, publishes views, and makes sure that what departs is gone.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use kube::core::{ApiResource, DynamicObject};
use kube::{Api, Client};
use tokio::sync::mpsc;
use tokio::time::{Instant, MissedTickBehavior, interval};
use tokio_util::task::AbortOnDropHandle;

use super::KubernetesSettings;
use super::cluster::Cluster;
use super::follow::{KindChange, KindFollower, Progress};
use super::pod_checks::{CHECKS, PodChecks, PodVerdict};
use crate::departures::{Departure, DepartureTracker, QUEUE};
use crate::manifest::{Kind, Mistakes, Resolved, ResourceName};
use crate::source::{Discovery, Publisher, Trouble};
use crate::view::PoolView;

/// Changes that wait for the driver.
const INBOX: usize = 256;
/// Changes that are taken before a view is published.
const TAKEN_AT_ONCE: usize = 1_024;
const POOLS_UNKNOWN: &str = "the API server does not know InferencePools; install the CRDs of the \
                             Gateway API Inference Extension, or name the other pool group";
/// Departures are looked for this often, or four times per grace period.
const DEPARTURE_TICK: Duration = Duration::from_secs(5);

pub(super) fn start(
    settings: KubernetesSettings,
    client: Client,
    pool: ResourceName,
) -> (Discovery, mpsc::Receiver<Departure>) {
    let publisher = Publisher::new(PoolView {
        pool: pool.to_string(),
        ..PoolView::default()
    });
    let mut discovery = publisher.discovery();
    let (queue, departures) = mpsc::channel(QUEUE);
    let (changes, inbox) = mpsc::channel(INBOX);
    let mut driver = ClusterDriver {
        cluster: Cluster::new(pool.clone()),
        resolved: Resolved::default(),
        tracker: DepartureTracker::new(settings.departure_grace),
        settings,
        client,
        pool,
        publisher,
        queue,
        changes,
        followers: BTreeMap::new(),
        started: 0,
        troubles: Troubles::default(),
        mistakes: None,
        checks: PodChecks::default(),
    };
    for kind in Kind::ALL {
        let is_wanted = match kind {
            Kind::Pool(group) => driver
                .settings
                .pool_group
                .is_none_or(|wanted| wanted == group),
            // Pods are followed once it is known which the pool selects.
            Kind::Pod | Kind::Endpoints => false,
            Kind::Policy | Kind::Model | Kind::Rewrite(_) | Kind::Objective(_) => true,
        };
        if is_wanted {
            driver.follow(kind, None);
        }
    }
    discovery.tasks.spawn(driver.run(inbox));
    (discovery, departures)
}

struct ClusterDriver {
    settings: KubernetesSettings,
    client: Client,
    pool: ResourceName,
    cluster: Cluster,
    /// The pool when the last view was made.
    resolved: Resolved,
    /// What was wrong then.
    mistakes: Option<Arc<Mistakes>>,
    publisher: Publisher,
    tracker: DepartureTracker,
    queue: mpsc::Sender<Departure>,
    changes: mpsc::Sender<(u64, Kind, KindChange)>,
    followers: BTreeMap<Kind, RunningFollower>,
    /// Followers that were ever started.
    started: u64,
    troubles: Troubles,
    checks: PodChecks,
}

struct RunningFollower {
    number: u64,
    labels: Option<String>,
    _task: AbortOnDropHandle<()>,
}

impl ClusterDriver {
    async fn run(mut self, mut inbox: mpsc::Receiver<(u64, Kind, KindChange)>) {
        let tick = DEPARTURE_TICK.min(self.settings.departure_grace / 4);
        let mut ticks = interval(tick.max(Duration::from_millis(20)));
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                // The driver holds a sender of its own: there is no end.
                Some(change) = inbox.recv() => {
                    self.take(change);
                    for _ in 1..TAKEN_AT_ONCE {
                        let Ok(change) = inbox.try_recv() else { break };
                        self.take(change);
                    }
                    self.follow_pods();
                    self.publish();
                }
                _ = ticks.tick() => self.look_for_departures(),
                (gone, verdict) = self.checks.next() => self.checked(gone, &verdict),
            }
        }
    }

    fn api(&self, kind: Kind) -> Api<DynamicObject> {
        let version = kind.api_version();
        let resource = ApiResource {
            group: kind.group().to_owned(),
            version: version.rsplit('/').next().unwrap_or_default().to_owned(),
            api_version: version.to_owned(),
            kind: kind.name().to_owned(),
            plural: kind.plural().to_owned(),
        };
        Api::namespaced_with(self.client.clone(), &self.pool.namespace, &resource)
    }

    /// Follows a kind, in place of the kind's last follower.
    fn follow(&mut self, kind: Kind, labels: Option<String>) {
        self.started += 1;
        self.cluster.follow(kind);
        let follower = KindFollower {
            api: self.api(kind),
            kind,
            pool: self.pool.clone(),
            labels: labels.clone(),
            settings: self.settings.clone(),
            changes: self.changes.clone(),
            number: self.started,
            progress: Progress::default(),
            unknown_fields: BTreeSet::new(),
        };
        let follower = RunningFollower {
            number: self.started,
            labels,
            _task: AbortOnDropHandle::new(tokio::spawn(follower.run())),
        };
        self.followers.insert(kind, follower);
    }

    /// Follows the pods that the pool selects now.
    fn follow_pods(&mut self) {
        let labels = self.cluster.pool().map(|pool| {
            let pair = |(key, value)| format!("{key}={value}");
            pool.selector.iter().map(pair).collect::<Vec<_>>().join(",")
        });
        let followed = self.followers.get(&Kind::Pod);
        if followed.and_then(|pods| pods.labels.as_ref()) == labels.as_ref() {
            return;
        }
        self.troubles.readable(Kind::Pod);
        if labels.is_some() {
            // Pods of the old selector stay until those of the new one are listed,
            // as far as the new one selects them too.
            self.follow(Kind::Pod, labels);
        } else {
            self.followers.remove(&Kind::Pod);
            self.cluster.unfollow(Kind::Pod);
        }
    }

    fn take(&mut self, (follower, kind, change): (u64, Kind, KindChange)) {
        let current = self.followers.get(&kind).map(|current| current.number);
        if current != Some(follower) {
            return;
        }
        match change {
            KindChange::Applied(object) => return self.cluster.applied(kind, *object),
            KindChange::Deleted(name) => return self.cluster.deleted(kind, &name),
            KindChange::OtherPools(names) => return self.cluster.other_pools(kind, names),
            KindChange::Lost(reason) => return self.troubles.unreadable(kind, reason),
            KindChange::Forbidden(reason) => {
                if !decides_endpoints(kind) {
                    self.cluster.unreadable(kind);
                }
                return self.troubles.forbidden(kind, &reason);
            }
            KindChange::Absent if kind == Kind::Pod => {
                let reason = "the API server does not know pods".to_owned();
                return self.troubles.unreadable(kind, reason);
            }
            KindChange::Absent => self.cluster.absent(kind),
            KindChange::Listed(objects) => self.cluster.listed(kind, objects),
            KindChange::Connected => {}
        }
        self.troubles.readable(kind);
    }

    fn publish(&mut self) {
        let (resolved, mistakes) = self.cluster.resolve();
        let view = resolved.view(self.cluster.synced, &self.settings.strategy);
        self.publisher.view(view);
        self.resolved = resolved;
        let fresh = mistakes.is_some() && mistakes.as_ref() != self.mistakes.as_deref();
        if fresh {
            for mistake in mistakes.iter().flat_map(Mistakes::told) {
                tracing::warn!(%mistake, "not taken; the last good manifest stays in use, if there was one");
            }
        }
        self.mistakes = mistakes.map(Arc::new);
        self.observe(Instant::now());
        let unknown = self.cluster.pool_kind_absent();
        let unknown = unknown.then(|| POOLS_UNKNOWN.to_owned());
        note(&mut self.troubles.no_pools, unknown);
        note(&mut self.troubles.missing_pool, self.cluster.missing_pool());
        self.publisher.status(|status| {
            status.stale = self.troubles.stale();
            status.troubles = self.troubles.others();
            status.last_error = self.mistakes.clone();
            status.refused = status.refused.saturating_add(u64::from(fresh));
        });
    }

    /// Notes which endpoints are there, if that is known.
    fn observe(&mut self, now: Instant) -> bool {
        if !self.fresh() {
            self.tracker.hold(now);
            return false;
        }
        self.tracker.observe(now, self.resolved.present());
        true
    }

    /// Whether the endpoints are known as they are now.
    fn fresh(&self) -> bool {
        self.cluster.synced && self.troubles.stale().is_none()
    }

    fn look_for_departures(&mut self) {
        let now = Instant::now();
        if self.observe(now) {
            let pods = self.api(Kind::Pod);
            for gone in self.tracker.due(now, CHECKS * 2) {
                self.checks.ask(&pods, gone);
            }
        }
    }

    fn checked(&mut self, gone: Departure, verdict: &PodVerdict) {
        let now = Instant::now();
        // It may have come back, or the API server may have been lost meanwhile.
        if !self.fresh() || !self.tracker.is_due(now, gone.address) {
            return;
        }
        match verdict {
            PodVerdict::Gone => {
                tracing::info!(endpoint = %gone.address, name = gone.name, "endpoint gone for good");
                self.tracker.tell(&self.queue, gone);
            }
            PodVerdict::Elsewhere => self.tracker.postpone(now, gone.address),
            PodVerdict::Unknown => self.tracker.hold(now),
        }
    }
}

/// Without it nobody knows which endpoints there are.
fn decides_endpoints(kind: Kind) -> bool {
    matches!(kind, Kind::Pool(_) | Kind::Pod)
}

/// Why there is no pool, if there is none. What is new is logged.
fn note(known: &mut Option<Trouble>, reason: Option<String>) {
    if known.as_ref().map(|trouble| &trouble.reason) == reason.as_ref() {
        return;
    }
    *known = reason.map(|reason| {
        tracing::warn!("{reason}");
        Trouble::new("inferencepools", reason)
    });
}

/// The kinds that cannot be read now.
#[derive(Default)]
struct Troubles {
    by_kind: BTreeMap<Kind, Trouble>,
    /// The API server does not know any InferencePools.
    no_pools: Option<Trouble>,
    /// It knows them, and the one that is followed is not there.
    missing_pool: Option<Trouble>,
}

impl Troubles {
    fn readable(&mut self, kind: Kind) {
        if self.by_kind.remove(&kind).is_some() {
            tracing::info!(%kind, "can be read again");
        }
    }

    fn forbidden(&mut self, kind: Kind, reason: &str) {
        let other = match kind {
            Kind::Pool(_) => ", or name the pool's group",
            _ => "",
        };
        let mend = format!("{reason}; grant get, list and watch on {kind}{other}");
        self.unreadable(kind, mend);
    }

    fn unreadable(&mut self, kind: Kind, reason: String) {
        let new = || Trouble::new(kind.to_string(), "");
        let known = self.by_kind.entry(kind).or_insert_with(new);
        if known.reason != reason {
            tracing::warn!(%kind, reason, "cannot be read; what was read last stays in use");
            known.reason = reason;
        }
    }

    /// What keeps the endpoints from being known as they are, for the longest.
    fn stale(&self) -> Option<Trouble> {
        let lost = self
            .by_kind
            .iter()
            .filter(|(kind, _)| decides_endpoints(**kind));
        let lost = lost.map(|(_, trouble)| trouble).chain(&self.no_pools);
        lost.min_by_key(|trouble| trouble.since).cloned()
    }

    /// What cannot be read beside that.
    fn others(&self) -> Vec<Trouble> {
        let others = self
            .by_kind
            .iter()
            .filter(|(kind, _)| !decides_endpoints(**kind));
        let others = others.map(|(_, trouble)| trouble);
        others.chain(&self.missing_pool).cloned().collect()
    }
}
