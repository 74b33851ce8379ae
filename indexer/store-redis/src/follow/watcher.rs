//! Streams index changes from this process's copy to one reader, as long as Redis confirms that the
//! copy is current.

use futures::stream::{self, StreamExt};
use indexer_store::{IndexWatch, Position, WatchError, WatchItem, WatchStream, WatchedState};
use proto_model::Revision;
use tokio::sync::watch;
use tokio::time::Instant;

use super::{FollowerStatus, StreamFollower};

pub(crate) fn start_watch(follower: StreamFollower, after: Option<Position>) -> WatchStream {
    let watcher = RedisWatcher {
        status: follower.status(),
        follower,
        phase: RedisWatchPhase::Start(after),
        last_confirmed: None,
    };
    // The stream ends after an error, and drops the watcher before yielding that error.
    Box::pin(stream::try_unfold(watcher, |mut watcher| async move {
        let item = watcher.next().await;
        item.map(|item| Some((item, watcher)))
    }))
}

struct RedisWatcher {
    follower: StreamFollower,
    status: watch::Receiver<FollowerStatus>,
    phase: RedisWatchPhase,
    /// The confirmation that the last heartbeat was based on.
    last_confirmed: Option<Instant>,
}

enum RedisWatchPhase {
    Start(Option<Position>),
    Live(WatchStream),
}

impl RedisWatcher {
    async fn next(&mut self) -> Result<WatchItem, WatchError> {
        loop {
            match &mut self.phase {
                RedisWatchPhase::Start(after) => {
                    let after = *after;
                    let watched = self
                        .watched(after.map(|position| position.revision))
                        .await?;
                    self.phase = RedisWatchPhase::Live(watched.watch_from(after));
                }
                RedisWatchPhase::Live(items) => {
                    let item = items.next().await.unwrap_or_else(|| Err(closed()))?;
                    if let Some(item) = self.check_item(item)? {
                        return Ok(item);
                    }
                }
            }
        }
    }

    /// The watched state, once it has reached `after`. For a snapshot it needs all that Redis has.
    async fn watched(&mut self, after: Option<Revision>) -> Result<WatchedState, WatchError> {
        self.follower.start_for_watch();
        let started_at = Instant::now();
        let limit = self.follower.settings().load_timeout;
        let silence_max = self.follower.settings().silence_max;

        let is_ready = |status: &FollowerStatus| {
            let (Some(watched), Some(confirmed)) = (&status.watched, status.confirmed) else {
                return false;
            };
            let is_recent = |time: Instant| time.elapsed() < silence_max;
            match after {
                None => is_recent(confirmed),
                // The reader catches up together with the follower.
                Some(after) if watched.revision() >= after => {
                    status.replied_at.is_some_and(is_recent)
                }
                // If Redis confirms a history without `after` during this wait, then `after` is from
                // another history, and waiting longer would not help.
                Some(_) => is_recent(confirmed) && confirmed > started_at,
            }
        };

        let follower = self.follower.clone();
        let found = tokio::select! {
            waited = tokio::time::timeout(limit, self.status.wait_for(is_ready)) => match waited {
                Ok(Ok(status)) => status.watched.clone(),
                Ok(Err(_)) => return Err(closed()),
                Err(_) => None,
            },
            () = follower.closed().cancelled() => return Err(closed()),
        };

        found.ok_or_else(|| {
            let why = error_suffix(&self.status.borrow());
            WatchError::Unavailable {
                reason: format!("the index is not loaded after {limit:?}{why}"),
            }
        })
    }

    /// Drops a heartbeat without a new confirmation, and fails if Redis has been silent for too long
    /// or takes no events.
    fn check_item(&mut self, item: WatchItem) -> Result<Option<WatchItem>, WatchError> {
        if !matches!(item, WatchItem::Heartbeat { .. }) {
            return Ok(Some(item));
        }

        let status = self.status.borrow();
        let silent = status
            .replied_at
            .map_or(std::time::Duration::MAX, |replied_at| replied_at.elapsed());
        if silent > self.follower.settings().silence_max {
            let why = error_suffix(&status);
            return Err(WatchError::Unavailable {
                reason: format!("Redis has not answered for {silent:?}{why}"),
            });
        }
        if let Some(reason) = status.unwritable.clone() {
            return Err(WatchError::Unavailable { reason });
        }

        let before = std::mem::replace(&mut self.last_confirmed, status.confirmed);
        Ok((status.confirmed != before).then_some(item))
    }
}

fn error_suffix(status: &FollowerStatus) -> String {
    let error = status.last_error.as_ref();
    error.map_or_else(String::new, |error| format!(": {error}"))
}

fn closed() -> WatchError {
    WatchError::Closed {
        reason: "the store was shut down".to_owned(),
    }
}
