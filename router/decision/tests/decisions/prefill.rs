//! Prompts that a prefill endpoint computes.

use std::sync::Arc;
use std::time::Duration;

use common_engine::EngineKind;
use common_openai::{Headers, RefusalResponse};
use pool_discovery::{DeclaredBlockHashing, PoolView, Strategy};
use pool_load::Load;
use pool_monitor::EngineMetricsSample;
use router_decision::{End, PickerSettings, RANK_HEADER, RequestEvent, Routed};
use tokio::time::Instant;

use crate::eventually;
use crate::pool::{Picker, chat, endpoint_score, patient, pool, score_response};
use crate::revisions::{HERE, endpoints, list_roots};
use crate::scorer_double::{Does, ScorerDouble};

const DECODE: [&str; 2] = ["10.0.0.1:8000", "10.0.0.2:8000"];
const PREFILL: [&str; 2] = ["10.0.0.3:8000", "10.0.0.4:8000"];
const HEADER: &str = "x-prefiller-host-port";

/// Sets how many of the prompt's 62 blocks each endpoint holds.
async fn picker(held: &[(&str, u32)], threshold: u32) -> (Picker, ScorerDouble) {
    let held = held.iter().map(|(address, blocks)| (*address, 0, *blocks));
    let settings = PickerSettings {
        prefill_threshold: threshold,
        ..patient()
    };
    with_ranks(&Vec::from_iter(held), settings).await
}

async fn with_ranks(held: &[(&str, u32, u32)], settings: PickerSettings) -> (Picker, ScorerDouble) {
    let held = held
        .iter()
        .map(|(at, rank, blocks)| endpoint_score(at, *rank, *blocks));
    let answer = score_response(held.collect());
    let scorer = ScorerDouble::start(Does::Answer(Box::new(answer))).await;
    let strategy = Strategy::Tracking(DeclaredBlockHashing::default());
    let view = PoolView {
        prefill_endpoints: pool(Strategy::LoadOnly, &PREFILL).endpoints,
        ..pool(strategy, &DECODE)
    };
    let picker = Picker::with(view, &[&scorer], settings);
    (picker, scorer)
}

async fn routed(picker: &Picker) -> Routed {
    let mut asked = chat();
    // A client that would have its prompt fetched from anywhere.
    let header = (HEADER.to_owned(), b"192.0.2.1:1".to_vec());
    asked.headers = Headers::new([header]);
    picker.route(asked).await.expect("an endpoint")
}

fn prefill(routed: &Routed) -> Option<&str> {
    assert!(routed.remove_headers.contains(&HEADER));
    let mut set = routed.set_headers.iter();
    let (_, endpoint) = set.find(|(name, _)| *name == HEADER)?;
    Some(endpoint)
}

#[tokio::test]
async fn long_uncached_suffix_goes_to_the_prefill_endpoint_with_most_cached() {
    let held = [(DECODE[1], 10), (PREFILL[1], 30)];
    let (picker, scorer) = picker(&held, 500).await;
    let routed = routed(&picker).await;
    eventually("a report", || scorer.last_decision().is_some()).await;
    let reported = scorer.last_decision().expect("a decision");
    assert_eq!(reported.prefill.as_deref(), Some(PREFILL[1]));
    assert_eq!(routed.endpoints[0].to_string(), DECODE[1]);
    assert_eq!(prefill(&routed), Some(PREFILL[1]));
    assert_eq!(picker.decider.stats().prefills.get(), 1);

    let in_flight = picker.decider.in_flight();
    let at = |address: &str| in_flight(&picker.engine(address));
    assert_eq!((at(DECODE[1]), at(PREFILL[1])), (1, 1));
    let mut observer = routed.observer;
    observer.on(RequestEvent::Responded(200));
    observer.on(RequestEvent::Progressed);
    assert_eq!((at(DECODE[1]), at(PREFILL[1])), (1, 0));
    observer.finished(End::Complete, None);
    assert_eq!((at(DECODE[1]), at(PREFILL[1])), (0, 0));
}

