//! Exchanges the state of the admission queue with the other pickers. Each picker keeps its own waiting
//! requests, but the order of admission and the tenants' request counts are cluster-wide.

use std::sync::Arc;

use proto_api::v1::{PickerNews, QueueNews};

use super::queue::Queue;
use crate::updates::{ChangesLost, LiveViewTopic, UpdateOrigin};

pub(super) struct QueueTopic {
    queue: Arc<Queue>,
    /// What all other pickers know of the queue, without its clock. `None` if they may know different states.
    sent: Option<QueueNews>,
}

impl QueueTopic {
    pub(super) fn new(queue: Arc<Queue>) -> Self {
        Self { queue, sent: None }
    }
}

impl LiveViewTopic for QueueTopic {
    fn write_changes(&mut self, update: &mut PickerNews) -> Result<(), ChangesLost> {
        // Under one lock, so that an admitted request is either in the queue or in its tenant's count.
        let mut dispatcher = self.queue.dispatcher.lock();
        let queue = dispatcher.take_update();
        update.tenants = self.queue.tenants.take_changes();
        drop(dispatcher);

        let state = QueueNews {
            clock: 0,
            ..queue.clone()
        };
        if self.sent.as_ref() != Some(&state) {
            self.sent = Some(state);
            update.queue = Some(queue);
        }
        Ok(())
    }

    fn discard_changes(&mut self) {
        let _ = self.write_changes(&mut PickerNews::default());
    }

    fn write_whole(&mut self, update: &mut PickerNews) {
        update.queue = Some(self.queue.dispatcher.lock().state_update());
        update.tenants = self.queue.tenants.whole();
        self.sent = None;
    }

    fn read(&mut self, update: &PickerNews, origin: UpdateOrigin) {
        if update.queue.is_some() || !update.tenants.is_empty() {
            let mut dispatcher = self.queue.dispatcher.lock();
            if let Some(queue) = &update.queue {
                dispatcher.read(origin.picker, queue);
            }
            self.queue.tenants.read(&update.tenants, origin);
        }

        // This topic is read last, so the pass sees the updates of all others too.
        self.queue.changes.notify_one();
    }

    fn end_part(&mut self, picker: u64) {
        self.queue.dispatcher.lock().end_part(picker);
        self.queue.tenants.end_part(picker);
        self.queue.changes.notify_one();
    }
}
