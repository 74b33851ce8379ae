//! Problems with publishers, kept for the operator.
//!
//! Each finding is logged once, counted once in the metric, and listed. Untrusted senders choose the
//! subjects, so every kind has its own capacity, which one connection cannot fill. A kind's
//! findings beyond that capacity share one entry. Log lines beyond [`LOG_LINES`] a minute are only
//! counted.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use common_server::finding::FindingKind;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::metrics::CountersByKind;

/// Log lines of one kind within [`LOG_PERIOD`].
const LOG_LINES: u32 = 128;
const LOG_PERIOD: Duration = Duration::from_secs(60);

/// A finding that has not recurred for this long is dropped if it is an incident, or if its kind's
/// capacity is used up. Redis does not tell a writer of a recovery, and a subject can go without notice.
const STALE_AFTER: Duration = Duration::from_secs(3600);

/// The subject of the entry for a kind's findings beyond its capacity.
const OTHERS: &str = "others";

/// The kinds of findings about past messages, which the index recovers from.
const INCIDENTS: [FindingKind; 4] = [
    FindingKind::Lost,
    FindingKind::Unreadable,
    FindingKind::ClockWentBack,
    FindingKind::OddTier,
];

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CountedFinding {
    pub kind: FindingKind,
    /// The publisher (`cluster/address#rank`), or the remote address if the publisher is unknown.
    pub subject: String,
    /// The first observation.
    pub seen: String,
    pub expected: String,
    pub fix: String,
    /// How often it was seen.
    pub count: u64,
}

/// The text of a finding.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FindingText {
    pub seen: String,
    pub expected: String,
    pub fix: String,
}

/// All findings, one per subject and kind. Clones share them.
#[derive(Debug, Clone)]
pub struct Findings {
    per_kind: usize,
    by_kind: Arc<Mutex<BTreeMap<FindingKind, KindFindings>>>,
    metric: CountersByKind,
}

#[derive(Debug, Default)]
struct KindFindings {
    /// Each with the time when it was last seen.
    by_subject: BTreeMap<String, (CountedFinding, Instant)>,
    /// One entry for all findings beyond the capacity.
    others: Option<CountedFinding>,
    log: LogRateLimit,
}

impl Findings {
    /// Lists up to `per_kind` findings of each kind one by one, and counts new ones in `metric`.
    pub(crate) fn new(per_kind: usize, metric: CountersByKind) -> Self {
        Self {
            per_kind,
            by_kind: Arc::default(),
            metric,
        }
    }

    /// All findings, ordered by kind and subject.
    #[must_use]
    pub fn list(&self) -> Vec<CountedFinding> {
        let mut by_kind = self.by_kind.lock();
        for (kind, known) in by_kind.iter_mut() {
            if INCIDENTS.contains(kind) {
                known.drop_stale(Instant::now());
            }
        }

        by_kind
            .values()
            .flat_map(|kind| {
                let listed = kind.by_subject.values().map(|(finding, _)| finding);
                listed.chain(&kind.others)
            })
            .cloned()
            .collect()
    }

    /// Counts a finding, and logs it if it is new. `describe` is called only for a new finding.
    pub fn add(&self, kind: FindingKind, subject: &str, describe: impl FnOnce() -> FindingText) {
        let mut by_kind = self.by_kind.lock();
        let known = by_kind.entry(kind).or_default();
        let now = Instant::now();
        if let Some((finding, seen_at)) = known.by_subject.get_mut(subject) {
            *seen_at = now;
            finding.count = finding.count.saturating_add(1);
            return;
        }

        self.metric.add(kind.as_str(), 1);
        let not_logged = known.log.admit(now);
        // The log's rate also limits the cost of this search.
        if not_logged.is_some() && known.by_subject.len() >= self.per_kind {
            known.drop_stale(now);
        }

        let fits = known.by_subject.len() < self.per_kind;
        if !fits && let Some(others) = &mut known.others {
            others.count = others.count.saturating_add(1);
            if not_logged.is_none() {
                return;
            }
        }

        let FindingText {
            seen,
            expected,
            fix,
        } = describe();
        if let Some(not_logged) = not_logged {
            let kind = kind.as_str();
            tracing::warn!(
                kind,
                subject,
                seen,
                expected,
                advice = fix,
                not_logged,
                "finding"
            );
        }

        let finding = CountedFinding {
            kind,
            subject: subject.to_owned(),
            seen,
            expected,
            fix,
            count: 1,
        };
        if fits {
            known.by_subject.insert(subject.to_owned(), (finding, now));
        } else if known.others.is_none() {
            known.others = Some(CountedFinding {
                subject: OTHERS.to_owned(),
                seen: format!("{subject}: {}", finding.seen),
                ..finding
            });
        }
    }

