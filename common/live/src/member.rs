//! The client side of the live view, which runs in every process. One task for each scorer keeps a
//! stream to that scorer open, and reconnects when the stream breaks.

mod drains;
mod exchange;
mod link;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use proto_api::v1;
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

pub use self::drains::DrainUpdatesByScorer;
use self::drains::DrainWatchSenders;
pub use self::exchange::{PeerPickerEvent, PickerUpdateExchange, ReceivedUpdate};
use self::link::{LinkEvent, ScorerTarget, StreamToScorer};
use crate::{LiveViewHub, ScorerAddresses, ScorerChannel, StatusSections};

/// Messages of all scorers that wait for the [`PickerUpdateExchange`]. Beyond this the streams are not read.
const EVENTS_MAX: usize = 256;

/// The decisions of one message. They have at most 1 MiB.
const DECISIONS_MAX: usize = 250;

/// One process in the live view. It leaves when it is dropped.
#[derive(Debug)]
pub struct LiveViewMember {
    shared: Arc<SharedMemberState>,
    events: Mutex<Option<mpsc::Receiver<LinkEvent>>>,
    tasks: TaskTracker,
    stop: CancellationToken,
}

/// The stream to one scorer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ScorerLinkState {
    Joining,
    Joined,
    /// The address leads to a scorer that is joined by another way.
    Duplicate,
    /// Why the last try has failed, or the stream has ended.
    Failed(String),
}

/// What the tasks of all links share.
#[derive(Debug)]
pub(crate) struct SharedMemberState {
    pub(crate) identity: v1::ProcessIdentity,
    status: watch::Sender<StatusSections>,
    /// `None` unless the process is a picker.
    pub(crate) group: watch::Sender<Option<u64>>,
    drains: DrainWatchSenders,
    events: mpsc::Sender<LinkEvent>,
    /// By the scorer's name.
    links: Mutex<BTreeMap<String, ScorerLinkEntry>>,
    /// The ids of the scorers that have a link.
    joined: watch::Sender<BTreeSet<u64>>,
    addresses: Option<Arc<ScorerAddresses>>,
    /// Cancelled when the process leaves all scorers.
    stop: CancellationToken,
}

#[derive(Debug)]
struct ScorerLinkEntry {
    state: ScorerLinkState,
    /// Set while the scorer is joined.
    link: Option<Arc<StreamToScorer>>,
}

impl LiveViewMember {
    /// The name of the scorer in the member's own process.
    pub const OWN_SCORER: &str = "in this process";

    /// Joins the scorer of this process, if there is one, and those at `addresses`.
    #[must_use]
    pub fn start(
        host: String,
        own_hub: Option<Arc<LiveViewHub>>,
        addresses: Option<Arc<ScorerAddresses>>,
    ) -> Self {
        let (events, waiting_events) = mpsc::channel(EVENTS_MAX);
        let stop = CancellationToken::new();
        let shared = Arc::new(SharedMemberState {
            identity: v1::ProcessIdentity {
                id: rand::random(),
                host,
            },
            status: watch::Sender::default(),
            group: watch::Sender::default(),
            drains: DrainWatchSenders::new(own_hub.clone()),
            events,
            links: Mutex::default(),
            // No address may lead to the own scorer.
            joined: watch::Sender::new(own_hub.iter().map(|hub| hub.id).collect()),
            addresses,
            stop: stop.clone(),
        });

        let tasks = TaskTracker::new();
        if let Some(hub) = own_hub {
            let target = ScorerTarget::Own(hub);
            tasks.spawn(link::keep(Arc::clone(&shared), target, stop.clone()));
        }
        if let Some(addresses) = &shared.addresses {
            let channels = addresses.subscribe();
            let following = follow(Arc::clone(&shared), channels, tasks.clone(), stop.clone());
            tasks.spawn(following);
        }

        Self {
            shared,
            events: Mutex::new(Some(waiting_events)),
            tasks,
            stop,
        }
    }

