//! The follower's position in the stream, and the state there.

use indexer_state::State;
use indexer_store::{AppendError, StateSettings, WatchedState};
use proto_model::{Batch, Revision};

use crate::stream::{EntryPayload, StreamEntry};

#[derive(Debug)]
pub(super) struct ReplicaAtStreamPosition {
    pub(super) revision: Revision,
    /// Bytes of all batches up to here.
    pub(super) total: u64,
    /// The epoch that the revision belongs to, once it is known.
    pub(super) epoch: Option<String>,
    replica: FollowerReplica,
}

#[derive(Debug)]
enum FollowerReplica {
    /// A state that is not served until it reaches `until`.
    Loading { state: Box<State>, until: Revision },
    /// The state that watches are served from.
    Served(WatchedState),
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum EntryContinuity {
    Taken,
    /// Entries are missing before this one.
    Gap,
}

impl ReplicaAtStreamPosition {
    /// A loaded state that must reach `until` before it is served.
    pub(super) fn loaded(state: State, revision: Revision, total: u64, until: Revision) -> Self {
        Self {
            revision,
            total,
            epoch: None,
            replica: FollowerReplica::Loading {
                state: Box::new(state),
                until,
            },
        }
    }

    pub(super) fn served(&self) -> Option<&WatchedState> {
        match &self.replica {
            FollowerReplica::Served(watched) => Some(watched),
            FollowerReplica::Loading { .. } => None,
        }
    }

    pub(super) fn blocks(&self) -> u64 {
        match &self.replica {
            FollowerReplica::Loading { state, .. } => state.blocks_and_limit().0 as u64,
            FollowerReplica::Served(watched) => watched.blocks(),
        }
    }

    /// Raises the revision that a loading state must reach.
    pub(super) fn must_reach(&mut self, revision: Revision) {
        if let FollowerReplica::Loading { until, .. } = &mut self.replica {
            *until = (*until).max(revision);
        }
    }

    /// Applies the entry if it is the next one.
    pub(super) fn take(&mut self, entry: &StreamEntry) -> Result<EntryContinuity, AppendError> {
        match &entry.payload {
            EntryPayload::Batch {
                batch,
                total,
                bytes,
            } if self.is_next(entry.revision, *total, *bytes) => {
                self.apply(batch)?;
                self.total = *total;
            }
            EntryPayload::Epoch { after } if *after == self.revision => {
                self.epoch = Some(entry.revision.0.to_string());
                if let FollowerReplica::Served(watched) = &self.replica {
                    // The state is unchanged, but continues at the epoch's revision.
                    watched.continue_at(entry.revision);
                }
            }
            EntryPayload::Batch { .. } | EntryPayload::Epoch { .. } => {
                return Ok(EntryContinuity::Gap);
            }
        }

        self.revision = entry.revision;
        Ok(EntryContinuity::Taken)
    }

    /// Whether a batch is the next one. The byte total detects a stream that was rolled back and
    /// continued with other batches on the same server, and so in the same epoch.
    fn is_next(&self, revision: Revision, total: u64, bytes: usize) -> bool {
        revision.0 == self.revision.0 + 1 && total == self.total + bytes as u64
    }

    /// Starts serving a loading state that has reached its target. The state goes into `watched` if
    /// watches already use one, else into a new watched state.
    pub(super) fn serve_if_ready(
        &mut self,
        watched: Option<WatchedState>,
        epoch: &str,
        settings: &StateSettings,
    ) -> Option<WatchedState> {
        let FollowerReplica::Loading { state, until } = &mut self.replica else {
            return None;
        };
        if self.revision < *until {
            return None;
        }

        let empty = State::new(settings.limits.clone());
        let state = std::mem::replace(&mut **state, empty);
        let watched = match watched {
            Some(watched) => {
                watched.replace(state, self.revision);
                watched
            }
            None => WatchedState::replica(state, self.revision, settings.clone()),
        };

        self.epoch = Some(epoch.to_owned());
        self.replica = FollowerReplica::Served(watched.clone());
        Some(watched)
    }

    fn apply(&mut self, batch: &Batch) -> Result<(), AppendError> {
        match &mut self.replica {
            FollowerReplica::Loading { state, .. } => {
                for command in &batch.commands {
                    state.apply(command, &mut Vec::new());
                }
                Ok(())
            }
            FollowerReplica::Served(watched) => watched.apply(batch).map(drop),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn batch(revision: u64) -> StreamEntry {
        StreamEntry {
            revision: Revision(revision),
            payload: EntryPayload::Batch {
                batch: Batch::default(),
                total: revision * 10,
                bytes: 10,
            },
        }
    }

    fn epoch(revision: u64, after: u64) -> StreamEntry {
        StreamEntry {
            revision: Revision(revision),
            payload: EntryPayload::Epoch {
                after: Revision(after),
            },
        }
    }

    fn position(revision: u64, until: u64) -> ReplicaAtStreamPosition {
        let settings = StateSettings::default();
        let state = State::new(settings.limits);
        ReplicaAtStreamPosition::loaded(state, Revision(revision), revision * 10, Revision(until))
    }

    #[test]
    fn follower_serves_only_after_reaching_its_target_revision() {
        let settings = StateSettings::default();
        let mut position = position(10, 12);
        assert!(position.serve_if_ready(None, "e", &settings).is_none());

        assert_eq!(
            position.take(&batch(11)).expect("open"),
            EntryContinuity::Taken
        );
        assert!(position.serve_if_ready(None, "e", &settings).is_none());

        assert_eq!(
            position.take(&batch(12)).expect("open"),
            EntryContinuity::Taken
        );
        let watched = position
            .serve_if_ready(None, "e", &settings)
            .expect("is shown");
        assert_eq!((watched.revision(), position.total), (Revision(12), 120));
    }

    #[test]
    fn new_epoch_must_continue_from_the_previous_revision() {
        let settings = StateSettings::default();
        let mut position = position(10, 10);
        let watched = position
            .serve_if_ready(None, "e", &settings)
            .expect("is shown");

        assert_eq!(
            position.take(&epoch(99, 9)).expect("open"),
            EntryContinuity::Gap
        );

        assert_eq!(
            position.take(&epoch(99, 10)).expect("open"),
            EntryContinuity::Taken
        );
        assert_eq!(watched.revision(), Revision(99));
        assert_eq!(position.epoch.as_deref(), Some("99"));

        assert_eq!(
            position.take(&batch(101)).expect("open"),
            EntryContinuity::Gap
        );
        let mut next = batch(100);
        assert_eq!(
            position.take(&next).expect("open"),
            EntryContinuity::Gap,
            "another sum"
        );

        if let EntryPayload::Batch { total, .. } = &mut next.payload {
            *total = 110;
        }
        assert_eq!(position.take(&next).expect("open"), EntryContinuity::Taken);
    }

    #[test]
    fn rolled_back_and_rewritten_stream_is_a_gap() {
        let settings = StateSettings::default();
        let mut position = position(10, 11);
        assert_eq!(
            position.take(&batch(11)).expect("open"),
            EntryContinuity::Taken
        );
        position
            .serve_if_ready(None, "e", &settings)
            .expect("is shown");

        // Revision 11 had ten bytes here. The total of 12 reveals a stream where it had twelve.
        let mut other = batch(12);
        if let EntryPayload::Batch { total, .. } = &mut other.payload {
            *total += 2;
        }
        assert_eq!(position.take(&other).expect("open"), EntryContinuity::Gap);
        assert_eq!(position.revision, Revision(11));

        assert_eq!(
            position.take(&batch(12)).expect("open"),
            EntryContinuity::Taken
        );
    }
}
