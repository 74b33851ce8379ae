//! What the history counts, and its bounds.

use proto_api::v1::DecisionResult;

use super::SeriesScope::{Engine, Fleet, Model};
use super::*;
use crate::PromptTokenCounts;

fn ended(model: &str, status: u32, first_token_ms: u64) -> Decision {
    Decision {
        model: model.to_owned(),
        prompt_tokens: 900,
        token_seconds: 0.5,
        endpoints: vec![Default::default()],
        result: Some(DecisionResult {
            status: Some(status),
            predicted_tokens: Some(100),
            prompt_tokens: Some(1000),
            cached_tokens: Some(800),
            first_token_us: Some(first_token_ms * 1000),
            ..Default::default()
        }),
        ..Default::default()
    }
}

fn hour(history: &History, subject: SeriesScope<'_>, now: u64) -> TrafficSums {
    let from = now.saturating_sub(HOUR_S);
    history
        .sum(subject, Resolution::COARSE, from, now as f64)
        .traffic
}

fn of_engine(history: &History, address: &str) -> TrafficSums {
    history
        .sum(Engine(address), Resolution::ENGINE, 0, 600.0)
        .traffic
}

fn served_by(address: &str) -> Decision {
    let mut decision = ended("a", 200, 100);
    decision.result.as_mut().unwrap().served_by = address.to_owned();
    decision
}

#[test]
fn retried_request_counts_at_serving_engines_and_as_retry_at_first_choice() {
    let mut retried = served_by("second");
    retried.endpoints[0].address = "first".to_owned();
    retried.prefill = Some("prefill".to_owned());
    let begun = Decision {
        result: None,
        ..retried.clone()
    };

    let mut history = History::default();
    history.count(1, &begun, true);
    history.count(2, &retried, false);

    let first = of_engine(&history, "first");
    assert_eq!(
        (first.requests, first.retried, first.prompt_tokens),
        (1, 1, 0)
    );
    for address in ["second", "prefill"] {
        let traffic = of_engine(&history, address);
        assert_eq!((traffic.requests, traffic.cached_tokens), (1, 800));
    }
}

#[test]
fn engine_history_is_bounded_and_forgets_idle_engines() {
    let mut history = History::default();
    for number in 0..=ENGINES_MAX {
        history.count(1, &served_by(&number.to_string()), true);
    }
    assert_eq!(history.engines.len(), ENGINES_MAX);

    history.count(300, &served_by("7"), true);
    history.forget_idle(600);
    assert!(history.engines.keys().eq(["7"]));
}

#[test]
fn adapter_and_engine_churn_does_not_displace_long_lived_histories() {
    let mut history = History::default();
    let engines = UpAndTotalEngines { up: 1, all: 1 };

    for now in (0..500).step_by(SAMPLE_S as usize) {
        history.forget_idle(now);
        history.note_engines(now, Model("old base"), engines);
        if now >= 400 {
            history.note_engines(now, Model("new base"), engines);
            history.count(now, &served_by("new engine"), true);
        }

        for number in 0..100 {
            let name = format!("{now} {number}");
            let mut decision = served_by(&name);
            decision.model = name;
            history.count(now, &decision, true);
        }
        assert!(history.models.len() <= MODELS_MAX && history.engines.len() <= ENGINES_MAX);
    }

    let first_step = history.sum(Model("old base"), Resolution::FINE, 0, 5.0);
    assert_eq!(first_step.engines, Some(engines));
    assert!(history.models.contains_key("new base"));
    assert_eq!(of_engine(&history, "new engine").requests, 20);
}

#[test]
fn requests_are_counted_once_by_outcome() {
    let mut history = History::default();
    let mut silent = ended("a", 200, 100);
    silent.result.as_mut().unwrap().cached_tokens = None;
    let begun = Decision {
        result: None,
        ..silent.clone()
    };

    history.count(1, &ended("a", 200, 100), true);
    history.count(2, &begun, true);
    history.count(40, &silent, false);
    for (model, status) in [("a", 503), ("a", 429), ("made up", 404)] {
        history.count(41, &ended(model, status, 0), true);
    }

    let counts = |it: TrafficSums| (it.requests, it.failed, it.rejected);
    assert_eq!(counts(hour(&history, Fleet, 50)), (5, 2, 1));
    assert_eq!(counts(hour(&history, Model("a"), 50)), (4, 2, 0));
    assert!(history.models().eq(["a"]));

    let all = hour(&history, Fleet, 50);
    let tokens = (all.prompt_tokens, all.cached_tokens, all.unreported_tokens);
    assert_eq!((tokens, all.saved_seconds), ((2000, 900, 1000), 450.0));
    assert_eq!(
        history
            .sum(Fleet, Resolution::FINE, 0, 5.0)
            .traffic
            .requests,
        2
    );
    assert_eq!(hour(&history, Fleet, HOUR_S + 30).requests, 3);
}

