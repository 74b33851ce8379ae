//! Owns the cluster state, publishes views, verifies departures before it sends them, and starts the
//! patches of deletion costs.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use kube::core::{ApiResource, DynamicObject};
use kube::{Api, Client};
use tokio::sync::mpsc;
use tokio::time::{Instant, MissedTickBehavior, interval};
use tokio_util::task::AbortOnDropHandle;

use super::KubernetesSettings;
use super::cluster::ClusterObjects;
use super::deletion_costs::{CostWriter, PatchRoundEvent};
use super::follow::{ResourceChange, ResourceWatcher, WatchProgress};
use super::pod_checks::{CONCURRENT_CHECKS_MAX, DepartedPodStatus, PodChecks};
use crate::departures::{Departure, DepartureTracker, QUEUE_CAPACITY};
use crate::manifest::{Kind, ManifestErrors, ResolvedPool, ResourceName, selector_of_sets};
use crate::source::{Discovery, INFERENCE_POOL, PoolViewSender, SourceError};
use crate::view::PoolView;

const INBOX_CAPACITY: usize = 256;
/// The most changes that are applied before a view is published.
const CHANGES_PER_VIEW_MAX: usize = 1_024;
const POOLS_UNKNOWN: &str = "the API server does not know InferencePools; install the CRDs of the \
                             Gateway API Inference Extension, or name the other pool group";
/// The interval of departure checks, or a quarter of the grace period if that is shorter.
const DEPARTURE_TICK: Duration = Duration::from_secs(5);

pub(super) fn start(
    settings: KubernetesSettings,
    client: Client,
    pool: ResourceName,
) -> (Discovery, mpsc::Receiver<Departure>) {
    let publisher = PoolViewSender::new(PoolView {
        pool: pool.to_string(),
        ..PoolView::default()
    });
    let mut discovery = publisher.discovery();
    let (queue, departures) = mpsc::channel(QUEUE_CAPACITY);
    let (changes, inbox) = mpsc::channel(INBOX_CAPACITY);

    let mut driver = KubernetesDriver {
        cluster: ClusterObjects::new(pool.clone(), &settings),
        resolved: ResolvedPool::default(),
        tracker: DepartureTracker::new(settings.departure_grace),
        costs: CostWriter::new(settings.deletion_costs.clone()),
        settings,
        client,
        pool,
        publisher,
        queue,
        changes,
        followers: BTreeMap::new(),
        started: 0,
        errors: WatchErrorsByKind::default(),
        manifest_errors: None,
        checks: PodChecks::default(),
    };
    for kind in Kind::ALL {
        if is_followed_from_start(kind, &driver.settings) {
            driver.follow(kind, None);
        }
    }
    driver.follow_pods();

    discovery.tasks.spawn(driver.run(inbox));
    (discovery, departures)
}

fn is_followed_from_start(kind: Kind, settings: &KubernetesSettings) -> bool {
    // A pool that the settings describe needs no custom resources.
    if settings.pods.is_some() {
        return false;
    }
    match kind {
        Kind::Pool(group) => settings.pool_group.is_none_or(|wanted| wanted == group),
        // Pods are followed once it is known which the pool selects.
        Kind::Pod | Kind::GroupPod | Kind::Endpoints => false,
        Kind::Policy | Kind::Model | Kind::Rewrite(_) | Kind::Objective(_) => true,
    }
}

struct KubernetesDriver {
    settings: KubernetesSettings,
    client: Client,
    pool: ResourceName,
    cluster: ClusterObjects,
    /// The pool behind the last view.
    resolved: ResolvedPool,
    /// The errors at the time of the last view.
    manifest_errors: Option<Arc<ManifestErrors>>,
    publisher: PoolViewSender,
    tracker: DepartureTracker,
    queue: mpsc::Sender<Departure>,
    changes: mpsc::Sender<(u64, Kind, ResourceChange)>,
    followers: BTreeMap<Kind, WatcherTask>,
    /// Counts started followers. The number identifies changes from a replaced follower.
    started: u64,
    errors: WatchErrorsByKind,
    checks: PodChecks,
    costs: CostWriter,
}

struct WatcherTask {
    number: u64,
    labels: Option<String>,
    _task: AbortOnDropHandle<()>,
}

impl KubernetesDriver {
    async fn run(mut self, mut inbox: mpsc::Receiver<(u64, Kind, ResourceChange)>) {
        let tick = DEPARTURE_TICK.min(self.settings.departure_grace / 4);
        let mut ticks = interval(tick.max(Duration::from_millis(20)));
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);

