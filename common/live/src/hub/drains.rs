//! Broadcasts the store's list of drained engines to every connected process, together with each
//! picker's progress in draining them.

use std::collections::BTreeSet;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures::future::BoxFuture;
use proto_api::v1::PickerPresence;
use proto_api::{Failure, v1};
use tokio::sync::Notify;
use tokio::time::{Instant, timeout};
use tonic::Status;

use super::{LiveViewHub, ProcessDeparture};

/// How often the store's drains are looked at.
const INTERVAL: Duration = Duration::from_millis(100);

/// The other pickers join a new scorer within this time of the first. None does while the scorer loads
/// and is not in DNS.
const SETTLED_AFTER: Duration = Duration::from_secs(2);

/// A picker whose connection was closed has ended, or joins again within this time.
const MISSING_AFTER_CLOSE: Duration = Duration::from_secs(5);

/// A silent picker may be cut off and still route. Kubernetes gives up a silent node after this time.
const MISSING_AFTER_SILENCE: Duration = Duration::from_secs(300);

/// How long a picker is listed after its stream has ended.
const LISTED_FOR: Duration = Duration::from_secs(600);

/// The limits of a report.
const NAME_BYTES_MAX: usize = 16 << 10;
const POOLS_MAX: usize = 256;
const DRAINS_MAX: usize = 4_096;

/// The drains of the stores that a scorer follows.
pub trait DrainStore: Send + Sync + 'static {
    /// The drains of a cluster's pools; `None` until its store is loaded.
    fn read(&self, cluster: &str) -> Option<v1::DrainSet>;

    /// As `kvatlas.v1.Drains/Change`. The caller must have checked the right.
    fn change(
        &self,
        request: v1::ChangeDrainsRequest,
    ) -> BoxFuture<'_, Result<v1::DrainSet, Failure>>;
}

#[derive(Default)]
pub(crate) struct DrainRelay {
    pub(crate) store: OnceLock<Arc<dyn DrainStore>>,
    /// Wakes the relay when a process has reported.
    pub(super) notifier: Notify,
}

impl LiveViewHub {
    /// Never returns. Without it, the processes of this hub hear of no drain.
    pub fn relay_drains(
        self: &Arc<Self>,
        store: Arc<dyn DrainStore>,
    ) -> impl Future<Output = ()> + use<> {
        let store = Arc::clone(self.drains.store.get_or_init(|| store));
        let hub = Arc::clone(self);

        async move {
            let mut first_picker_at = None;
            let mut sent = Arc::default();
            loop {
                hub.uptime.lock().note_running();

                let mut update = hub.drain_update(&*store);
                if !update.pickers.is_empty() {
                    first_picker_at.get_or_insert_with(Instant::now);
                }
                update.is_settled =
                    first_picker_at.is_some_and(|joined_at| joined_at.elapsed() >= SETTLED_AFTER);

                if !is_same(&update, &sent) {
                    sent = Arc::new(update);
                }
                hub.send_drain_update(&sent);

                let _ = timeout(INTERVAL, hub.drains.notifier.notified()).await;
            }
        }
    }

    fn drain_update(&self, store: &dyn DrainStore) -> v1::DrainNews {
        let pickers = self.reporting_pickers();
        let reports = pickers.iter().filter_map(|picker| picker.report.as_ref());
        let clusters: BTreeSet<&String> = reports.map(|report| &report.cluster).collect();
        let sets = clusters
            .into_iter()
            .filter_map(|cluster| Some((cluster.clone(), store.read(cluster)?)))
            .collect();

        v1::DrainNews {
            sets,
            pickers,
            is_settled: false,
        }
    }

    fn reporting_pickers(&self) -> Vec<v1::ReportingPicker> {
        let state = self.state.lock();
        let pickers = state.processes.values().filter_map(|entry| {
            Some(v1::ReportingPicker {
                presence: presence(entry.process.departure)?.into(),
                report: Some(entry.drain_report.clone()?),
                id: entry.process.id,
                host: entry.process.host.clone(),
            })
        });
        pickers.collect()
    }

    fn send_drain_update(&self, update: &Arc<v1::DrainNews>) {
        for entry in self.state.lock().processes.values() {
            if let Some(outbox) = &entry.outbox {
                outbox.set_drains(update);
            }
        }
    }
}

/// Ignores revisions, which rise with every event of an engine.
fn is_same(update: &v1::DrainNews, other: &v1::DrainNews) -> bool {
    let has_same_set = |(cluster, set): (&String, &v1::DrainSet)| {
        let other = other.sets.get(cluster);
        other.is_some_and(|other| {
            other.is_live == set.is_live
                && other.history == set.history
                && other.drains == set.drains
        })
    };

    update.pickers == other.pickers
        && update.is_settled == other.is_settled
        && update.sets.len() == other.sets.len()
        && update.sets.iter().all(has_same_set)
}

