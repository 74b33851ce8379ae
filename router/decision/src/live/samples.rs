//! Passes engines' metrics samples between pickers, so that each engine is read by one of them.

use std::time::Duration;

use pool_monitor::{EnginesByHashKey, SampleExchange};
use proto_api::v1::PickerNews;
use router_cost::UPDATE_INTERVAL;
use tokio::time::Instant;

use crate::PickerSettings;
use crate::updates::{ChangesLost, LiveViewTopic, UpdateOrigin};

/// Samples are sent this often within one interval between scrapes.
const BATCHES_PER_INTERVAL: u32 = 4;
const PAUSE_MAX: Duration = Duration::from_secs(1);

pub(super) struct SamplesTopic {
    exchange: SampleExchange,
    /// A batch visits every engine, which is too much for each urgent update.
    pause: Duration,
    next_batch_at: Instant,
}

impl SamplesTopic {
    pub(super) fn new(keys: EnginesByHashKey, picker: u64, settings: &PickerSettings) -> Self {
        let pause = settings.scrape.interval / BATCHES_PER_INTERVAL;
        Self {
            exchange: SampleExchange::new(keys, picker),
            // Updates go at their own times, so a batch may be a little early.
            pause: pause.clamp(UPDATE_INTERVAL, PAUSE_MAX) - UPDATE_INTERVAL / 2,
            next_batch_at: Instant::now(),
        }
    }
}

/// A sample is soon replaced by the next one, so there is no whole part and nothing to end.
impl LiveViewTopic for SamplesTopic {
    fn write_changes(&mut self, update: &mut PickerNews) -> Result<(), ChangesLost> {
        let now = Instant::now();
        if now < self.next_batch_at {
            return Ok(());
        }
        self.next_batch_at = now + self.pause;

        let batch = self.exchange.outgoing();
        if !batch.is_empty() {
            update.samples = batch.into();
            update.sample_format = SampleExchange::FORMAT;
        }
        Ok(())
    }

    fn discard_changes(&mut self) {}

    fn write_whole(&mut self, _: &mut PickerNews) {}

    fn read(&mut self, update: &PickerNews, origin: UpdateOrigin) {
        if update.sample_format == SampleExchange::FORMAT {
            self.exchange
                .incoming(origin.picker, &update.samples, origin.sent_at.into());
        }
    }

    fn end_part(&mut self, _: u64) {}
}
