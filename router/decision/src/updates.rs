//! The trait that a module implements to share its state with the other pickers. The task in `live.rs` sends
//! and receives the updates.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use proto_api::v1::PickerNews;
use tokio::sync::Notify;

/// One kind of update. Each topic has fields of its own in [`PickerNews`].
pub(crate) trait LiveViewTopic: Send + 'static {
    /// Writes what has changed since the last call.
    fn write_changes(&mut self, update: &mut PickerNews) -> Result<(), ChangesLost>;

    /// Nobody is there to read the changes.
    fn discard_changes(&mut self);

    fn write_whole(&mut self, update: &mut PickerNews);

    fn read(&mut self, update: &PickerNews, origin: UpdateOrigin);

    /// Forgets a picker's part.
    fn end_part(&mut self, picker: u64);
}

/// A topic cannot say what has changed, so the other pickers need the whole part.
#[derive(Debug)]
pub(crate) struct ChangesLost;

#[derive(Clone, Copy)]
pub(crate) struct UpdateOrigin {
    pub(crate) picker: u64,
    pub(crate) sent_at: std::time::Instant,
    /// The update replaces all that is known of that picker.
    pub(crate) is_whole: bool,
}

/// Tells the task that there is an urgent update.
#[derive(Default)]
pub(crate) struct UpdateNotifier {
    wake_up: Notify,
    has_listeners: AtomicBool,
}

impl UpdateNotifier {
    /// Costs nothing while there is no other picker.
    pub(crate) fn notify(&self) {
        if self.has_listeners.load(Relaxed) {
            self.wake_up.notify_one();
        }
    }

    /// Cancel safe.
    pub(crate) async fn notified(&self) {
        self.wake_up.notified().await;
    }

    pub(crate) fn set_listeners(&self, count: usize) {
        self.has_listeners.store(count > 0, Relaxed);
    }
}