#[tokio::test]
async fn prefill_endpoint_that_is_named_but_stays_idle_is_flagged_as_bypassed() {
    for transfers_kv in [false, true] {
        let settings = PickerSettings {
            transfers_kv,
            ..patient()
        };
        let (picker, _scorer) = with_ranks(&[], settings).await;
        let engines = PREFILL.map(|address| picker.engine(address));
        let is_bypassed_after = |load: Load| {
            for engine in &engines {
                let mut sample = EngineMetricsSample::of(load);
                sample.sampled_at = Instant::now() + Duration::from_secs(60);
                engine.sampled(sample);
            }
            engines
                .iter()
                .any(|engine| engine.is_bypassed_for_prefill())
        };
        let idle = Load::default();

        routed(&picker).await;
        assert!(!is_bypassed_after(idle), "one request proves nothing");

        for _ in 0..5 {
            routed(&picker).await;
        }
        assert_eq!(is_bypassed_after(idle), !transfers_kv);
        assert!(!is_bypassed_after(Load { waiting: 1, ..idle }));

        let working = Load {
            kv_usage: 0.1,
            ..idle
        };
        assert!(!is_bypassed_after(working) && !is_bypassed_after(idle));
    }
}

#[tokio::test]
async fn short_uncached_suffix_skips_disaggregated_prefill() {
    for (held, threshold) in [(50, 500), (0, 0), (0, 1001)] {
        let (picker, _scorer) = picker(&[(DECODE[0], held)], threshold).await;
        assert_eq!(prefill(&routed(&picker).await), None, "{held} {threshold}");
    }
}

#[tokio::test]
async fn prefill_endpoints_are_never_chosen_for_decode() {
    let held = [(PREFILL[0], 62), (PREFILL[1], 62)];
    let (picker, _scorer) = picker(&held, 500).await;

    for _ in 0..20 {
        let routed = routed(&picker).await;
        assert!(DECODE.contains(&routed.endpoints[0].to_string().as_str()));
    }

    let view = pool(Strategy::LoadOnly, &[]);
    let alone = PoolView {
        prefill_endpoints: pool(Strategy::LoadOnly, &PREFILL).endpoints,
        ..view
    };
    picker.view.send_replace(Arc::new(alone));

    let refused = picker.route(chat()).await.err().expect("refused");
    assert!(refused.message.starts_with("only prefill"), "{refused}");
}

async fn preferring(picker: &Picker, preference: &'static str) -> Option<RefusalResponse> {
    let mut asked = chat();
    asked.headers = Headers::new([("Prefer".to_owned(), preference)]);
    Some(RefusalResponse::from(&picker.route(asked).await.err()?))
}

#[tokio::test]
async fn prefer_if_available_gets_412_while_the_prompt_is_uncached() {
    let (lacking, _scorer) = picker(&[(DECODE[0], 10)], 500).await;
    for preference in ["if-available", "wait=1, If-Available ;a=b", "if-available"] {
        let answer = preferring(&lacking, preference).await;
        assert_eq!(answer.map(|it| it.status), Some(412), "{preference}");
    }
    assert!(preferring(&lacking, "not-if-available").await.is_none());
    let (holding, _scorer) = picker(&[(DECODE[0], 50)], 500).await;
    assert!(preferring(&holding, "if-available").await.is_none());
}

#[tokio::test]
async fn a_reservation_names_the_prefill_endpoint_and_sends_nothing() {
    let (picker, _scorer) = picker(&[(DECODE[0], 60), (PREFILL[1], 30)], 500).await;
    let answer = preferring(&picker, "reserve-endpoint").await;
    let answer = answer.expect("the picker answers");
    assert_eq!((answer.status, answer.body.len()), (204, 0));
    let reserved = ("x-llm-d-reserved-host-port", PREFILL[1].to_owned());
    assert!(answer.headers.contains(&reserved));
    assert_eq!(picker.decider.in_flight()(&picker.engine(PREFILL[1])), 0);
}