#[test]
fn request_without_predicted_or_reported_hits_is_not_a_cache_miss() {
    let (mut history, mut embedding) = (History::default(), ended("a", 200, 100));
    embedding.mode = "load".to_owned();
    embedding.result.as_mut().unwrap().cached_tokens = None;
    history.count(1, &embedding, true);
    let all = hour(&history, Fleet, 9);
    assert_eq!(
        (all.requests, all.prompt_tokens, all.cached_tokens),
        (1, 0, 0)
    );
}

#[test]
fn ttft_quantiles_are_within_four_percent() {
    let mut history = History::default();
    (1..=1000).for_each(|ms| history.count(ms / 10, &ended("a", 200, ms), true));
    let latency = hour(&history, Fleet, 200).first_token;
    for share in [0.5, 0.95] {
        let seconds = f64::from(latency.quantile(share).unwrap());
        assert!((seconds / share - 1.0).abs() < 0.04, "{seconds}");
    }
}

/// What engine `e` has counted of requests of 1,000 tokens.
fn gain(requests: u64, cached: u64) -> EngineCounterIncrease {
    EngineCounterIncrease {
        address: "e".to_owned(),
        model: "a".to_owned(),
        counts_hits: true,
        requests,
        first_token_seconds: 0.0,
        tokens: PromptTokenCounts {
            prompt: 1000 * requests,
            cached,
        },
    }
}

#[test]
fn engine_counters_correct_estimated_hits_of_the_next_step_too() {
    let mut estimated = served_by("e");
    estimated.result.as_mut().unwrap().cached_tokens = None;

    let mut history = History::default();
    history.add_gains(0, &[gain(0, 0)], 100.0);
    history.count(1, &served_by("e"), true);
    history.add_gains(2, &[gain(2, 800 + 40)], 100.0);
    history.count(11, &estimated, true);

    for subject in [Fleet, Model("a"), Engine("e")] {
        let all = history
            .sum(subject, subject.resolutions()[0], 0, 20.0)
            .traffic;
        assert_eq!((all.requests, all.prompt_tokens), (2, 2000));
        assert_eq!((all.cached_tokens, all.saved_seconds), (840, 420.0));
        assert_eq!((all.estimated_tokens, all.from_metrics_tokens), (0, 1000));
    }
    let last_step = history.sum(Fleet, Resolution::FINE, 10, 15.0).traffic;
    assert_eq!(last_step.cached_tokens, 40);
}

#[test]
fn history_uses_engine_counters_until_a_request_is_routed() {
    let mut history = History::default();
    let served = [gain(4, 50)];
    history.add_gains(1, &served, 100.0);
    assert_eq!(hour(&history, Model("a"), 9).saved_seconds, 0.5);
    assert_eq!(of_engine(&history, "e").cached_tokens, 50);

    let refused = Decision {
        endpoints: Vec::new(),
        ..ended("a", 400, 0)
    };
    history.count(2, &refused, true);
    history.add_gains(3, &served, 100.0);
    assert_eq!(hour(&history, Fleet, 9).requests, 4 + 1 + 4);

    history.count(4, &ended("a", 200, 100), true);
    history.add_gains(5, &served, 100.0);
    for model in [Fleet, Model("a")] {
        let all = hour(&history, model, 9);
        assert_eq!((all.requests, all.cached_tokens), (10, 50 + 50 + 800));
        assert!(all.first_token.quantile(0.95).is_some());
    }
}

#[test]
fn history_keeps_a_short_outage_visible_in_bounded_memory() {
    let mut history = History::default();
    for now in 0..2 * HOUR_S {
        let up = u32::from(now != HOUR_S + 7);
        history.note_engines(now, Fleet, UpAndTotalEngines { up, all: 1 });
        history.count(now, &ended(&now.to_string(), 200, 1), true);
    }

    let engines = history.sum(Fleet, Resolution::COARSE, HOUR_S, 1e9).engines;
    assert_eq!(engines, Some(UpAndTotalEngines { up: 0, all: 1 }));
    assert!(history.fleet.0.iter().all(|(_, steps)| steps.len() == 121));
    assert_eq!(history.models().count(), MODELS_MAX);

    history.forget_idle(2 * HOUR_S);
    assert_eq!(history.models().count(), 0);
}
