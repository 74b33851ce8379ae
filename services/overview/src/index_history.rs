//! The last hour of the index service: the queries of all scorers, the engines' event messages, and the
//! age of the index. Each sample counts what the scorers' and the publishers' counters have gained.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use proto_api::v1::EndpointInfo;
use scorer_analytics::history::{Resolution, SAMPLE_S};
use scorer_server::QueryTotals;
use serde::Serialize;

use crate::cluster::{ProcessDescription, Processes, ScorerStatus};
use crate::history::RECENT_S;
use crate::names::publisher_name;

/// An older scorer's first counters are only a baseline, because they may cover days.
const NEW_SCORER_AGE: Duration = Duration::from_secs(3 * SAMPLE_S);

/// Times are seconds since the start of the process.
#[derive(Default)]
pub(crate) struct IndexHistory {
    /// Oldest first.
    samples: VecDeque<Sample>,
    /// The last counters of each scorer, by its name and start time.
    scorers: BTreeMap<(String, u64), Arc<ScorerStatus>>,
    /// The next sequence number of each publisher, by its name and incarnation.
    sequences: BTreeMap<(String, u64), u64>,
}

struct Sample {
    seconds: Range<u64>,
    queries: QueryTotals,
    messages: u64,
    age_ms: Option<u64>,
    blocks: u64,
    engines: usize,
}

/// The figures of one range, in the form of the requests' figures.
#[derive(Debug, Serialize)]
pub(crate) struct IndexSeries {
    now: IndexIntervalStats,
    total: IndexIntervalStats,
    /// Oldest first. The last one ended `age_seconds` ago.
    steps: Vec<IndexIntervalStats>,
    age_seconds: f64,
}

#[derive(Debug, Default, Serialize)]
struct IndexIntervalStats {
    seconds: u64,
    calls: u64,
    failed: u64,
    refused: u64,
    rejected: u64,
    rejected_unexpectedly: u64,
    prompt_tokens: u64,
    matched_tokens: u64,
    p50_seconds: Option<f64>,
    p99_seconds: Option<f64>,
    /// A message counts once, however many ingestors receive it.
    messages: u64,
    /// The greatest that any scorer has reported.
    age_ms: Option<u64>,
    /// At the span's end.
    blocks: Option<u64>,
    engines: Option<usize>,
}

impl IndexHistory {
    pub(crate) fn note(
        &mut self,
        second: u64,
        processes: &Processes,
        publishers: &[EndpointInfo],
        blocks: u64,
    ) {
        let engines: BTreeSet<_> = publishers
            .iter()
            .map(|publisher| (&publisher.cluster, &publisher.address))
            .collect();
        let ages = processes
            .present()
            .filter_map(|process| process.status.scorer.as_ref()?.age_ms);

        let sample = Sample {
            seconds: self.end()..second,
            queries: self.gained_queries(processes),
            messages: self.gained_messages(publishers),
            age_ms: ages.max(),
            blocks,
            engines: engines.len(),
        };
        self.samples.push_back(sample);
        self.samples
            .retain(|sample| sample.seconds.end + Resolution::COARSE.span_s > second);
    }

    pub(crate) fn series(&self, uptime: Duration, resolution: Resolution) -> IndexSeries {
        let in_range = self.latest(resolution.span_s);
        let step_of = |sample: &Sample| sample.seconds.start / resolution.step_s;
        let steps = in_range.chunk_by(|one, other| step_of(one) == step_of(other));

        IndexSeries {
            now: IndexIntervalStats::of(&self.latest(RECENT_S)),
            total: IndexIntervalStats::of(&in_range),
            steps: steps.map(IndexIntervalStats::of).collect(),
            age_seconds: uptime.as_secs_f64() - self.end() as f64,
        }
    }

    fn end(&self) -> u64 {
        self.samples.back().map_or(0, |sample| sample.seconds.end)
    }

    fn latest(&self, span_s: u64) -> Vec<&Sample> {
        let from = self.end().saturating_sub(span_s);
        let samples = self.samples.iter();
        samples.filter(|sample| sample.seconds.end > from).collect()
    }

    /// Includes the last queries of scorers that have gone.
    fn gained_queries(&mut self, processes: &Processes) -> QueryTotals {
        let earlier = std::mem::take(&mut self.scorers);
        let mut gained = QueryTotals::default();

        for process in processes.all() {
            let Some(scorer) = &process.status.scorer else {
                continue;
            };
            let identity = process.identity();
            let key = (identity.name.clone(), identity.started_at_ms);

            if let Some(before) = earlier.get(&key) {
                gained = gained.plus(&scorer.queries.since(&before.queries));
            } else if is_new(identity) {
                gained = gained.plus(&scorer.queries);
            }
            self.scorers.insert(key, Arc::clone(scorer));
        }
        gained
    }

    /// A publisher's first sequence number is only a baseline, because its engine may have run for weeks.
    fn gained_messages(&mut self, publishers: &[EndpointInfo]) -> u64 {
        let earlier = std::mem::take(&mut self.sequences);
        let mut gained = 0_u64;

        for publisher in publishers {
            let key = (publisher_name(publisher), publisher.incarnation);
            if let Some(before @ 1..) = earlier.get(&key).copied() {
                gained = gained.saturating_add(publisher.next_sequence.saturating_sub(before));
            }
            self.sequences.insert(key, publisher.next_sequence);
        }
        gained
    }
}

