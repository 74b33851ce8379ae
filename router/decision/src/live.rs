//! Exchanges state with the other pickers (router replicas), so that they route like one. This exchange is the
//! *live view*, and each kind of state is a *topic*.
//!
//! One task sends and receives for all topics, so no request waits for it:
//!
//! | topic | where | tells the other pickers |
//! |---|---|---|
//! | requests | `live/requests.rs` | what was sent, has had its first token, and has ended. `live/prompts.rs` remembers the prompts |
//! | samples | `live/samples.rs` | the metrics of the engines that this picker reads |
//! | queue | `admit/topic.rs` | what waits here, and how many requests each tenant has |
//! | backlogs | `live/backlogs.rs` | how many requests wait here, by model |
//! | ages | `admit/cache_room/ages.rs` | for how long refused requests have waited for room |
//! | evictions | `admit/cache_room/evictions.rs` | which contexts were found evicted |
//! | multimodal | `live/multimodal.rs` | which engines have received multimodal items with a `uuid` |
//! | attempts | `live/attempts.rs` | with which bodies engines have failed |
//! | adapters | `live/adapters.rs` | which LoRA adapters operators have loaded and unloaded |
//! | connector probes | `live/connector_probes.rs` | which unknown KV connectors no other picker should try |
//!
//! `live/picker_queries.rs` has what one picker asks of others. `common/live` carries all of it.

mod adapters;
mod attempts;
mod backlogs;
mod connector_probes;
mod multimodal;
mod picker_queries;
mod prompts;
mod requests;
mod samples;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

pub(crate) use backlogs::Backlogs;
use common_live::{PeerPickerEvent, PickerUpdateExchange, ReceivedUpdate};
use common_server::metrics::Gauge;
pub use picker_queries::OtherPickerQueryClient;
use pool_monitor::{Engines, EnginesByHashKey};
use proto_api::v1::PickerNews;
use router_cost::{UPDATE_INTERVAL, URGENT_UPDATE_PAUSE};
use tokio::time::{Instant, sleep_until};

use self::adapters::AdaptersTopic;
use self::attempts::FatalAttemptsTopic;
use self::backlogs::BacklogTopic;
use self::connector_probes::ConnectorProbesTopic;
use self::multimodal::MultimodalTopic;
use self::requests::RequestsTopic;
use self::samples::SamplesTopic;
use crate::memory::fatal::FatalRequests;
use crate::memory::in_flight::InFlightTracker;
use crate::memory::multimodal::MultimodalItemLocations;
use crate::memory::prefixes::PrefixMemory;
use crate::updates::{LiveViewTopic, UpdateNotifier, UpdateOrigin};
use crate::{PickerSettings, Scorers, stable_hash};

/// A picker without others only follows its pool's name, and discards its updates.
const INTERVAL_ALONE: Duration = Duration::from_millis(100);

/// What the task is made of.
pub(crate) struct LiveViewTaskDependencies<'a> {
    pub(crate) engines: &'a Arc<Engines>,
    pub(crate) in_flight: &'a Arc<InFlightTracker>,
    pub(crate) prefixes: &'a Arc<PrefixMemory>,
    pub(crate) multimodal: &'a Arc<MultimodalItemLocations>,
    pub(crate) fatal: &'a Arc<FatalRequests>,
    /// Those of flow control and of admission by cache.
    pub(crate) queues: Vec<Box<dyn LiveViewTopic>>,
    pub(crate) backlogs: &'a Backlogs,
    pub(crate) notifier: &'a Arc<UpdateNotifier>,
}

/// Runs the task until the scorers are stopped.
pub(crate) fn start(
    scorers: &Scorers,
    settings: &PickerSettings,
    parts: LiveViewTaskDependencies<'_>,
) -> Arc<OtherPickerQueryClient> {
    let member = scorers.member();
    let engines = parts.engines;
    let keys = || EnginesByHashKey::new(Arc::clone(engines), member.host().to_owned());
    let others = OtherPickerQueryClient::new(member.id(), keys(), Arc::clone(parts.notifier));

    let Some(exchange) = member.exchange(group_of(settings.cluster.as_deref(), engines)) else {
        return others;
    };

    // The queue is written first and read last. A request that leaves it for an engine may then count twice
    // for a moment, but is never missed.
    let mut topics = parts.queues;
    topics.push(Box::new(BacklogTopic::new(parts.backlogs.clone())));
    topics.push(Box::new(RequestsTopic::new(
        Arc::clone(parts.in_flight),
        Arc::clone(parts.prefixes),
        keys(),
        scorers.stats().other_pickers_requests.clone(),
    )));
    topics.push(Box::new(SamplesTopic::new(keys(), member.id(), settings)));
    topics.push(Box::new(MultimodalTopic::new(
        Arc::clone(parts.multimodal),
        keys(),
    )));
    topics.push(Box::new(AdaptersTopic::new(Arc::clone(engines))));
    topics.push(Box::new(FatalAttemptsTopic::new(
        Arc::clone(parts.fatal),
        keys(),
    )));
    if settings.transfers_kv {
        topics.push(Box::new(ConnectorProbesTopic::new(Arc::clone(engines))));
    }

    let task = LiveViewUpdateTask {
        exchange,
        topics,
        others: Arc::clone(&others),
        engines: Arc::clone(engines),
        cluster: settings.cluster.clone(),
        other_pickers: scorers.stats().other_pickers.clone(),
    };
    scorers.spawn(task.run(Arc::clone(parts.notifier)));
    others
}