    /// Removes a finding that no longer applies.
    pub(crate) fn clear(&self, kind: FindingKind, subject: &str) {
        if let Some(known) = self.by_kind.lock().get_mut(&kind) {
            known.clear(subject);
        }
    }

    /// Removes all findings of a subject.
    pub(crate) fn forget(&self, subject: &str) {
        for known in self.by_kind.lock().values_mut() {
            known.clear(subject);
        }
    }
}

impl KindFindings {
    fn drop_stale(&mut self, now: Instant) {
        let before = self.by_subject.len();
        self.by_subject
            .retain(|_, (_, seen_at)| now - *seen_at < STALE_AFTER);
        if self.by_subject.len() < before {
            self.others = None;
        }
    }

    fn clear(&mut self, subject: &str) {
        if self.by_subject.remove(subject).is_some() {
            // There is capacity again. Findings that still apply will recur and get their own
            // entry.
            self.others = None;
        }
    }
}

/// The rate limit on log lines of one kind.
#[derive(Debug, Default)]
struct LogRateLimit {
    since: Option<Instant>,
    lines: u32,
    not_logged: u64,
}

impl LogRateLimit {
    /// `None` if the line must be suppressed. Otherwise the number of lines that were suppressed
    /// since the last one.
    fn admit(&mut self, now: Instant) -> Option<u64> {
        let ended = |since| now.saturating_duration_since(since) >= LOG_PERIOD;
        if self.since.is_none_or(ended) {
            self.since = Some(now);
            self.lines = 0;
        }

        if self.lines >= LOG_LINES {
            self.not_logged += 1;
            return None;
        }
        self.lines += 1;
        Some(std::mem::take(&mut self.not_logged))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn text(seen: &str) -> FindingText {
        FindingText {
            seen: seen.to_owned(),
            expected: String::new(),
            fix: String::new(),
        }
    }

    #[test]
    fn repeated_finding_is_listed_once_with_a_count() {
        let metric = CountersByKind::default();
        let findings = Findings::new(2, metric.clone());

        findings.add(FindingKind::BlockSize, "a", || text("first"));
        findings.add(FindingKind::BlockSize, "a", || text("second"));
        let list = findings.list();
        assert_eq!((list[0].seen.as_str(), list[0].count), ("first", 2));
        assert_eq!(metric.get("block_size"), 1);

        findings.clear(FindingKind::BlockSize, "a");
        assert!(findings.list().is_empty());

        findings.add(FindingKind::Lost, "b", || text("gone soon"));
        findings.forget("b");
        assert!(findings.list().is_empty());
    }

    #[test]
    fn findings_are_limited_per_kind_and_overflow_is_counted() {
        let metric = CountersByKind::default();
        let findings = Findings::new(2, metric.clone());

        for subject in 0..100 {
            findings.add(FindingKind::UnknownSource, &subject.to_string(), || {
                text("stranger")
            });
        }
        findings.add(FindingKind::HashMismatch, "engine", || text("wrong seed"));

        let list = findings.list();
        let seen: Vec<_> = list.iter().map(|f| (&f.subject[..], f.count)).collect();
        assert_eq!(seen, [("engine", 1), ("0", 1), ("1", 1), ("others", 98)]);
        assert_eq!(list[3].seen, "2: stranger");
        assert_eq!(metric.get("unknown_source"), 100);
    }

    #[tokio::test(start_paused = true)]
    async fn stale_findings_make_room_for_new_ones() {
        let findings = Findings::new(2, CountersByKind::default());
        let add = |subject| findings.add(FindingKind::TooLarge, subject, || text("large"));
        for subject in ["gone", "staying", "beyond"] {
            add(subject);
        }
        findings.add(FindingKind::Lost, "recovered", || text("lost"));

        tokio::time::advance(STALE_AFTER).await;
        add("staying");
        add("new");

        let subjects: Vec<_> = findings
            .list()
            .into_iter()
            .map(|finding| finding.subject)
            .collect();
        assert_eq!(subjects, ["new", "staying"]);
    }

    #[test]
    fn findings_log_is_rate_limited_and_counts_suppressed_lines() {
        let (mut log, start) = (LogRateLimit::default(), Instant::now());
        let logged = (0..1000).filter(|_| log.admit(start).is_some()).count();
        assert_eq!(logged, LOG_LINES as usize);
        assert_eq!(
            log.admit(start + LOG_PERIOD),
            Some(1000 - u64::from(LOG_LINES))
        );
        assert_eq!(log.admit(start + LOG_PERIOD), Some(0));
    }
}
