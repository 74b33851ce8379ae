//! Records when each store revision was first seen. That gives a lower bound for the age that a scorer
//! must report with an answer (I4).

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// The first sightings of ever higher revisions. Clones share the list.
#[derive(Clone, Default)]
pub(crate) struct RevisionTimeline(Arc<Mutex<Vec<(u64, Instant)>>>);

impl RevisionTimeline {
    /// An acknowledgement or an answer has shown that the store has this revision.
    pub(crate) fn seen(&self, revision: u64, now: Instant) {
        let mut sightings = self.0.lock();
        if sightings.last().is_none_or(|(last, _)| *last < revision) {
            sightings.push((revision, now));
        }
    }

    /// For how long the store had been beyond `revision` when a call was sent. Delays in the suite
    /// can only make the result smaller.
    pub(crate) fn lag(&self, revision: u64, sent: Instant) -> Duration {
        let sightings = self.0.lock();
        let next = sightings.partition_point(|(seen, _)| *seen <= revision);
        match sightings.get(next) {
            Some((_, seen_at)) => sent.saturating_duration_since(*seen_at),
            None => Duration::ZERO,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lag_counts_from_the_first_sighting_of_a_higher_revision() {
        let start = Instant::now();
        let revisions = RevisionTimeline::default();
        for (revision, second) in [(10, 0), (20, 2), (15, 3), (20, 4), (30, 9)] {
            revisions.seen(revision, start + Duration::from_secs(second));
        }

        let sent = start + Duration::from_secs(7);
        let lags = [9, 10, 15, 20, 30].map(|revision| revisions.lag(revision, sent).as_secs());

        assert_eq!(lags, [7, 5, 5, 0, 0]);
    }
}
