//! The follower's position in the stream, and the state there.

use indexer_state::State;
use indexer_store::{AppendError, History, HistorySettings};
use proto_model::{Batch, Revision};

use super::read::{EntryPayload, StreamEntry};

#[derive(Debug)]
pub(super) struct StreamPosition {
    pub(super) revision: Revision,
    /// Bytes of all batches up to here.
    pub(super) total: u64,
    /// The epoch that the revision belongs to, once it is known.
    pub(super) epoch: Option<String>,
    replica: Replica,
}

#[derive(Debug)]
enum Replica {
    /// A state that is not shown yet: it is older than `until`.
    Loading { state: Box<State>, until: Revision },
    /// The state that watches are served from.
    Shown(History),
}

/// What an entry was.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum EntryOutcome {
    /// The next one.
    Taken,
    /// Entries are missing before this one.
    Hole,
}

impl StreamPosition {
    /// A state that was loaded and must come to `until` before it is shown.
    pub(super) fn loaded(state: State, revision: Revision, total: u64, until: Revision) -> Self {
        Self {
            revision,
            total,
            epoch: None,
            replica: Replica::Loading {
                state: Box::new(state),
                until,
            },
        }
    }

    /// The history, if it is shown.
    pub(super) fn shown(&self) -> Option<&History> {
        match &self.replica {
            Replica::Shown(history) => Some(history),
            Replica::Loading { .. } => None,
        }
    }

    /// Redis is now at `revision`. A state that is not shown must reach it first.
    pub(super) fn must_reach(&mut self, revision: Revision) {
        if let Replica::Loading { until, .. } = &mut self.replica {
            *until = (*until).max(revision);
        }
    }

    /// Takes the entry if it is the next one.
    pub(super) fn take(&mut self, entry: &StreamEntry) -> Result<EntryOutcome, AppendError> {
        match &entry.what {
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
                if let Replica::Shown(history) = &self.replica {
                    // The same state, under the number that all will see it by.
                    let (_, state) = history.state();
                    history.replace(state, entry.revision);
                }
            }
            EntryPayload::Batch { .. } | EntryPayload::Epoch { .. } => {
                return Ok(EntryOutcome::Hole);
            }
        }
        self.revision = entry.revision;
        Ok(EntryOutcome::Taken)
    }

    /// Whether a batch follows what was taken. The sum of bytes tells a stream
    /// that was put back in time and went on with other batches, on the same
    /// server and so in the same epoch.
    fn is_next(&self, revision: Revision, total: u64, bytes: usize) -> bool {
        revision.0 == self.revision.0 + 1 && total == self.total + bytes as u64
    }

    /// Shows the state if it has come far enough: in `history`, if there is one
    /// that watches know, or a new one.
    pub(super) fn show(
        &mut self,
        history: Option<History>,
        epoch: &str,
        settings: &HistorySettings,
    ) -> Option<History> {
        let Replica::Loading { state, until } = &mut self.replica else {
            return None;
        };
        if self.revision < *until {
            return None;
        }
        let empty = State::new(settings.limits.clone());
        let state = std::mem::replace(&mut **state, empty);
        let history = match history {
            Some(history) => {
                history.replace(state, self.revision);
                history
            }
            None => History::new(state, self.revision, settings.clone()),
        };
        self.epoch = Some(epoch.to_owned());
        self.replica = Replica::Shown(history.clone());
        Some(history)
    }

    fn apply(&mut self, batch: &Batch) -> Result<(), AppendError> {
        match &mut self.replica {
            Replica::Loading { state, .. } => {
                for command in &batch.commands {
                    state.apply(command, &mut Vec::new());
                }
                Ok(())
            }
            Replica::Shown(history) => history.apply(batch).map(drop),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn batch(revision: u64) -> StreamEntry {
        StreamEntry {
            revision: Revision(revision),
            what: EntryPayload::Batch {
                batch: Batch::default(),
                total: revision * 10,
                bytes: 10,
            },
        }
    }

    fn epoch(revision: u64, after: u64) -> StreamEntry {
        StreamEntry {
            revision: Revision(revision),
            what: EntryPayload::Epoch {
                after: Revision(after),
            },
        }
    }

    fn position(revision: u64, until: u64) -> StreamPosition {
        let settings = HistorySettings::default();
        let state = State::new(settings.limits);
        StreamPosition::loaded(state, Revision(revision), revision * 10, Revision(until))
    }

    #[test]
    fn a_state_is_shown_only_once_it_has_come_far_enough() {
        let settings = HistorySettings::default();
        let mut position = position(10, 12);
        assert!(position.show(None, "e", &settings).is_none());
        assert_eq!(
            position.take(&batch(11)).expect("open"),
            EntryOutcome::Taken
        );
        assert!(position.show(None, "e", &settings).is_none());
        assert_eq!(
            position.take(&batch(12)).expect("open"),
            EntryOutcome::Taken
        );
        let history = position.show(None, "e", &settings).expect("is shown");
        assert_eq!((history.revision(), position.total), (Revision(12), 120));
    }

    #[test]
    fn an_epoch_goes_on_only_from_where_the_one_before_ended() {
        let settings = HistorySettings::default();
        let mut position = position(10, 10);
        let history = position.show(None, "e", &settings).expect("is shown");
        assert_eq!(
            position.take(&epoch(99, 9)).expect("open"),
            EntryOutcome::Hole
        );
        assert_eq!(
            position.take(&epoch(99, 10)).expect("open"),
            EntryOutcome::Taken
        );
        assert_eq!(history.revision(), Revision(99));
        assert_eq!(position.epoch.as_deref(), Some("99"));
        assert_eq!(
            position.take(&batch(101)).expect("open"),
            EntryOutcome::Hole
        );
        let mut next = batch(100);
        assert_eq!(
            position.take(&next).expect("open"),
            EntryOutcome::Hole,
            "another sum"
        );
        if let EntryPayload::Batch { total, .. } = &mut next.what {
            *total = 110;
        }
        assert_eq!(position.take(&next).expect("open"), EntryOutcome::Taken);
    }

    #[test]
    fn a_stream_that_was_put_back_and_went_on_otherwise_is_no_continuation() {
        let settings = HistorySettings::default();
        let mut position = position(10, 11);
        assert_eq!(
            position.take(&batch(11)).expect("open"),
            EntryOutcome::Taken
        );
        position.show(None, "e", &settings).expect("is shown");
        // Here 11 had ten bytes; where it had twelve, 12 says so.
        let mut other = batch(12);
        if let EntryPayload::Batch { total, .. } = &mut other.what {
            *total += 2;
        }
        assert_eq!(position.take(&other).expect("open"), EntryOutcome::Hole);
        assert_eq!(position.revision, Revision(11));
        assert_eq!(
            position.take(&batch(12)).expect("open"),
            EntryOutcome::Taken
        );
    }
}