/// Pickers exchange updates if they have the same pools. A picker that has yet to read its pools
/// stays apart, because it could not place the others' requests.
fn group_of(cluster: Option<&str>, engines: &Engines) -> u64 {
    let snapshot = engines.current();
    let view = &snapshot.view;

    let mut pools = BTreeSet::from([&view.pool]);
    pools.extend(view.pools.iter().map(|pool| &pool.pool));
    stable_hash(&(cluster, pools, view.synced))
}

struct LiveViewUpdateTask {
    exchange: PickerUpdateExchange,
    topics: Vec<Box<dyn LiveViewTopic>>,
    others: Arc<OtherPickerQueryClient>,
    engines: Arc<Engines>,
    cluster: Option<String>,
    other_pickers: Gauge,
}

impl LiveViewUpdateTask {
    async fn run(mut self, notifier: Arc<UpdateNotifier>) {
        let mut due_at = Instant::now();
        let mut urgent_not_before = due_at;
        let mut is_urgent = false;

        loop {
            tokio::select! {
                received = self.exchange.receive() => {
                    received.into_iter().for_each(|received| self.take(received));
                    self.count_others(&notifier);
                    is_urgent |= self.exchange.is_whole_due();
                }
                () = notifier.notified(), if !is_urgent => is_urgent = true,
                () = sleep_until(due_at) => {}
            }

            if is_urgent {
                due_at = due_at.min(urgent_not_before);
            }
            let now = Instant::now();
            if now < due_at {
                continue;
            }

            self.publish(is_urgent);
            if std::mem::take(&mut is_urgent) {
                urgent_not_before = now + URGENT_UPDATE_PAUSE;
            }
            due_at = match self.exchange.others().len() {
                0 => now + INTERVAL_ALONE,
                _ => now + UPDATE_INTERVAL,
            };
        }
    }

    fn publish(&mut self, is_urgent: bool) {
        let group = group_of(self.cluster.as_deref(), &self.engines);
        self.exchange.set_group(group);
        self.others.send(&self.exchange);

        // The whole part, with which a picker begins, makes the changes before it needless.
        if self.exchange.others().len() == 0 {
            self.topics
                .iter_mut()
                .for_each(|topic| topic.discard_changes());
            return;
        }

        let mut changes = PickerNews::default();
        for topic in &mut self.topics {
            if topic.write_changes(&mut changes).is_err() {
                self.exchange.start_over();
            }
        }

        let changes = (changes != PickerNews::default()).then(|| changes.encoded());
        self.exchange.publish(changes, is_urgent, || {
            let mut whole = PickerNews::default();
            for topic in &mut self.topics {
                topic.write_whole(&mut whole);
            }
            whole.encoded()
        });
    }

    fn take(&mut self, received: PeerPickerEvent) {
        match received {
            PeerPickerEvent::Whole(update) => self.read(update, true),
            PeerPickerEvent::Changes(update) => self.read(update, false),
            PeerPickerEvent::Direct(ReceivedUpdate { from, content, .. }) => {
                if let Some(update) = PickerNews::decoded(content) {
                    self.others.receive(from, update);
                }
            }
            PeerPickerEvent::Ended(picker) => {
                for topic in self.topics.iter_mut().rev() {
                    topic.end_part(picker);
                }
            }
        }
    }

    fn read(&mut self, update: ReceivedUpdate, is_whole: bool) {
        let origin = UpdateOrigin {
            picker: update.from,
            sent_at: update.sent_at,
            is_whole,
        };
        let Some(update) = PickerNews::decoded(update.content) else {
            tracing::debug!(
                picker = origin.picker,
                "another picker's update cannot be decoded"
            );
            return;
        };

        for topic in self.topics.iter_mut().rev() {
            topic.read(&update, origin);
        }
    }

    fn count_others(&self, notifier: &UpdateNotifier) {
        if self.others.set_pickers(self.exchange.others()) {
            let count = self.exchange.others().len();
            notifier.set_listeners(count);
            self.other_pickers.set(count as u64);
            tracing::info!(others = count, "pickers in the live view");
        }
    }
}
