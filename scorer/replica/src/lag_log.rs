//! Logs that the replica is behind its store, or the store behind some engines. Their ingestor may be
//! dead, and then logs nothing itself.

use std::time::Duration;

use proto_api::ReplicaState;
use tokio::time::Instant;

use crate::replica::Replica;

const INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
pub(crate) struct ReplicaLagLogger {
    is_behind: bool,
    unheard: usize,
    counted_at: Option<Instant>,
}

impl ReplicaLagLogger {
    /// Call it when an item has been applied.
    pub(crate) fn update(&mut self, replica: &Replica, now: Instant) {
        if self
            .counted_at
            .is_some_and(|counted_at| now < counted_at + INTERVAL)
        {
            return;
        }
        self.counted_at = Some(now);

        // A replica that is behind sees all leases as lapsed.
        self.log_replica(replica);
        if !self.is_behind {
            self.log_unheard(replica, now);
        }
    }

    fn log_replica(&mut self, replica: &Replica) {
        let store = replica.name();
        let is_behind = replica.state() == ReplicaState::Stale;
        let was_behind = std::mem::replace(&mut self.is_behind, is_behind);
        if is_behind && !was_behind {
            tracing::warn!(
                store,
                age_ms = replica.age_ms(),
                "the scorer is behind its store, and its answers are stale until it has caught up"
            );
        } else if was_behind && !is_behind {
            tracing::info!(store, "the scorer has caught up with its store");
        }
    }

    /// Warns when more publishers are unheard than before, and says when all are heard again.
    fn log_unheard(&mut self, replica: &Replica, now: Instant) {
        let store = replica.name();
        let unheard = replica.content().directory().count_unheard(now);
        let before = std::mem::replace(&mut self.unheard, unheard);
        if unheard > before {
            tracing::warn!(
                store,
                publishers = unheard,
                "no ingestor has contact with some engines, or their events arrive late, so they are suspect; `kvatlas doctor` names them"
            );
        } else if unheard == 0 && before > 0 {
            tracing::info!(store, "ingestors have contact with all engines again");
        }
    }
}
