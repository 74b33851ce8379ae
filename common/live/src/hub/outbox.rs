//! A scorer's send queue for one connected process. Everything that was queued since the last send is
//! batched into one message.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use futures::{StreamExt, stream};
use parking_lot::Mutex;
use proto_api::v1;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout_at};
use tokio_util::sync::CancellationToken;
use tonic::Status;

use crate::{HEARTBEAT, ScorerStream};

/// A picker that falls this far behind loses its stream, and gets all parts whole on the next one.
const WAITING_BYTES_MAX: usize = 64 << 20;

/// A message takes further envelopes only up to this size.
const BATCH_BYTES: usize = 1 << 20;

/// The bytes that are counted for an envelope beside its content.
const ENVELOPE_BYTES: usize = 128;

pub(super) struct Outbox {
    waiting: Mutex<UnsentMessages>,
    notifier: Notify,
    /// Ends both directions of the stream.
    pub(super) closed: CancellationToken,
}

#[derive(Default)]
struct UnsentMessages {
    pickers: Option<v1::PickerList>,
    /// The latest update, which stays when it has been sent.
    drains: Option<Arc<v1::DrainNews>>,
    has_unsent_drains: bool,
    /// Each with the time of its arrival.
    envelopes: VecDeque<(Instant, v1::Envelope)>,
    bytes: usize,
    /// The least time after any message, or for an urgent one after the last urgent one.
    pause: Duration,
    is_urgent: bool,
    urgent_sent_at: Option<Instant>,
    refusal: Option<Status>,
}

impl Outbox {
    pub(super) fn new(closed: CancellationToken) -> Self {
        Self {
            waiting: Mutex::default(),
            notifier: Notify::new(),
            closed,
        }
    }

    pub(super) fn set_pickers(&self, pickers: v1::PickerList, pause: Duration) {
        let mut waiting = self.waiting.lock();
        waiting.pickers = Some(pickers);
        waiting.pause = pause;
        self.notifier.notify_one();
    }

    /// Does nothing if this very update has been set before.
    pub(super) fn set_drains(&self, update: &Arc<v1::DrainNews>) {
        let mut waiting = self.waiting.lock();
        let before = waiting.drains.replace(Arc::clone(update));
        if before.is_none_or(|before| !Arc::ptr_eq(&before, update)) {
            waiting.has_unsent_drains = true;
            self.notifier.notify_one();
        }
    }

    pub(super) fn push(&self, envelope: v1::Envelope) {
        let mut waiting = self.waiting.lock();
        let is_due_sooner = waiting.envelopes.is_empty() || (envelope.urgent && !waiting.is_urgent);
        waiting.is_urgent |= envelope.urgent;
        waiting.bytes += counted_bytes(&envelope);
        waiting.envelopes.push_back((Instant::now(), envelope));

        if waiting.bytes <= WAITING_BYTES_MAX {
            if is_due_sooner {
                self.notifier.notify_one();
            }
            return;
        }

        *waiting = UnsentMessages::default();
        drop(waiting);
        self.refuse(Status::resource_exhausted(
            "the picker reads its stream too slowly",
        ));
    }

    /// Ends the stream with an error.
    pub(super) fn refuse(&self, refusal: Status) {
        self.waiting.lock().refusal = Some(refusal);
        self.closed.cancel();
    }

    /// Dropping the stream closes the outbox.
    pub(super) fn into_stream(self: Arc<Self>, greeting: v1::ScorerMessage) -> ScorerStream {
        let close_on_drop = self.closed.clone().drop_guard();
        let state = (self, Instant::now(), close_on_drop);

        let messages = stream::unfold(state, |(outbox, sent_at, close_on_drop)| async move {
            let next = outbox.next_message(sent_at);
            let item = match outbox.closed.run_until_cancelled(next).await {
                Some(message) => Ok(message),
                None => Err(outbox.waiting.lock().refusal.take()?),
            };
            Some((item, (outbox, Instant::now(), close_on_drop)))
        });
        stream::iter([Ok(greeting)]).chain(messages).boxed()
    }

    /// `sent_at` is the time of the last message.
    async fn next_message(&self, sent_at: Instant) -> v1::ScorerMessage {
        loop {
            let due_at = self.waiting.lock().due_at(sent_at);
            if due_at <= Instant::now() {
                return self.waiting.lock().take_message();
            }
            let _ = timeout_at(due_at, self.notifier.notified()).await;
        }
    }
}

impl UnsentMessages {
    fn is_empty(&self) -> bool {
        self.pickers.is_none() && self.envelopes.is_empty() && !self.has_unsent_drains
    }

    fn due_at(&self, sent_at: Instant) -> Instant {
        if self.is_empty() {
            sent_at + HEARTBEAT
        } else if self.is_urgent {
            self.urgent_sent_at
                .map_or(sent_at, |urgent_sent_at| urgent_sent_at + self.pause)
        } else {
            sent_at + self.pause
        }
    }

    fn take_message(&mut self) -> v1::ScorerMessage {
        if std::mem::take(&mut self.is_urgent) {
            self.urgent_sent_at = Some(Instant::now());
        }

        let mut envelopes = Vec::new();
        let mut taken_bytes = 0;

        while taken_bytes < BATCH_BYTES
            && let Some((arrived_at, mut envelope)) = self.envelopes.pop_front()
        {
            taken_bytes += counted_bytes(&envelope);
            envelope.age_us = arrived_at.elapsed().as_micros() as u64;
            envelopes.push(envelope);
        }
        self.bytes -= taken_bytes;

        let has_drains = std::mem::take(&mut self.has_unsent_drains);
        v1::ScorerMessage {
            drains: self.drains.as_deref().filter(|_| has_drains).cloned(),
            pickers: self.pickers.take(),
            envelopes,
            ..v1::ScorerMessage::default()
        }
    }
}

fn counted_bytes(envelope: &v1::Envelope) -> usize {
    ENVELOPE_BYTES + envelope.content.len()
}
