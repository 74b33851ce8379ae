//! Limits how often a process sends the large sections of its status, such as its pools and findings,
//! to the scorers.

use std::time::Duration;

use common_live::StatusSections;

use super::status::{INGEST_FINDINGS, POOLS, Status};

/// How often the status is checked for changes.
pub(crate) const STATUS_INTERVAL: Duration = Duration::from_secs(1);

/// The pause after a picker has listed its pools is a second for so many endpoints. Their loads take
/// about 8 kB.
const LISTED_ENDPOINTS_PER_S: usize = 200;

/// The same if the list has changed, and so was sent whole. These endpoints take about 35 kB.
const SENT_ENDPOINTS_PER_S: usize = 80;

/// What an ingestor's findings may cost. They have counts, and so change all the time.
const FINDINGS_BYTES_PER_S: usize = 8 << 10;

/// The longest pause between two lists of a picker with so many endpoints.
pub(super) fn pools_pause_max(endpoints: usize) -> Duration {
    Duration::from_secs((endpoints / SENT_ENDPOINTS_PER_S) as u64)
}

/// Holds back changes of the large sections, the longer the larger they are. Its seconds are ticks of the
/// [`STATUS_INTERVAL`], so that a tick which comes a little early is not lost.
#[derive(Default)]
pub(crate) struct StatusRateLimiter {
    published: StatusSections,
    /// Pools and loads are a pair, because loads are matched to endpoints by their positions.
    pools_due_at: usize,
    findings_due_at: usize,
}

impl StatusRateLimiter {
    pub(crate) fn are_pools_due(&self, second: usize) -> bool {
        second >= self.pools_due_at
    }

    pub(crate) fn next(&mut self, mut status: Status, second: usize) -> StatusSections {
        if !self.are_pools_due(second) {
            status.pools = None;
            status.loads = None;
        }
        let mut sections = status.encode();

        if let Some(loads) = &status.loads {
            let endpoints_per_s = if sections.get(POOLS) == self.published.get(POOLS) {
                LISTED_ENDPOINTS_PER_S
            } else {
                SENT_ENDPOINTS_PER_S
            };
            self.pools_due_at = second + loads.len() / endpoints_per_s;
        }

        if second < self.findings_due_at {
            sections.remove(INGEST_FINDINGS);
        } else if let Some(findings) = sections.get(INGEST_FINDINGS)
            && self.published.get(INGEST_FINDINGS) != Some(findings)
        {
            self.findings_due_at = second + findings.len() / FINDINGS_BYTES_PER_S;
        }

        self.published.extend(sections);
        self.published.clone()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::cluster::status::tests::status;
    use crate::cluster::status::{EndpointLoad, PickerPools};

    /// The seconds in which new loads are published, if they change every second. The list changes
    /// as often if `is_flapping`.
    fn sent_at(endpoints: usize, is_flapping: bool) -> Vec<usize> {
        let mut rate_limiter = StatusRateLimiter::default();

        let is_sent = |second: &usize| {
            let load = EndpointLoad {
                usage: (0, 0, *second as u64),
                ..EndpointLoad::default()
            };
            let mut status = status("gateway", "a:1", 0);
            status.loads = Some(Arc::new(vec![load; endpoints]));
            status.pools = Some(Arc::new(PickerPools {
                takes_candidates: false,
                cluster: None,
                pools: Vec::new(),
                problems: Vec::from_iter(is_flapping.then(|| second.to_string())),
            }));

            let current = status.encode();
            let published = rate_limiter.next(status, *second);
            assert_eq!(published.len(), current.len());

            // New loads never go without their list, nor a new list without its loads.
            let is_current = published == current;
            if is_flapping {
                assert_eq!(published[POOLS] == current[POOLS], is_current);
            }
            is_current
        };
        (0..25).filter(is_sent).collect()
    }

    #[test]
    fn pool_status_is_sent_less_often_for_large_and_changing_pools() {
        assert_eq!(sent_at(150, true).len(), 25);
        assert_eq!(sent_at(1_000, false), [0, 12, 17, 22]);
        assert_eq!(sent_at(1_000, true), [0, 12, 24]);
        assert_eq!(pools_pause_max(1_000), Duration::from_secs(12));
    }
}
