//! The stream from this process to one scorer, for as long as the scorer is listed.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use bytes::Bytes;
use common_server::backoff::Backoff;
use futures::{StreamExt, stream};
use proto_api::v1;
use proto_api::v1::live_view_client::LiveViewClient;
use tokio::sync::mpsc;
use tokio::time::{Instant, MissedTickBehavior, interval_at, sleep, timeout};
use tokio_util::sync::CancellationToken;
use tonic::{Code, Status};

use super::{LiveViewMember, ScorerLinkEntry, ScorerLinkState, SharedMemberState};
use crate::{
    HEARTBEAT, LiveViewHub, MESSAGE_BYTES_MAX, SILENCE_MAX, ScorerChannel, ScorerStream,
    StatusSections,
};

/// A stream with this many unsent messages counts as broken.
const UNSENT_MAX: usize = 512;

const REJOIN: Backoff = Backoff {
    min: Duration::from_millis(20),
    max: Duration::from_millis(500),
};

/// So many failures in a row take about five seconds.
const FAILURES_LOGGED_AT: u32 = 16;

/// The pause after a scorer has answered that it does not take this process.
const REFUSED_PAUSE: Duration = Duration::from_secs(5);

/// How long a process that leaves waits for the scorer to end the stream.
const LEAVE_TIMEOUT: Duration = Duration::from_millis(500);

pub(super) enum ScorerTarget {
    Own(Arc<LiveViewHub>),
    Remote(Arc<ScorerChannel>),
}

/// One stream. After a break there is a new link.
#[derive(Debug)]
pub(crate) struct StreamToScorer {
    /// The scorer's random id.
    pub(crate) scorer: u64,
    /// Unix time, by the scorer's clock.
    pub(super) scorer_started_at_ms: u64,
    unsent: mpsc::Sender<v1::ProcessMessage>,
    /// Something was sent since the last heartbeat was due.
    has_sent: AtomicBool,
    overflowed: CancellationToken,
}

/// What a picker's [`PickerUpdateExchange`](crate::PickerUpdateExchange) learns from its links.
#[derive(Debug)]
pub(crate) enum LinkEvent {
    Received {
        link: Arc<StreamToScorer>,
        message: v1::ScorerMessage,
        received_at: std::time::Instant,
    },
    Ended(Arc<StreamToScorer>),
}

impl StreamToScorer {
    /// Never waits. A message that does not fit breaks the link, because later changes build on it.
    pub(crate) fn send(&self, message: v1::ProcessMessage) {
        self.has_sent.store(true, Relaxed);
        if self.unsent.try_send(message).is_err() {
            self.overflowed.cancel();
        }
    }
}

/// Joins the scorer again and again, until `stop`.
pub(super) async fn keep(
    shared: Arc<SharedMemberState>,
    target: ScorerTarget,
    stop: CancellationToken,
) {
    let keeper = ScorerLinkTask {
        name: match &target {
            ScorerTarget::Own(_) => LiveViewMember::OWN_SCORER.to_owned(),
            ScorerTarget::Remote(scorer) => scorer.address.to_string(),
        },
        shared,
        target,
        stop,
    };
    keeper.set_state(ScorerLinkState::Joining, None);

    let mut failures = 0;
    loop {
        let began_at = Instant::now();
        let Err(failure) = keeper.join_once().await else {
            break;
        };

        if began_at.elapsed() > 2 * SILENCE_MAX {
            failures = 0;
        }
        failures += 1;

        let pause = keeper.note_failure(&failure, failures);
        if keeper
            .stop
            .run_until_cancelled(sleep(pause))
            .await
            .is_none()
        {
            break;
        }
    }
    keeper.shared.links.lock().remove(&keeper.name);
}

struct ScorerLinkTask {
    name: String,
    shared: Arc<SharedMemberState>,
    target: ScorerTarget,
    stop: CancellationToken,
}

