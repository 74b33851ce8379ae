//! The state machine, on a clock of its own.

use std::time::Duration;

use tokio::time::Instant;

use crate::health::{Health, PoolHealthBaseline, ReportedActivity, TestGenerationStatus};
use crate::{Cause, HealthTier, Outcome, PromptProfile};

struct Watched {
    health: Health,
    evidence: PoolHealthBaseline,
    now: Instant,
}

impl Watched {
    /// An engine that is up, and whose metrics have this many running requests.
    fn up(running: Option<u32>) -> Self {
        let (mut health, now) = (Health::default(), Instant::now());
        health.reachability.heard(now);
        health.progress.activity = running.map(|running| ReportedActivity {
            running,
            waiting: 0,
            counts_tokens: true,
        });
        let evidence = PoolHealthBaseline::default();
        let mut watched = Self {
            health,
            evidence,
            now,
        };
        assert_eq!(watched.after(0), (None, HealthTier::Healthy));
        watched
    }

    fn after(&mut self, seconds: u64) -> (Option<Cause>, HealthTier) {
        self.now += Duration::from_secs(seconds);
        self.health.judge(&self.evidence, self.now)
    }

    fn fail(&mut self, times: u32) {
        for _ in 0..times {
            self.health
                .failures
                .failed(Outcome::Failed, &self.evidence, self.now);
        }
    }
}

fn prompt(tokens: u32, is_streamed: bool) -> PromptProfile {
    PromptProfile {
        tokens,
        is_streamed,
        is_multimodal: false,
    }
}

#[test]
fn failures_mark_an_engine_as_failing_only_if_another_serves() {
    let mut engine = Watched::up(Some(0));
    engine.fail(50);
    assert_eq!(engine.after(0), (None, HealthTier::Degraded));
    assert_eq!(engine.after(2), (None, HealthTier::Healthy));

    engine.evidence.served += 1;
    let failing = Some(Cause::RequestsFail);
    assert_eq!(engine.after(0), (failing, HealthTier::LastResort));

    // One request tries it.
    assert_eq!(engine.after(2), (failing, HealthTier::Healthy));
    engine.health.sent(engine.now);
    assert_eq!(engine.after(3), (failing, HealthTier::LastResort));
    assert!(!engine.health.served(engine.now));
    assert_eq!(engine.after(0), (None, HealthTier::Healthy));
}

#[test]
fn failures_during_bad_requests_do_not_count_afterwards() {
    let mut engine = Watched::up(Some(0));
    engine.evidence.has_bad_requests = true;
    engine.fail(5);
    engine.evidence.served += 1;
    assert_eq!(engine.after(30).0, None);
    engine.evidence.has_bad_requests = false;
    assert_eq!(engine.after(0), (None, HealthTier::Healthy));
}

#[test]
fn failure_threshold_is_higher_during_bad_requests() {
    let mut engine = Watched::up(Some(0));
    engine.evidence.has_bad_requests = true;
    for failures in 1..=9 {
        engine.fail(1);
        engine.evidence.served += 1;
        assert_eq!(engine.after(0).0.is_some(), failures == 9);
    }
}

#[test]
fn stall_detection_depends_on_prompt_length_and_waiting_requests() {
    for (tokens, running, requests, stalls) in [
        (20, Some(0), 1, true),
        (20, Some(4), 3, true),
        (20, Some(4), 1, false),
        (4_000, Some(0), 3, false),
        // Without metrics, unstreamed replies may be in the making.
        (20, None, 3, false),
    ] {
        let mut engine = Watched::up(running);
        for _ in 0..requests {
            engine
                .health
                .progress
                .wait(prompt(tokens, false), engine.now);
        }

        assert_eq!(engine.after(9).0, None);
        let expected = stalls.then_some(Cause::NoProgress);
        assert_eq!(
            engine.after(11).0,
            expected,
            "{tokens} {running:?} {requests}"
        );

        engine.health.worked(engine.now);
        assert_eq!(engine.after(0), (None, HealthTier::Healthy));
    }
}

#[test]
fn waits_of_cancelled_requests_add_up_to_a_stall() {
    for (patience, expected) in [(4, Some(Cause::NoProgress)), (0, None)] {
        let mut engine = Watched::up(Some(0));
        for _ in 0..3 {
            let request = engine.health.progress.wait(prompt(20, true), engine.now);
            engine.after(patience);
            engine.health.progress.end_wait(&request, true, engine.now);
            engine.after(100);
        }
        assert_eq!(engine.after(0).0, expected);
    }
}

#[test]
fn streams_behind_an_unstreamed_reply_are_no_stall_without_metrics() {
    let mut engine = Watched::up(None);
    for is_streamed in [false, true, true, true] {
        engine
            .health
            .progress
            .wait(prompt(20, is_streamed), engine.now);
    }
    assert_eq!(engine.after(600), (None, HealthTier::Healthy));
}

#[test]
fn unanswered_probe_marks_an_engine_silent_unless_tokens_flow() {
    for (flows, expected) in [(false, Some(Cause::NoAnswer)), (true, None)] {
        let mut engine = Watched::up(None);
        let asked_at = engine.now + Duration::from_secs(1);
        engine.after(2);
        if flows {
            engine.health.worked(engine.now);
        }
        engine
            .health
            .reachability
            .unanswered(asked_at, Duration::ZERO);
        assert_eq!((engine.after(1).0, engine.after(1).0), (None, expected));
    }
}

