//! Logs that publishers are not heard. Their ingestor may be dead, and then logs nothing itself.

use std::time::Duration;

use tokio::time::Instant;

use crate::replica::Replica;

const INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
pub(crate) struct UnheardLog {
    unheard: usize,
    counted_at: Option<Instant>,
}

impl UnheardLog {
    /// Warns when more publishers are unheard than before, and says when all are heard again.
    pub(crate) fn update(&mut self, replica: &Replica, now: Instant) {
        if self
            .counted_at
            .is_some_and(|counted_at| now < counted_at + INTERVAL)
        {
            return;
        }
        self.counted_at = Some(now);

        let store = replica.name();
        let unheard = replica.content().directory().count_unheard(now);
        let before = std::mem::replace(&mut self.unheard, unheard);
        if unheard > before {
            tracing::warn!(
                store,
                publishers = unheard,
                "no ingestor has contact with some engines, so they are suspect; `kvatlas doctor` names them"
            );
        } else if unheard == 0 && before > 0 {
            tracing::info!(store, "ingestors have contact with all engines again");
        }
    }
}
