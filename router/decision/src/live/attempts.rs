//! Tells the other gateways of attempts that may have killed their engines, because a client's retry can
//! reach any of them.

use std::sync::Arc;
use std::time::Duration;

use pool_monitor::EnginesByHashKey;
use proto_api::v1::{AttemptNews, PickerNews};
use tokio::time::Instant;

use crate::memory::body_hash::BodyHash;
use crate::memory::fatal::{AttemptUpdate, FatalRequests};
use crate::updates::{ChangesLost, LiveViewTopic, UpdateOrigin};

/// This picker may find an engine dead while the update is on its way.
const TRANSIT_TIME: Duration = Duration::from_secs(1);

pub(super) struct FatalAttemptsTopic {
    requests: Arc<FatalRequests>,
    keys: EnginesByHashKey,
}

impl FatalAttemptsTopic {
    pub(super) fn new(requests: Arc<FatalRequests>, keys: EnginesByHashKey) -> Self {
        Self { requests, keys }
    }

    /// `None` if the engine has left the pool.
    fn encode(&mut self, update: &AttemptUpdate) -> Option<AttemptNews> {
        self.keys.refresh();
        Some(match *update {
            AttemptUpdate::Served(body) => AttemptNews {
                body: body.0,
                ..AttemptNews::default()
            },
            AttemptUpdate::Failed {
                body,
                engine,
                sent_at,
                outlived,
            } => AttemptNews {
                body: body.0,
                engine: Some(self.keys.key(engine)?),
                sent_age_us: sent_at.elapsed().as_micros() as u64,
                outlived: outlived as u32,
            },
        })
    }
}

impl LiveViewTopic for FatalAttemptsTopic {
    fn write_changes(&mut self, update: &mut PickerNews) -> Result<(), ChangesLost> {
        for attempt in self.requests.take_unsent() {
            update.attempts.extend(self.encode(&attempt));
        }
        Ok(())
    }

    fn discard_changes(&mut self) {
        self.requests.take_unsent();
    }

    /// A picker that joins later has not seen the engines die.
    fn write_whole(&mut self, _: &mut PickerNews) {}

    fn read(&mut self, update: &PickerNews, _: UpdateOrigin) {
        for attempt in &update.attempts {
            let body = BodyHash(attempt.body);
            let Some(key) = attempt.engine else {
                self.requests.clear(body);
                continue;
            };

            self.keys.refresh();
            let age = Duration::from_micros(attempt.sent_age_us) + TRANSIT_TIME;
            if let Some(engine) = self.keys.engine(key)
                && let Some(sent_at) = Instant::now().checked_sub(age)
            {
                self.requests
                    .failed_elsewhere(body, engine, sent_at, attempt.outlived as usize);
            }
        }
    }

    fn end_part(&mut self, _: u64) {}
}