#[test]
fn delayed_probe_does_not_delay_silence_detection() {
    // Silence never begins before the last answer.
    for (delay, silent_after) in [(0, 3), (1, 2), (9, 1)] {
        let mut engine = Watched::up(Some(0));
        engine.after(2);
        let delay = Duration::from_secs(delay);
        engine.health.reachability.unanswered(engine.now, delay);
        assert_eq!(engine.after(silent_after - 1).0, None);
        assert_eq!(engine.after(1).0, Some(Cause::NoAnswer));
    }
}

#[test]
fn a_paused_engine_is_not_tried_and_not_stalled_when_it_resumes() {
    let mut engine = Watched::up(Some(0));
    engine.health.progress.wait(prompt(20, true), engine.now);
    engine.health.is_paused = true;
    assert_eq!(
        engine.after(600),
        (Some(Cause::Paused), HealthTier::LastResort)
    );
    engine.health.is_paused = false;
    assert_eq!(engine.after(1), (None, HealthTier::Healthy));
}

#[test]
fn single_request_times_out_at_a_stalled_engine() {
    let mut engine = Watched::up(Some(0));
    let request = engine.health.progress.wait(prompt(20, true), engine.now);

    for (seconds, patience, expected) in [
        (9, 60, false),
        (3, 60, true),
        (60, 600, false),
        (30, 600, true),
    ] {
        engine.after(seconds);
        let has_timed_out = engine.health.has_timed_out(
            &request,
            Duration::from_secs(patience),
            &engine.evidence,
            engine.now,
        );
        assert_eq!(has_timed_out, expected);
    }
}

#[test]
fn multimodal_requests_get_a_longer_stall_timeout_while_nothing_runs() {
    let video = PromptProfile {
        is_multimodal: true,
        ..prompt(20, true)
    };
    for (running, after_a_minute) in [(0, None), (4, Some(Cause::NoProgress))] {
        let mut engine = Watched::up(Some(running));
        for _ in 0..4 {
            engine.health.progress.wait(video, engine.now);
        }
        assert_eq!(engine.after(60).0, after_a_minute);
        assert_eq!(engine.after(12).0, Some(Cause::NoProgress));
    }
}

#[test]
fn engine_counts_as_working_only_shortly_after_progress() {
    for (running, seconds, expected) in [(0, 1, true), (0, 5, false), (8, 5, true), (8, 11, false)]
    {
        let mut engine = Watched::up(Some(running));
        engine.health.worked(engine.now);
        engine.after(seconds);
        assert_eq!(engine.health.shows_work(engine.now), expected);
    }
}

#[test]
fn an_engine_that_can_generate_is_stalled_only_after_a_minute() {
    let mut engine = Watched::up(Some(0));
    engine.health.progress.wait(prompt(20, true), engine.now);

    let mut checks = 0;
    for _ in 0..60 {
        assert_eq!(engine.after(1).0, None);
        if engine
            .health
            .needs_generation_check(&engine.evidence, engine.now)
        {
            checks += 1;
            engine
                .health
                .generation_checked(TestGenerationStatus::Passed, engine.now);
            // The check's token shows in the metrics.
            engine.health.sampled(true, true, engine.now);
        }
    }
    assert_eq!(checks, 2);
    assert_eq!(engine.after(1).0, Some(Cause::NoProgress));
}

#[test]
fn an_engine_that_cannot_generate_is_stalled_until_it_can() {
    let mut engine = Watched::up(Some(1));
    engine.health.progress.wait(prompt(20, true), engine.now);
    assert_eq!(engine.after(25).0, None);

    // SGLang then answers at /ready as if it were paused.
    engine
        .health
        .generation_checked(TestGenerationStatus::Failed, engine.now);
    engine.health.is_paused = true;
    assert_eq!(engine.after(0).0, Some(Cause::NoProgress));

    engine
        .health
        .generation_checked(TestGenerationStatus::Passed, engine.now);
    engine.health.is_paused = false;
    assert_eq!(engine.after(0).0, None);
}

#[test]
fn an_engine_that_streams_with_a_closed_port_is_neither_up_nor_lost() {
    let mut engine = Watched::up(None);
    engine.health.reachability.port_closed(engine.now);
    for _ in 0..20 {
        engine.health.streamed(engine.now);
        assert_eq!(engine.after(1).0, Some(Cause::Unreachable));
        assert!(!engine.health.is_lost(&engine.evidence, engine.now));
    }

    engine.after(10);
    assert!(engine.health.is_lost(&engine.evidence, engine.now));
}

#[test]
fn requests_behind_the_long_prompt_of_another_picker_are_no_stall() {
    let mut engine = Watched::up(Some(1));
    engine.health.progress.longest_prompt_elsewhere = 4_000;
    for _ in 0..3 {
        engine.health.progress.wait(prompt(20, true), engine.now);
    }

    assert_eq!(engine.after(160), (None, HealthTier::Healthy));
    assert_eq!(engine.after(10).0, Some(Cause::NoProgress));
}

#[test]
fn the_idle_time_before_a_prompt_is_no_hang() {
    let minute = Duration::from_secs(60);
    let mut engine = Watched::up(Some(0));
    engine.after(3_600);
    engine.health.sampled(false, true, engine.now);

    engine.health.progress.wait(prompt(1_000, true), engine.now);
    engine.health.progress.activity.as_mut().unwrap().running = 1;
    for (seconds, expected) in [(99, false), (1, true)] {
        engine.after(seconds);
        let has_hung = engine
            .health
            .has_hung_for(minute, &engine.evidence, engine.now);
        assert_eq!(has_hung, expected);
    }
}