fn is_new(scorer: &ProcessDescription) -> bool {
    let now = UNIX_EPOCH.elapsed().unwrap_or_default();
    now.saturating_sub(Duration::from_millis(scorer.started_at_ms)) < NEW_SCORER_AGE
}

impl IndexIntervalStats {
    fn of(samples: &[&Sample]) -> Self {
        let (Some(first), Some(last)) = (samples.first(), samples.last()) else {
            return Self::default();
        };

        let mut queries = QueryTotals::default();
        let mut messages = 0_u64;
        for sample in samples {
            queries = queries.plus(&sample.queries);
            messages = messages.saturating_add(sample.messages);
        }

        Self {
            seconds: last.seconds.end - first.seconds.start,
            calls: queries.calls,
            failed: queries.failed,
            refused: queries.refused,
            rejected: queries.rejected,
            rejected_unexpectedly: queries.rejected_unexpectedly,
            prompt_tokens: queries.prompt_tokens,
            matched_tokens: queries.matched_tokens,
            p50_seconds: queries.latency(0.5),
            p99_seconds: queries.latency(0.99),
            messages,
            age_ms: samples.iter().filter_map(|sample| sample.age_ms).max(),
            blocks: Some(last.blocks),
            engines: Some(last.engines),
        }
    }
}

#[cfg(test)]
mod tests {
    use common_server::failed_calls::CallOrigin;
    use proto_api::FailureKind;

    use super::*;
    use crate::cluster::{ClusterProcess, LifecyclePhase, ProcessStatus, Status};

    const LONG_AGO: u64 = 0;
    /// A start time that no slow test makes old.
    const JUST_NOW: u64 = u64::MAX;

    /// Each answer took `millis`, and matched 16 of 64 tokens.
    fn answers(count: u32, millis: u64) -> QueryTotals {
        let mut queries = QueryTotals::default();
        for _ in 0..count {
            queries.count_answer(64, 16, Duration::from_millis(millis));
        }
        queries
    }

    fn scorer(name: &str, started_at_ms: u64, queries: QueryTotals) -> ClusterProcess {
        let mut status = Status::of(ProcessStatus {
            identity: ProcessDescription {
                name: name.to_owned(),
                started_at_ms,
                ..ProcessDescription::default()
            },
            phase: LifecyclePhase::Ready,
            findings: Vec::new(),
        });
        status.scorer = Some(Arc::new(ScorerStatus {
            queries,
            age_ms: None,
        }));
        ClusterProcess::present(status)
    }

    fn note(history: &mut IndexHistory, scorers: Vec<ClusterProcess>, publishers: &[EndpointInfo]) {
        history.note(
            history.end() + SAMPLE_S,
            &Processes::new(scorers),
            publishers,
            0,
        );
    }

    #[test]
    fn score_calls_of_all_scorers_add_up_across_a_restart() {
        let mut history = IndexHistory::default();
        let before = vec![
            scorer("a", LONG_AGO, answers(500, 1)),
            scorer("b", LONG_AGO, answers(700, 1)),
        ];
        note(&mut history, before, &[]);

        let mut restarted = answers(8, 200);
        restarted.count_failure(FailureKind::Busy.http_status(), CallOrigin::OWN_PICKER);
        restarted.count_failure(FailureKind::NotFound.http_status(), CallOrigin::OWN_PICKER);
        let after = vec![
            scorer("a", LONG_AGO, answers(590, 1)),
            scorer("b", JUST_NOW, restarted),
        ];
        note(&mut history, after, &[]);

        let total = history.series(Duration::ZERO, Resolution::FINE).total;
        assert_eq!((total.calls, total.failed, total.rejected), (100, 1, 1));
        assert_eq!(total.refused, 1);
        assert_eq!(
            (total.prompt_tokens, total.matched_tokens),
            (98 * 64, 98 * 16)
        );
        assert!((0.0008..0.0012).contains(&total.p50_seconds.unwrap()));
        assert!((0.16..0.24).contains(&total.p99_seconds.unwrap()));
    }

    #[test]
    fn message_rate_has_no_spike_after_a_late_start_or_engine_restart() {
        let mut history = IndexHistory::default();
        for (incarnation, next_sequence) in [(1, 0), (1, 9_000), (1, 9_007), (2, 3), (2, 5)] {
            let publisher = EndpointInfo {
                incarnation,
                next_sequence,
                ..EndpointInfo::default()
            };
            note(&mut history, Vec::new(), &[publisher]);
        }

        let steps = history.series(Duration::ZERO, Resolution::FINE).steps;
        let messages: Vec<_> = steps.iter().map(|step| step.messages).collect();
        assert_eq!(messages, [0, 0, 7, 0, 2]);
    }

    #[test]
    fn index_history_keeps_only_one_hour() {
        let mut history = IndexHistory::default();
        for _ in 0..900 {
            note(&mut history, Vec::new(), &[]);
        }

        let series = history.series(Duration::ZERO, Resolution::COARSE);
        assert_eq!(history.samples.len(), 720);
        assert_eq!((series.steps.len(), series.total.seconds), (120, 3_600));
        assert_eq!(series.now.seconds, RECENT_S);
    }
}
