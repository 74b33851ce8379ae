//! Tells duplicates from restarts when sequences go back on the live stream.

use std::collections::VecDeque;

use proto_model::{StreamId, Timestamp};

/// Recent messages that are kept to tell a duplicate from a new incarnation's message.
const RECENT_MAX: usize = 512;

/// What a live message is, judged by the live stream alone.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum LiveMessageVerdict {
    /// The sequence goes forward.
    Pass,
    /// The sequence goes back and the timestamp is newer: the engine restarted. The state detects
    /// this too.
    NewIncarnation,
    Duplicate,
    /// The engine restarted with a clock behind the old one. The state cannot tell the message from
    /// a duplicate.
    ClockWentBack,
}

/// The recent messages of a live stream. A PUB socket never repeats or reorders messages, so a
/// sequence goes back for only two reasons: a second connection that delivers the same stream, or a
/// restart.
#[derive(Debug, Default)]
pub(super) struct RecentLiveMessages {
    recent: VecDeque<(u64, Timestamp)>,
    highest: Option<u64>,
    newest: Timestamp,
    stream: Option<StreamId>,
}

impl RecentLiveMessages {
    /// Judges the next live message. `alone`: no other open connection has delivered messages of
    /// this publisher.
    pub(super) fn classify(
        &mut self,
        sequence: u64,
        timestamp: Timestamp,
        stream: Option<StreamId>,
        alone: bool,
    ) -> LiveMessageVerdict {
        let verdict = if self.highest.is_none_or(|highest| sequence > highest) {
            self.classify_forward(sequence, timestamp, stream, alone)
        } else {
            self.classify_backward(sequence, timestamp, stream, alone)
        };

        match verdict {
            LiveMessageVerdict::Duplicate => return verdict,
            LiveMessageVerdict::Pass => {}
            LiveMessageVerdict::NewIncarnation | LiveMessageVerdict::ClockWentBack => {
                *self = Self::default()
            }
        }
        self.remember(sequence, timestamp, stream);
        verdict
    }

    /// Judges a message whose sequence is higher than all before it.
    fn classify_forward(
        &self,
        sequence: u64,
        timestamp: Timestamp,
        stream: Option<StreamId>,
        alone: bool,
    ) -> LiveMessageVerdict {
        // The state would take an older message beyond a gap for a late message of an ended
        // incarnation.
        let jumped = self
            .highest
            .is_some_and(|highest| sequence > highest.saturating_add(1));
        let is_older = timestamp < self.newest && timestamp.0 != 0;
        if jumped && is_older && alone && stream == self.stream {
            LiveMessageVerdict::ClockWentBack
        } else {
            LiveMessageVerdict::Pass
        }
    }

    /// Judges a message whose sequence has been reached before.
    fn classify_backward(
        &self,
        sequence: u64,
        timestamp: Timestamp,
        stream: Option<StreamId>,
        alone: bool,
    ) -> LiveMessageVerdict {
        let is_other_stream = stream.is_some() && self.stream.is_some() && stream != self.stream;
        let known = self
            .recent
            .iter()
            .rev()
            .find(|(other, _)| *other == sequence);
        let is_repeated = known.is_some_and(|(_, other)| *other == timestamp);
        if is_repeated && !is_other_stream {
            return LiveMessageVerdict::Duplicate;
        }

        if timestamp > self.newest {
            return LiveMessageVerdict::NewIncarnation;
        }

        // A second connection may lag behind by more than the recent messages.
        if !is_other_stream && known.is_none() && !alone {
            return LiveMessageVerdict::Duplicate;
        }
        LiveMessageVerdict::ClockWentBack
    }

    fn remember(&mut self, sequence: u64, timestamp: Timestamp, stream: Option<StreamId>) {
        if self.recent.len() >= RECENT_MAX {
            self.recent.pop_front();
        }
        self.recent.push_back((sequence, timestamp));
        self.highest = Some(sequence);
        self.newest = self.newest.max(timestamp);
        self.stream = stream;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn classify(
        order: &mut RecentLiveMessages,
        sequence: u64,
        time: u64,
        alone: bool,
    ) -> LiveMessageVerdict {
        order.classify(sequence, Timestamp(time), None, alone)
    }

    #[test]
    fn a_repeated_message_is_a_duplicate() {
        let mut order = RecentLiveMessages::default();
        for sequence in 0..5 {
            assert_eq!(
                classify(&mut order, sequence, 100 + sequence, true),
                LiveMessageVerdict::Pass
            );
        }
        assert_eq!(
            classify(&mut order, 2, 102, false),
            LiveMessageVerdict::Duplicate
        );
        assert_eq!(
            classify(&mut order, 5, 105, false),
            LiveMessageVerdict::Pass
        );
    }

    #[test]
    fn lower_sequence_with_newer_timestamp_is_a_new_incarnation() {
        let mut order = RecentLiveMessages::default();
        classify(&mut order, 9, 100, true);
        assert_eq!(
            classify(&mut order, 0, 200, true),
            LiveMessageVerdict::NewIncarnation
        );
        assert_eq!(classify(&mut order, 1, 201, true), LiveMessageVerdict::Pass);
    }

    #[test]
    fn known_sequence_with_older_timestamp_is_a_restart() {
        let mut order = RecentLiveMessages::default();
        classify(&mut order, 0, 100, true);
        classify(&mut order, 1, 101, true);
        assert_eq!(
            classify(&mut order, 0, 50, false),
            LiveMessageVerdict::ClockWentBack
        );
        assert_eq!(classify(&mut order, 1, 51, true), LiveMessageVerdict::Pass);
    }

    #[test]
    fn unseen_old_sequence_is_a_restart_only_with_a_single_connection() {
        let mut order = RecentLiveMessages::default();
        classify(&mut order, 1000, 100, true);
        assert_eq!(
            classify(&mut order, 3, 50, false),
            LiveMessageVerdict::Duplicate
        );
        assert_eq!(
            classify(&mut order, 3, 50, true),
            LiveMessageVerdict::ClockWentBack
        );
    }

    #[test]
    fn sequence_gap_with_an_older_timestamp_means_the_clock_went_back() {
        let mut order = RecentLiveMessages::default();
        classify(&mut order, 0, 100, true);

        assert_eq!(
            classify(&mut order, 1, 99, true),
            LiveMessageVerdict::Pass,
            "a small step of the clock"
        );
        assert_eq!(classify(&mut order, 3, 50, false), LiveMessageVerdict::Pass);
        assert_eq!(
            classify(&mut order, 5, 50, true),
            LiveMessageVerdict::ClockWentBack
        );
    }

    #[test]
    fn another_stream_id_is_never_a_duplicate() {
        let mut order = RecentLiveMessages::default();
        order.classify(0, Timestamp(100), Some(StreamId([1; 16])), true);
        let verdict = order.classify(0, Timestamp(100), Some(StreamId([2; 16])), false);
        assert_eq!(verdict, LiveMessageVerdict::ClockWentBack);
    }
}