/// `None` once the picker is not listed any more.
fn presence(departure: Option<ProcessDeparture>) -> Option<PickerPresence> {
    let Some(departure) = departure else {
        return Some(PickerPresence::Joined);
    };
    let missing_for = if departure.is_silent || departure.goes_on_routing {
        MISSING_AFTER_SILENCE
    } else {
        MISSING_AFTER_CLOSE
    };

    let age = departure.at.elapsed();
    if age >= LISTED_FOR {
        None
    } else if departure.is_orderly && !departure.goes_on_routing {
        Some(PickerPresence::Left)
    } else if age < missing_for {
        Some(PickerPresence::Missing)
    } else {
        Some(PickerPresence::Vanished)
    }
}

pub(super) fn check_report(report: &v1::DrainReport) -> Result<(), Status> {
    let names = report.pools.iter().chain([&report.cluster]);
    let name_bytes: usize = names.map(String::len).sum();
    if name_bytes <= NAME_BYTES_MAX
        && report.pools.len() <= POOLS_MAX
        && report.drains.len() <= DRAINS_MAX
    {
        return Ok(());
    }

    Err(Status::invalid_argument(format!(
        "a report may have at most {DRAINS_MAX} drains, and {POOLS_MAX} pools with \
         {NAME_BYTES_MAX} bytes of names"
    )))
}

#[cfg(test)]
mod tests {
    use futures::{StreamExt, stream};
    use tokio::time::sleep;
    use tokio_util::sync::CancellationToken;

    use super::*;
    use crate::LiveViewMember;

    struct UnloadedStore;

    impl DrainStore for UnloadedStore {
        fn read(&self, _cluster: &str) -> Option<v1::DrainSet> {
            None
        }

        fn change(
            &self,
            _request: v1::ChangeDrainsRequest,
        ) -> BoxFuture<'_, Result<v1::DrainSet, Failure>> {
            Box::pin(std::future::pending())
        }
    }

    #[tokio::test(start_paused = true)]
    async fn drain_status_of_a_new_scorer_is_provisional_until_pickers_had_time_to_connect() {
        let hub = LiveViewHub::new(drop);
        tokio::spawn(hub.relay_drains(Arc::new(UnloadedStore)));
        let member = LiveViewMember::start("host".to_owned(), Some(hub), None);
        let is_settled = || member.drain_updates().borrow()[LiveViewMember::OWN_SCORER].is_settled;

        sleep(2 * SETTLED_AFTER).await;
        member.set_drain_report(v1::DrainReport::default());
        sleep(SETTLED_AFTER / 2).await;
        assert!(!is_settled());

        sleep(SETTLED_AFTER).await;
        assert!(is_settled());
    }

    #[tokio::test(start_paused = true)]
    async fn picker_that_disconnects_but_keeps_routing_is_missing_for_drains_but_not_crashed() {
        let hub = LiveViewHub::new(drop);
        let last_message = v1::ProcessMessage {
            identity: Some(v1::ProcessIdentity::default()),
            leaving: true,
            drains: Some(v1::DrainReport::default()),
            ..v1::ProcessMessage::default()
        };
        let messages = stream::iter([last_message]).map(Ok);
        let _answers = hub.join(messages, &CancellationToken::new());

        sleep(2 * MISSING_AFTER_CLOSE).await;
        let presence = hub.reporting_pickers()[0].presence();
        assert_eq!(presence, PickerPresence::Missing);
        assert!(hub.processes()[0].departure.unwrap().is_orderly);
    }

    #[tokio::test(start_paused = true)]
    async fn stopped_picker_is_reported_as_left() {
        let hub = LiveViewHub::new(drop);
        let member = LiveViewMember::start("host".to_owned(), Some(Arc::clone(&hub)), None);
        member.set_drain_report(v1::DrainReport::default());
        sleep(INTERVAL).await;

        member.leave().await;
        assert_eq!(hub.reporting_pickers()[0].presence(), PickerPresence::Left);
    }

    #[tokio::test(start_paused = true)]
    async fn a_silent_picker_is_missing_for_longer_than_one_whose_connection_was_closed() {
        use PickerPresence::{Left, Missing, Vanished};

        let departed_at = Instant::now();
        let presences = || {
            [(true, false), (false, false), (false, true)].map(|(is_orderly, is_silent)| {
                presence(Some(ProcessDeparture {
                    at: departed_at,
                    is_orderly,
                    goes_on_routing: false,
                    is_silent,
                }))
            })
        };

        assert_eq!(presences(), [Left, Missing, Missing].map(Some));
        tokio::time::advance(MISSING_AFTER_CLOSE).await;
        assert_eq!(presences(), [Left, Vanished, Missing].map(Some));
        tokio::time::advance(MISSING_AFTER_SILENCE).await;
        assert_eq!(presences(), [Left, Vanished, Vanished].map(Some));
        tokio::time::advance(LISTED_FOR).await;
        assert_eq!(presences(), [None; 3]);
    }
}
