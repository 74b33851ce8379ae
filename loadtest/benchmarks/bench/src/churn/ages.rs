//! How old a scorer's answers are, and how much older a snapshot or a cut link makes them.

use std::ops::Range;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use crate::Report;
use crate::publishers::now_micros;
use crate::quantiles::Quantiles;
use crate::store::ScorerProbeClient;

const POLL_PAUSE: Duration = Duration::from_millis(100);

/// A disturbance counts from this long before it was seen until this long after. It begins between
/// two samples, and a node purges its log after the snapshot.
const MARGIN: Duration = Duration::from_millis(1500);

/// A scorer has caught up once its answers are younger than this.
const CAUGHT_UP_SECONDS: f64 = 1.0;

/// The age of the newest event in one answer.
#[derive(Debug, Clone, Copy)]
pub(super) struct AnswerAgeSample {
    answered: Instant,
    seconds: f64,
    /// The same for the engine that is furthest behind, including the pause between its messages.
    slowest_seconds: f64,
}

/// Also returns the errors of the calls that failed.
pub(super) async fn sample_ages(
    mut scorer: ScorerProbeClient,
    engines: Vec<String>,
    time: Duration,
) -> (Vec<AnswerAgeSample>, Vec<anyhow::Error>) {
    let started = Instant::now();
    let mut ages = Vec::new();
    let mut failures = Vec::new();

    while started.elapsed() < time {
        tokio::time::sleep(POLL_PAUSE).await;
        match scorer.newest().await {
            Ok(newest) => {
                let times = engines
                    .iter()
                    .map(|address| newest.get(address).copied().unwrap_or(0));
                let age =
                    |time: Option<u64>| now_micros().saturating_sub(time.unwrap_or(0)) as f64 / 1e6;
                ages.push(AnswerAgeSample {
                    answered: Instant::now(),
                    seconds: age(times.clone().max()),
                    slowest_seconds: age(times.min()),
                });
            }
            Err(error) => failures.push(error),
        }
    }
    (ages, failures)
}

pub(super) fn caught_up_after(ages: &[AnswerAgeSample], time: Instant) -> Option<Instant> {
    let is_current =
        |age: &&AnswerAgeSample| age.answered >= time && age.seconds < CAUGHT_UP_SECONDS;
    Some(ages.iter().find(is_current)?.answered)
}

/// When snapshots were seen, in ascending order. Only snapshots in files can be seen, which leaves
/// out those of Redis and of a Raft store of older rules.
#[derive(Debug, Default)]
pub(super) struct SnapshotTimes {
    files: Option<Vec<PathBuf>>,
    store_snapshot: Vec<Instant>,
    scorer_start: Vec<Instant>,
}

impl SnapshotTimes {
    pub(super) fn record(&mut self, snapshot_files: Vec<PathBuf>, is_scorer_starting: bool) {
        let is_unfinished = |file: &PathBuf| file.extension() == Some("tmp".as_ref());
        let has_changed = self
            .files
            .as_ref()
            .is_some_and(|files| *files != snapshot_files);
        if has_changed || snapshot_files.iter().any(is_unfinished) {
            self.store_snapshot.push(Instant::now());
        }
        self.files = Some(snapshot_files);

        if is_scorer_starting {
            self.scorer_start.push(Instant::now());
        }
    }