impl ScorerLinkTask {
    /// Returns `Ok` only after `stop`.
    async fn join_once(&self) -> Result<(), Status> {
        let (link, mut incoming) = loop {
            let opening = timeout(SILENCE_MAX, self.open());
            let Some(opened) = self.stop.run_until_cancelled(opening).await else {
                return Ok(());
            };
            let (link, incoming) = opened.map_err(|_| silent())??;
            if self.claim(link.scorer) {
                break (Arc::new(link), incoming);
            }

            let scorer = link.scorer;
            drop((link, incoming));
            self.wait_as_duplicate(scorer).await;
        };

        let outcome = self.run(&link, &mut incoming).await;
        self.shared.drains.forget(&self.name);
        self.set_state(ScorerLinkState::Joining, None);
        if self.shared.group.borrow().is_some() {
            let ended = self.shared.events.send(LinkEvent::Ended(Arc::clone(&link)));
            self.stop.run_until_cancelled(ended).await;
        }
        self.release(link.scorer);

        if outcome.is_ok() {
            leave(&self.shared, &link, incoming).await;
        }
        outcome
    }

    /// Opens a stream, and waits for the scorer's greeting.
    async fn open(&self) -> Result<(StreamToScorer, ScorerStream), Status> {
        let (unsent, mut waiting) = mpsc::channel(UNSENT_MAX);
        let outgoing = stream::poll_fn(move |context| waiting.poll_recv(context));

        let mut incoming = match &self.target {
            ScorerTarget::Own(hub) => hub.join(outgoing.map(Ok), &CancellationToken::new()),
            ScorerTarget::Remote(scorer) => {
                let mut client = LiveViewClient::new(scorer.channel.clone())
                    .max_decoding_message_size(2 * MESSAGE_BYTES_MAX);
                let response = client.join(scorer.request(outgoing)).await?;
                response.into_inner().boxed()
            }
        };

        let greeting = incoming.next().await.ok_or_else(ended)??;
        let link = StreamToScorer {
            scorer: greeting.scorer,
            scorer_started_at_ms: greeting.started_at_ms,
            unsent,
            has_sent: AtomicBool::new(false),
            overflowed: CancellationToken::new(),
        };
        Ok((link, incoming))
    }

    /// Returns `Ok` only after `stop`.
    async fn run(
        &self,
        link: &Arc<StreamToScorer>,
        incoming: &mut ScorerStream,
    ) -> Result<(), Status> {
        let mut status = self.shared.status.subscribe();
        let mut group = self.shared.group.subscribe();
        let mut drains = self.shared.drains.report.subscribe();
        let mut sent_status = StatusSections::new();
        link.send(v1::ProcessMessage {
            identity: Some(self.shared.identity.clone()),
            status: changes(&mut sent_status, &status.borrow_and_update()).collect(),
            group: *group.borrow_and_update(),
            drains: drains.borrow_and_update().clone(),
            ..v1::ProcessMessage::default()
        });
        self.set_state(ScorerLinkState::Joined, Some(Arc::clone(link)));
        tracing::debug!(scorer = %self.name, "joined the live view");

        let mut tick = interval_at(Instant::now() + HEARTBEAT / 2, HEARTBEAT / 2);
        tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let speaking = async {
            loop {
                let mut message = v1::ProcessMessage::default();
                tokio::select! {
                    _ = status.changed() => {
                        message.status = changes(&mut sent_status, &status.borrow_and_update()).collect();
                    }
                    _ = group.changed() => message.group = *group.borrow_and_update(),
                    _ = drains.changed() => message.drains.clone_from(&drains.borrow_and_update()),
                    _ = tick.tick() => {
                        if link.has_sent.swap(false, Relaxed) {
                            continue;
                        }
                    }
                }
                link.send(message);
            }
        };

        tokio::select! {
            failure = self.listen(link, incoming) => Err(failure),
            () = link.overflowed.cancelled() => Err(Status::unavailable("the scorer does not read the stream")),
            () = self.stop.cancelled() => Ok(()),
            () = speaking => Ok(()),
        }
    }

