//! One append, retried across nodes until the leader accepts it.

use std::time::Duration;

use common_server::channel::ReconnectingChannel;
use common_server::telemetry::inject_current;
use proto_api::StoreFailure;
use proto_api::v1::store_client::StoreClient;
use proto_model::{Batch, HistoryId};
use tokio::time::{Instant, sleep, timeout};
use tonic::Request;

use super::SharedStoreClient;
use super::diagnosis::{SLOW, unavailable};
use super::request::BatchRequest;
use crate::seam::{AppendError, Appended};

/// Most leader hints followed in a row, because nodes without a leader may name each other.
const HINTS_MAX: usize = 4;

/// The nodes replace a dead leader well within one attempt. One that they still name after this many
/// attempts' time is alive, and only this process cannot reach it.
const UNREACHABLE_AFTER_ATTEMPTS: u32 = 2;

/// The response to an append takes a few bytes per command.
const REPLY_BYTES_MAX: usize = 64 << 20;

/// A shorter attempt would only time out, and hide why the previous one failed.
const ATTEMPT_MIN: Duration = Duration::from_millis(10);

/// Sends the batch until it is accepted, refused permanently, or the deadline has passed.
pub(super) async fn append(
    client: &SharedStoreClient,
    batch: &Batch,
) -> Result<Appended, AppendError> {
    let begun = Instant::now();
    let attempts = AppendRetryLoop {
        client,
        request: BatchRequest::of(batch),
        commands: batch.commands.len(),
        begun,
        target: client.nodes.leader(),
        unanswering: None,
        hints: 0,
        tried: 0,
    };

    let result = attempts.run().await;

    client.metrics.append_ended(match &result {
        Ok(_) => "ok",
        Err(AppendError::TooLarge { .. }) => "too_large",
        Err(AppendError::NotLeader { .. }) => "not_leader",
        Err(AppendError::Unavailable { .. }) => "unavailable",
        Err(AppendError::Closed { .. } | AppendError::Refused { .. }) => "refused",
    });
    let seconds = begun.elapsed().as_secs_f64();
    client.metrics.append_seconds.observe(seconds);
    result
}

struct AppendRetryLoop<'a> {
    client: &'a SharedStoreClient,
    request: BatchRequest,
    commands: usize,
    begun: Instant,
    /// The node that is tried next.
    target: String,
    /// The last node that has neither taken the batch nor named a leader.
    unanswering: Option<String>,
    /// Hints followed since the last pause.
    hints: usize,
    /// Nodes tried since the last pause.
    tried: usize,
}

/// What to do after an attempt that failed.
enum AppendRetryAction {
    /// Try this node at once.
    Hint(String),
    /// Try the next node, after a pause if all were tried.
    OtherNode,
    /// Try the same node after a pause.
    SameNode,
    GiveUp(AppendError),
}