    /// A row for each situation that has occurred.
    pub(super) fn report(
        &self,
        ages: &[AnswerAgeSample],
        cut_off: Option<&Range<Instant>>,
    ) -> Report {
        let count_before = |time| ages.partition_point(|age| age.answered < time);
        let [cut, restored, caught_up] = [
            cut_off.map(|time| time.start),
            cut_off.map(|time| time.end),
            cut_off.and_then(|time| caught_up_after(ages, time.end)),
        ]
        .map(|time| time.map_or(ages.len(), count_before));
        let connected = [&ages[..cut], &ages[caught_up..]].concat();

        let mut undisturbed = Vec::new();
        let mut in_snapshot = Vec::new();
        let mut in_start = Vec::new();
        for age in &connected {
            let is_in_snapshot = is_near(&self.store_snapshot, age.answered);
            let is_in_start = is_near(&self.scorer_start, age.answered);
            if is_in_snapshot {
                in_snapshot.push(*age);
            }
            if is_in_start {
                in_start.push(*age);
            }
            if !is_in_snapshot && !is_in_start {
                undisturbed.push(*age);
            }
        }

        let quantiles =
            |ages: &[AnswerAgeSample]| Quantiles::of(ages.iter().map(|age| age.seconds).collect());
        let usual = (!undisturbed.is_empty()).then(|| quantiles(&undisturbed).at(0.5));
        let situations: [(_, &[AnswerAgeSample]); _] = [
            ("no snapshot", &undisturbed),
            ("a store's snapshot", &in_snapshot),
            ("a scorer's start", &in_start),
            ("all of the above", &connected),
            ("the cut", &ages[cut..restored]),
            ("catching up", &ages[restored..caught_up]),
        ];

        let columns = [
            "during",
            "answers",
            "p50 s",
            "p99 s",
            "most s",
            "most above the usual s",
            "slowest engine's p99 s",
        ];
        let mut report = Report::new("Age of the newest event in an answer", &columns);
        for (name, ages) in situations.into_iter().filter(|(_, ages)| !ages.is_empty()) {
            let count = ages.len().to_string();
            let slowest = Quantiles::of(ages.iter().map(|age| age.slowest_seconds).collect());
            let ages = quantiles(ages);
            let above_usual = usual.map(|usual| ages.at(1.0) - usual);
            let figures = [0.5, 0.99, 1.0].map(|share| Some(ages.at(share)));
            let figures = figures
                .into_iter()
                .chain([above_usual, Some(slowest.at(0.99))]);
            let figures = figures
                .map(|seconds| seconds.map_or_else(String::new, |seconds| format!("{seconds:.3}")));
            report.row([name.to_owned(), count].into_iter().chain(figures));
        }
        report
    }
}

/// Whether one of the ascending `moments` is within the margin of `time`.
fn is_near(moments: &[Instant], time: Instant) -> bool {
    let first = moments.partition_point(|moment| *moment + MARGIN < time);
    moments
        .get(first)
        .is_some_and(|moment| *moment <= time + MARGIN)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ages(start: Instant, samples: &[(u64, f64)]) -> Vec<AnswerAgeSample> {
        let ages = samples.iter().map(|&(second, seconds)| AnswerAgeSample {
            answered: start + Duration::from_secs(second),
            seconds,
            slowest_seconds: seconds,
        });
        ages.collect()
    }

    #[test]
    fn soak_blames_lag_on_a_partition_only_until_the_scorer_has_caught_up() {
        let start = Instant::now();
        let cut = start + Duration::from_secs(10)..start + Duration::from_secs(30);
        let ages = ages(
            start,
            &[(9, 0.1), (29, 19.5), (31, 12.5), (33, 0.5), (40, 2.5)],
        );

        let report = SnapshotTimes::default().report(&ages, Some(&cut)).json();

        let expected = [
            (1, "all of the above", 2.5),
            (2, "the cut", 19.5),
            (3, "catching up", 12.5),
        ];
        for (row, during, most) in expected {
            assert_eq!(report["rows"][row]["during"], during);
            assert_eq!(report["rows"][row]["most s"], most);
        }
    }

    #[test]
    fn soak_reports_lag_near_a_snapshot_relative_to_the_median_lag() {
        let start = Instant::now();
        let disturbances = SnapshotTimes {
            store_snapshot: vec![start + Duration::from_secs(10)],
            ..SnapshotTimes::default()
        };
        let samples = [(1, 0.1), (8, 0.1), (9, 0.4), (11, 0.6), (12, 0.2)];

        let rows = &disturbances.report(&ages(start, &samples), None).json()["rows"];
        assert_eq!(rows[0]["answers"], 3);
        assert_eq!(rows[1]["during"], "a store's snapshot");
        assert_eq!(rows[1]["most above the usual s"], 0.5);
    }

    #[test]
    fn store_snapshot_is_detected_by_a_temporary_or_new_file() {
        let mut disturbances = SnapshotTimes::default();
        let samples: [(&[&str], usize); 4] = [
            (&["1.kva"], 0),
            (&["2.kva"], 1),
            (&["2.kva"], 1),
            (&["2.kva", "3.tmp"], 2),
        ];

        for (files, seen) in samples {
            disturbances.record(files.iter().map(PathBuf::from).collect(), false);
            assert_eq!(disturbances.store_snapshot.len(), seen);
        }
    }
}