#[tokio::test]
async fn the_gateways_retry_leaves_the_prefill_endpoint_out() {
    let (picker, _scorer) = picker(&[(DECODE[1], 10), (PREFILL[1], 30)], 500).await;
    let in_flight = picker.decider.in_flight();
    let mut observer = routed(&picker).await.observer;

    for (decode, at_prefill) in [(DECODE[1], 1), (DECODE[0], 0)] {
        observer.on(RequestEvent::Sending {
            engine: &picker.engine(decode),
            names_rank: false,
        });
        assert_eq!(in_flight(&picker.engine(PREFILL[1])), at_prefill);
    }
}

/// Each engine has two ranks, of which one holds a part of the prompt.
const RANKS: [(&str, u32, u32); 4] = [
    (DECODE[1], 0, 10),
    (DECODE[1], 1, 1),
    (PREFILL[1], 0, 1),
    (PREFILL[1], 1, 30),
];

fn rank(routed: &Routed) -> Option<&str> {
    let mut set = routed.set_headers.iter();
    Some(&set.find(|(name, _)| *name == RANK_HEADER)?.1)
}

#[tokio::test]
async fn a_sidecar_gets_no_rank_because_it_would_send_it_to_both_engines() {
    let (picker, _scorer) = with_ranks(&RANKS, patient()).await;
    let routed = routed(&picker).await;
    assert_eq!((prefill(&routed), rank(&routed)), (Some(PREFILL[1]), None));
    assert!(routed.transfers.is_none());
}

#[tokio::test]
async fn kv_transfer_has_a_rank_and_a_prediction_for_each_side() {
    for (is_handed_over, predicted) in [(true, 30 * 16), (false, 10 * 16)] {
        let settings = PickerSettings {
            transfers_kv: true,
            ..patient()
        };
        let (picker, scorer) = with_ranks(&RANKS, settings).await;

        let mut routed = routed(&picker).await;
        let mut prefill = routed.transfers.take().and_then(|it| it.prefill).unwrap();
        assert_eq!((rank(&routed), prefill.rank), (Some("0"), Some(1)));
        let at_prefill = || picker.decider.in_flight()(&picker.engine(PREFILL[1]));
        assert_eq!(at_prefill(), 1);

        let mut observer = routed.observer;
        let predicted_at_prefill = prefill.computed(true);
        observer.on(RequestEvent::Prefilled {
            engine: &prefill.engine,
            predicted: predicted_at_prefill,
            cached: Some(7),
        });
        drop(prefill);
        assert_eq!(at_prefill(), 0);

        if !is_handed_over {
            observer.on(RequestEvent::TransferDropped);
        }
        observer.on(RequestEvent::Responded(200));
        observer.finished(End::Complete, None);

        let result = || scorer.last_decision()?.result;
        eventually("a result", || result().is_some()).await;
        let found = result().map(|it| (it.predicted_tokens, it.cached_tokens));
        assert_eq!(found, Some((Some(predicted), is_handed_over.then_some(7))));

        let reported = scorer.last_decision().expect("a decision");
        assert_eq!(
            reported.prefill.as_deref(),
            is_handed_over.then_some(PREFILL[1])
        );
    }
}

#[tokio::test]
async fn behind_a_sidecar_only_sglang_gets_a_prefill_engine_for_a_short_prompt() {
    for (kind, prefill_threshold, expected) in [
        (EngineKind::Sglang, 512, Some("10.0.1.1:8000")),
        (EngineKind::Sglang, 0, None),
        (EngineKind::Vllm, 512, None),
    ] {
        let view = PoolView {
            endpoints: endpoints(0, "decode", &[HERE]),
            prefill_endpoints: endpoints(1, "prefill", &[HERE]),
            ..pool(Strategy::LoadOnly, &[])
        };
        let settings = PickerSettings {
            prefill_threshold,
            ..patient()
        };
        let picker = Picker::with(view, &[], settings);
        picker.sampled(&EngineMetricsSample::of(Load::default()));
        list_roots(&picker, kind);

        let routed = routed(&picker).await;
        assert_eq!(prefill(&routed), expected, "{kind} {prefill_threshold}");
    }
}