impl AppendRetryLoop<'_> {
    async fn run(mut self) -> Result<Appended, AppendError> {
        let nodes = &self.client.nodes;
        let presumed_leader = self.target.clone();
        let mut pauses = 0;
        loop {
            let failure = match self.timed_attempt().await {
                Ok(appended) => {
                    // Confirming the presumed leader could undo what was learnt in the meantime.
                    if self.target != presumed_leader {
                        nodes.set_leader(&self.target);
                    }
                    return Ok(appended);
                }
                Err(StoreFailure::Refused { message }) => {
                    return Err(AppendError::Refused { reason: message });
                }
                Err(failure) => failure,
            };

            tracing::debug!(node = self.target, %failure, "an append was not taken");
            self.check_leader(&failure);
            if self.tried + 1 >= nodes.len() || self.begun.elapsed() >= SLOW {
                self.client.warnings.warn(&self.target, &failure);
            }

            let pause = match self.next_step(&failure) {
                AppendRetryAction::GiveUp(error) => return Err(error),
                AppendRetryAction::Hint(address) => {
                    self.client.metrics.redirects.inc();
                    self.hints += 1;
                    self.switch_to(address);
                    false
                }
                AppendRetryAction::OtherNode => {
                    self.switch_to(nodes.after(&self.target));
                    self.tried += 1;
                    self.tried >= nodes.len()
                }
                AppendRetryAction::SameNode => true,
            };
            if pause {
                self.tried = 0;
                self.hints = 0;
                pauses += 1;
                let delay = self.client.settings.backoff.delay(pauses);
                sleep(delay.min(self.time_left())).await;
            }

            if self.time_left() < ATTEMPT_MIN {
                let waited = self.client.settings.append_deadline;
                let reason = format!("not taken within {waited:?}; last: {failure}");
                return Err(AppendError::Unavailable { reason });
            }
        }
    }

    async fn timed_attempt(&self) -> Result<Appended, StoreFailure> {
        let began = Instant::now();
        let result = self.attempt().await;

        let link = &self.client.slow_link;
        let is_slow = began.elapsed() >= self.client.settings.keepalive;
        match result {
            Ok(_) if !is_slow => link.note_quick_success(self.request.bytes()),
            Err(_) if is_slow => link.note_timeout(&self.target, self.request.bytes()),
            _ => {}
        }
        result
    }

    async fn attempt(&self) -> Result<Appended, StoreFailure> {
        let settings = &self.client.settings;
        let link = &self.client.slow_link;
        let transfer_time = link.transfer_time(&self.target, self.request.bytes());
        self.client.metrics.attempts.inc();

        let channels = match transfer_time {
            Some(_) => &link.channels,
            None => &self.client.append_channels,
        };
        let dialer = || match transfer_time {
            Some(_) => settings.dialer_without_pings(&self.target),
            None => settings.dialer(&self.target),
        };
        let channel = channels
            .get_or_open(&self.target, || dialer().map(ReconnectingChannel::new))
            .map_err(unavailable)?;

        let usual_limit = settings.append_attempt.min(self.time_left());
        let limit = usual_limit.max(ATTEMPT_MIN) + transfer_time.unwrap_or_default();
        let mut head = Request::new(());
        head.set_timeout(limit);
        inject_current(head.metadata_mut().as_mut());
        let (metadata, ..) = head.into_parts();

        let mut store = StoreClient::with_interceptor(channel, self.client.nodes.expected_store())
            .max_decoding_message_size(REPLY_BYTES_MAX);
        let Ok(answer) = timeout(limit, self.request.send(&mut store, metadata)).await else {
            channels.disconnect(&self.target);
            return Err(unavailable(format!("no response within {limit:?}")));
        };
        let mut answer =
            answer.map_err(|status| self.request.failure(&status, settings.tls.is_some()))?;

        let history = answer.history.map(HistoryId);
        let leases = answer.leases.take().map(TryInto::try_into).transpose();
        let read = answer.read(self.commands);
        let (revision, outcomes) = read.map_err(unavailable)?;
        Ok(Appended {
            revision,
            history,
            outcomes,
            leases: leases.map_err(unavailable)?,
        })
    }

    fn check_leader(&mut self, failure: &StoreFailure) {
        let patience = self.client.settings.append_attempt * UNREACHABLE_AFTER_ATTEMPTS;
        match failure {
            StoreFailure::Unavailable { .. } => self.unanswering = Some(self.target.clone()),
            StoreFailure::NotLeader {
                leader: Some(leader),
            } if self.unanswering.as_ref() == Some(leader) && self.begun.elapsed() >= patience => {
                self.client.warnings.report_unreachable_leader(leader);
            }
            _ => {}
        }
    }

    fn next_step(&self, failure: &StoreFailure) -> AppendRetryAction {
        match failure {
            StoreFailure::NotLeader {
                leader: Some(leader),
            } if *leader != self.target && self.hints < HINTS_MAX => {
                AppendRetryAction::Hint(leader.clone())
            }
            StoreFailure::TooLarge { bytes, limit } => {
                AppendRetryAction::GiveUp(self.too_large(*bytes, *limit))
            }
            StoreFailure::Invalid { message, .. } | StoreFailure::Refused { message } => {
                AppendRetryAction::GiveUp(AppendError::Closed {
                    reason: format!("the batch was rejected: {message}"),
                })
            }
            StoreFailure::Busy { .. } => AppendRetryAction::SameNode,
            StoreFailure::NotLeader { .. }
            | StoreFailure::Unavailable { .. }
            | StoreFailure::Closed { .. }
            | StoreFailure::Diverged { .. }
            | StoreFailure::Lagged { .. } => AppendRetryAction::OtherNode,
        }
    }

    /// The server may omit the sizes; then the limit is taken to be just below the batch's size.
    fn too_large(&self, bytes: u64, limit: u64) -> AppendError {
        let known = |value| usize::try_from(value).ok().filter(|value| *value > 0);
        let bytes = known(bytes).unwrap_or_else(|| self.request.bytes());
        let limit = known(limit).unwrap_or_else(|| bytes.saturating_sub(1));
        AppendError::TooLarge { bytes, limit }
    }

    fn switch_to(&mut self, address: String) {
        self.client.nodes.replace_leader(&self.target, &address);
        self.target = address;
    }

    fn time_left(&self) -> Duration {
        let deadline = self.client.settings.append_deadline;
        deadline.saturating_sub(self.begun.elapsed())
    }
}