    /// Passes messages to the exchange until the stream fails.
    async fn listen(&self, link: &Arc<StreamToScorer>, incoming: &mut ScorerStream) -> Status {
        loop {
            let mut message = match timeout(SILENCE_MAX, incoming.next()).await {
                Ok(Some(Ok(message))) => message,
                Ok(Some(Err(failure))) => return failure,
                Ok(None) => return ended(),
                Err(_) => return silent(),
            };

            if let Some(update) = message.drains.take() {
                self.shared.drains.hear(&self.name, update);
            }

            let is_for_picker = message.pickers.is_some() || !message.envelopes.is_empty();
            if is_for_picker && self.shared.group.borrow().is_some() {
                let event = LinkEvent::Received {
                    link: Arc::clone(link),
                    message,
                    received_at: Instant::now().into_std(),
                };
                // This fails only while the process stops.
                let _ = self.shared.events.send(event).await;
            }
        }
    }

    /// Returns false if another link has the scorer, as when a name has an IPv4 and an IPv6 address.
    fn claim(&self, scorer: u64) -> bool {
        match self.target {
            ScorerTarget::Own(_) => true,
            ScorerTarget::Remote(_) => {
                let joined = &self.shared.joined;
                joined.send_if_modified(|joined| joined.insert(scorer))
            }
        }
    }

    fn release(&self, scorer: u64) {
        if let ScorerTarget::Remote(_) = self.target {
            let joined = &self.shared.joined;
            joined.send_if_modified(|joined| joined.remove(&scorer));
        }
    }

    async fn wait_as_duplicate(&self, scorer: u64) {
        self.set_state(ScorerLinkState::Duplicate, None);

        let mut joined = self.shared.joined.subscribe();
        let released = joined.wait_for(|joined| !joined.contains(&scorer));
        self.stop.run_until_cancelled(released).await;
    }

    /// Returns the pause until the next try.
    fn note_failure(&self, failure: &Status, failures: u32) -> Duration {
        let reason = failure.message();
        self.set_state(ScorerLinkState::Failed(reason.to_owned()), None);

        if matches!(
            failure.code(),
            Code::Unauthenticated | Code::PermissionDenied
        ) {
            if failures == 1 {
                tracing::warn!(
                    scorer = %self.name,
                    reason,
                    "a scorer keeps this process out of the live view: admit this host there, or give \
                     access.token_file or access.certificate the `write` permission"
                );
            }
            return REFUSED_PAUSE;
        }

        // One failure is usual when a scorer is replaced.
        if failures == FAILURES_LOGGED_AT {
            tracing::warn!(scorer = %self.name, reason, "no stream to the live view of this scorer");
        }

        if let Some(addresses) = &self.shared.addresses {
            addresses.look_up_soon();
        }
        REJOIN.delay(failures)
    }

    fn set_state(&self, state: ScorerLinkState, link: Option<Arc<StreamToScorer>>) {
        let mut links = self.shared.links.lock();
        links.insert(self.name.clone(), ScorerLinkEntry { state, link });
    }
}

/// The sections of `status` that differ from those in `sent`, which is updated.
fn changes(
    sent: &mut StatusSections,
    status: &StatusSections,
) -> impl Iterator<Item = (String, Bytes)> + use<> {
    let before = std::mem::replace(sent, status.clone());
    let sections = status.clone().into_iter();
    sections.filter(move |(name, content)| before.get(name) != Some(content))
}

/// The scorer ends the stream when it has read the last message. A picker that leaves only this scorer
/// repeats its report about drains in that message, which tells the scorer that it goes on routing.
async fn leave(shared: &SharedMemberState, link: &StreamToScorer, incoming: ScorerStream) {
    let report = shared.drains.report.borrow().clone();
    link.send(v1::ProcessMessage {
        leaving: true,
        drains: report.filter(|_| !shared.stop.is_cancelled()),
        ..v1::ProcessMessage::default()
    });
    let _ = timeout(LEAVE_TIMEOUT, incoming.count()).await;
}

fn silent() -> Status {
    Status::unavailable(format!("the scorer has been silent for {SILENCE_MAX:?}"))
}

fn ended() -> Status {
    Status::unavailable("the scorer has ended the stream")
}