        loop {
            tokio::select! {
                // The driver holds a sender, so the channel never closes.
                Some(change) = inbox.recv() => {
                    self.apply(change);
                    for _ in 1..CHANGES_PER_VIEW_MAX {
                        let Ok(change) = inbox.try_recv() else { break };
                        self.apply(change);
                    }
                    self.follow_pods();
                    self.publish();
                    self.follow_selected(Kind::GroupPod, selector_of_sets(&self.resolved.endpoints));
                }
                _ = ticks.tick() => self.check_departures(),
                (gone, verdict) = self.checks.next() => self.on_verdict(gone, &verdict),
                event = self.costs.next() => match event {
                    PatchRoundEvent::RoundDue => self.patch_deletion_costs(),
                    PatchRoundEvent::RoundEnded => self.publish_errors(),
                },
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

    /// Starts a follower for `kind`, replacing the previous one.
    fn follow(&mut self, kind: Kind, labels: Option<String>) {
        self.started += 1;
        self.cluster.follow(kind);

        let follower = ResourceWatcher {
            api: self.api(kind),
            kind,
            pool: self.pool.clone(),
            labels: labels.clone(),
            settings: self.settings.clone(),
            changes: self.changes.clone(),
            number: self.started,
            progress: WatchProgress::default(),
            unknown_fields: BTreeSet::new(),
        };
        let running = WatcherTask {
            number: self.started,
            labels,
            _task: AbortOnDropHandle::new(tokio::spawn(follower.run())),
        };
        self.followers.insert(kind, running);
    }

    /// Follows the pods that the pool selects now.
    fn follow_pods(&mut self) {
        let labels = self.cluster.pool().map(|pool| {
            let pair = |(key, value)| format!("{key}={value}");
            pool.selector.iter().map(pair).collect::<Vec<_>>().join(",")
        });
        self.follow_selected(Kind::Pod, labels);
    }

    /// Follows the objects with these labels, or none.
    fn follow_selected(&mut self, kind: Kind, labels: Option<String>) {
        let followed = self.followers.get(&kind);
        if followed.and_then(|objects| objects.labels.as_ref()) == labels.as_ref() {
            return;
        }

        self.errors.readable(kind);
        if labels.is_some() {
            // Old objects that also match the new selector stay until the new list arrives.
            self.follow(kind, labels);
        } else {
            self.followers.remove(&kind);
            self.cluster.unfollow(kind);
        }
    }

    fn apply(&mut self, (follower, kind, change): (u64, Kind, ResourceChange)) {
        let current = self.followers.get(&kind).map(|current| current.number);
        if current != Some(follower) {
            return;
        }

        match change {
            ResourceChange::Applied(object) => self.cluster.applied(kind, *object),
            ResourceChange::Deleted(name) => self.cluster.deleted(kind, &name),
            ResourceChange::OtherPools(names) => self.cluster.other_pools(kind, names),
            ResourceChange::Lost(reason) => self.errors.unreadable(kind, reason),
            ResourceChange::Forbidden(reason) => {
                if !kind.decides_endpoints() {
                    self.cluster.unreadable(kind);
                }
                self.errors.forbidden(kind, &reason);
            }
            ResourceChange::Absent if kind == Kind::Pod => {
                let reason = "the API server does not know pods".to_owned();
                self.errors.unreadable(kind, reason);
            }
            ResourceChange::Absent => {
                self.cluster.absent(kind);
                self.errors.readable(kind);
            }
            ResourceChange::Listed(objects) => {
                self.cluster.listed(kind, objects);
                self.errors.readable(kind);
            }
            ResourceChange::Connected => self.errors.readable(kind),
        }
    }

    fn publish(&mut self) {
        let (resolved, errors) = self.cluster.resolve();
        let view = resolved.view(self.cluster.synced, &self.settings.strategy);
        self.publisher.view(view);
        self.resolved = resolved;

        let has_new_errors = errors.is_some() && errors.as_ref() != self.manifest_errors.as_deref();
        if has_new_errors {
            for error in errors.iter().flat_map(ManifestErrors::listed) {
                tracing::warn!(mistake = %error, "not taken; the last good manifest stays in use, if there was one");
            }
        }
        self.manifest_errors = errors.map(Arc::new);

        self.observe(Instant::now());

        let no_pools = self
            .cluster
            .pool_kind_absent()
            .then(|| POOLS_UNKNOWN.to_owned());
        set_pool_error(&mut self.errors.no_pools, no_pools);
        set_pool_error(&mut self.errors.missing_pool, self.cluster.missing_pool());
        self.publisher.status(|status| {
            status.stale = self.errors.stale();
            status.errors = self.other_errors();
            status.last_error = self.manifest_errors.clone();
            if has_new_errors {
                status.refused = status.refused.saturating_add(1);
            }
        });
    }

    fn publish_errors(&self) {
        self.publisher
            .status(|status| status.errors = self.other_errors());
    }

    /// The problems that do not make the list of endpoints stale.
    fn other_errors(&self) -> Vec<SourceError> {
        let mut errors = self.errors.others();
        errors.extend(self.costs.error.clone());
        errors
    }

    /// A stale watch would not show the patches, and every round would repeat them.
    fn patch_deletion_costs(&mut self) {
        if self.is_up_to_date() {
            let pods = self.api(Kind::Pod);
            self.costs.start_round(pods, self.cluster.deletion_costs());
        }
    }

    /// Passes the present endpoints to the tracker. If they are unknown, restarts its grace periods
    /// and returns `false`.
    fn observe(&mut self, now: Instant) -> bool {
        if !self.is_up_to_date() {
            self.tracker.restart_grace(now);
            return false;
        }
        self.tracker.observe(now, self.resolved.present());
        true
    }

    /// Whether the list of endpoints is up to date.
    fn is_up_to_date(&self) -> bool {
        self.cluster.synced && self.errors.stale().is_none()
    }

    fn check_departures(&mut self) {
        let now = Instant::now();
        if self.observe(now) {
            self.start_checks(now);
        }
    }

    fn start_checks(&mut self, now: Instant) {
        let pods = self.api(Kind::Pod);
        for gone in self.tracker.due(now, CONCURRENT_CHECKS_MAX * 2) {
            self.checks.start(&pods, gone);
        }
    }

    fn on_verdict(&mut self, gone: Departure, verdict: &DepartedPodStatus) {
        let now = Instant::now();
        // During the check the endpoint may have returned, or the API server become unreachable.
        if !self.is_up_to_date() || !self.tracker.is_due(now, gone.address) {
            return;
        }

        match verdict {
            DepartedPodStatus::Gone => {
                tracing::info!(endpoint = %gone.address, name = gone.name, "endpoint gone for good");
                if !self.tracker.send(&self.queue, gone) {
                    return;
                }
            }
            DepartedPodStatus::Elsewhere => self.tracker.postpone(now, gone.address),
            DepartedPodStatus::Unknown => self.tracker.restart_grace(now),
        }
        self.start_checks(now);
    }
}

/// Sets or clears a problem with the pool, and logs a new reason.
fn set_pool_error(known: &mut Option<SourceError>, reason: Option<String>) {
    if known.as_ref().map(|error| &error.reason) == reason.as_ref() {
        return;
    }
    *known = reason.map(|reason| {
        tracing::warn!("{reason}");
        SourceError::new(INFERENCE_POOL, reason)
    });
}

/// The kinds that cannot be read now.
#[derive(Default)]
struct WatchErrorsByKind {
    by_kind: BTreeMap<Kind, SourceError>,
    /// Set if the API server does not know the kind InferencePool.
    no_pools: Option<SourceError>,
    /// Set if the kind is known but the followed pool does not exist.
    missing_pool: Option<SourceError>,
}

impl WatchErrorsByKind {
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
        let advice = format!("{reason}; grant get, list and watch on {kind}{other}");
        self.unreadable(kind, advice);
    }

    fn unreadable(&mut self, kind: Kind, reason: String) {
        let new = || SourceError::new(kind.to_string(), "");
        let known = self.by_kind.entry(kind).or_insert_with(new);
        if known.reason != reason {
            tracing::warn!(%kind, reason, "cannot be read; what was read last stays in use");
            known.reason = reason;
        }
    }

    /// The oldest problem that makes the list of endpoints stale.
    fn stale(&self) -> Option<SourceError> {
        self.by_kind
            .iter()
            .filter(|(kind, _)| kind.decides_endpoints())
            .map(|(_, error)| error)
            .chain(&self.no_pools)
            .min_by_key(|error| error.since)
            .cloned()
    }

    fn others(&self) -> Vec<SourceError> {
        self.by_kind
            .iter()
            .filter(|(kind, _)| !kind.decides_endpoints())
            .map(|(_, error)| error)
            .chain(&self.missing_pool)
            .cloned()
            .collect()
    }
}