    /// As in [`KnownProcess::id`](crate::KnownProcess::id).
    #[must_use]
    pub fn id(&self) -> u64 {
        self.shared.identity.id
    }

    #[must_use]
    pub fn host(&self) -> &str {
        &self.shared.identity.host
    }

    /// The scorers in other processes, for further calls.
    #[must_use]
    pub fn addresses(&self) -> Option<&Arc<ScorerAddresses>> {
        self.shared.addresses.as_ref()
    }

    /// Sends the sections that have changed to every scorer, in one message. Scorers that are joined later
    /// get all of them. A section that `status` lacks stays as it is.
    pub fn set_status(&self, status: StatusSections) {
        self.shared.status.send_if_modified(|known| {
            let mut sections = status.iter();
            let is_new = sections.any(|(name, content)| known.get(name) != Some(content));
            known.extend(status);
            is_new
        });
    }

    /// Each scorer's address, or [`Self::OWN_SCORER`], with the state of the stream to it.
    #[must_use]
    pub fn links(&self) -> Vec<(String, ScorerLinkState)> {
        let links = self.shared.links.lock();
        links
            .iter()
            .map(|(name, slot)| (name.clone(), slot.state.clone()))
            .collect()
    }

    /// The Unix time since which the scorer with this name runs without a freeze. `None` unless it is joined.
    #[must_use]
    pub fn scorer_started_at_ms(&self, scorer: &str) -> Option<u64> {
        let links = self.shared.links.lock();
        let link = links.get(scorer)?.link.as_ref()?;
        Some(link.scorer_started_at_ms)
    }

    /// Whether any scorer would get a [`report`](Self::report).
    #[must_use]
    pub fn is_joined(&self) -> bool {
        let links = self.shared.links.lock();
        links.values().any(|slot| slot.link.is_some())
    }

    /// Sends encoded decisions to every joined scorer, except for the one whose hub has them already.
    pub fn report(&self, decisions: &[Bytes], except: Option<&LiveViewHub>) {
        let links = self.shared.links.lock();
        let joined = links.values().filter_map(|slot| slot.link.as_ref());
        for link in joined.filter(|link| except.is_none_or(|hub| hub.id != link.scorer)) {
            for batch in decisions.chunks(DECISIONS_MAX) {
                link.send(v1::ProcessMessage {
                    decisions: batch.to_vec(),
                    ..v1::ProcessMessage::default()
                });
            }
        }
    }

    /// Makes the process a picker of `group`. Only the first call returns the exchange.
    pub fn exchange(&self, group: u64) -> Option<PickerUpdateExchange> {
        let events = self.events.lock().take()?;
        Some(PickerUpdateExchange::new(
            Arc::clone(&self.shared),
            events,
            group,
        ))
    }

    /// Tells the scorers that the process leaves on purpose, and waits briefly until they have all that was
    /// sent.
    pub async fn leave(&self) {
        self.stop.cancel();
        self.tasks.close();
        self.tasks.wait().await;
    }
}

impl Drop for LiveViewMember {
    fn drop(&mut self) {
        self.stop.cancel();
    }
}

/// Keeps one task for each of the channels.
async fn follow(
    shared: Arc<SharedMemberState>,
    mut channels: watch::Receiver<Vec<Arc<ScorerChannel>>>,
    tasks: TaskTracker,
    stop: CancellationToken,
) {
    let mut running = BTreeMap::new();
    loop {
        let current = channels.borrow_and_update().clone();
        running.retain(|address, _| current.iter().any(|channel| channel.address == *address));

        for channel in current {
            running.entry(channel.address).or_insert_with(|| {
                let stop = stop.child_token();
                let target = ScorerTarget::Remote(channel);
                tasks.spawn(link::keep(Arc::clone(&shared), target, stop.clone()));
                stop.drop_guard()
            });
        }

        let Some(Ok(())) = stop.run_until_cancelled(channels.changed()).await else {
            return;
        };
    }
}
