//! Above 64 eligible engines a request is compared at a few of them.

use std::collections::BTreeSet;
use std::sync::Arc;

use common_openai::{Headers, RefusedKind};
use pool_discovery::{PeerSettings, PoolEndpoint, PoolView, Strategy};
use pool_load::Load;
use pool_monitor::{EngineMetricsSample, Outcome};
use proto_api::v1;
use router_decision::{
    PickerSettings, REGIONS_HEADER, RequestEvent, RouteRequest, Subset, SubsetEntry,
};

use crate::pool::{
    Picker, chat, endpoint_score, hybrid_score, new_chat, patient, pool, post, score_response,
};
use crate::scorer_double::{Does, ScorerDouble};

fn address(number: usize) -> String {
    format!("10.0.{}.{}:8000", number / 100, number % 100)
}

fn view(engines: impl Iterator<Item = usize>) -> PoolView {
    let addresses: Vec<_> = engines.map(address).collect();
    let addresses: Vec<_> = addresses.iter().map(String::as_str).collect();
    pool(Strategy::Tracking(Default::default()), &addresses)
}

fn answer(holders: Vec<v1::EndpointScore>, unlisted_blocks: Option<u32>) -> Does {
    Does::Answer(Box::new(v1::ScoreResponse {
        unlisted_blocks,
        ..score_response(holders)
    }))
}

async fn picker(engines: usize, does: Does) -> (ScorerDouble, Picker) {
    let scorer = ScorerDouble::start(does).await;
    let picker = Picker::with(view(0..engines), &[&scorer], patient());
    (scorer, picker)
}

/// The candidates and best holders that each question has asked for.
fn questions(scorer: &ScorerDouble) -> Vec<(usize, u32)> {
    let asked = scorer.asked().into_iter();
    asked
        .map(|it| (it.candidates.len(), it.best_holders))
        .collect()
}

fn waiting(waiting: u32) -> EngineMetricsSample {
    EngineMetricsSample::of(Load {
        waiting,
        ..Load::default()
    })
}

#[tokio::test]
async fn large_pool_queries_a_shortlist_and_picks_the_scorers_best_match() {
    let (scorer, picker) = picker(
        300,
        answer(vec![endpoint_score("10.0.2.7", 0, 60)], Some(0)),
    )
    .await;
    assert_eq!(picker.first(chat()).await, address(207));
    assert_eq!(questions(&scorer), [(16, 16)]);
    crate::eventually("a report", || scorer.last_decision().is_some()).await;
    assert_eq!(scorer.last_decision().unwrap().eligible, 300);

    let (scorer, small) = self::picker(64, answer(Vec::new(), None)).await;
    small.first(chat()).await;
    assert_eq!(questions(&scorer), [(64, 0)]);
}

#[tokio::test]
async fn request_for_another_region_has_only_the_peer_as_candidate() {
    let peer_address = "127.0.0.1:1";
    let peer = PeerSettings {
        name: "ohio".to_owned(),
        url: peer_address.to_owned(),
        region: Some("us".to_owned()),
        key_file: None,
    };
    let mut view = view(0..100);
    view.peers.push(Arc::new(PoolEndpoint {
        peer: Some(Arc::new(peer)),
        ..PoolEndpoint::new("ohio", peer_address.parse().unwrap())
    }));
    let scorer = ScorerDouble::start(answer(Vec::new(), Some(0))).await;
    let picker = Picker::with(view, &[&scorer], patient());

    let headers = Headers::new([(REGIONS_HEADER.to_owned(), "us".to_owned())]);
    assert_eq!(
        picker.first(RouteRequest { headers, ..chat() }).await,
        peer_address
    );
    assert_eq!(scorer.asked()[0].candidates, [peer_address]);
}

#[tokio::test]
async fn cache_hits_in_other_pools_do_not_hide_those_in_this_pool() {
    let strangers = || (900..916).map(|number| endpoint_score(&address(number), 0, 60));
    let (scorer, picker) = picker(100, answer(strangers().collect(), Some(50))).await;
    picker.first(chat()).await;
    let own = strangers().chain([endpoint_score(&address(3), 0, 50)]);
    scorer.does(answer(own.collect(), Some(50)));
    assert_eq!(picker.first(chat()).await, address(3));
    assert_eq!(questions(&scorer), [(16, 16), (100, 0), (16, 16)]);
}

#[tokio::test]
async fn holder_of_attention_blocks_joins_the_shortlist() {
    let holder = hybrid_score(&address(207), 0, 0, 60);
    let (_scorer, picker) = picker(300, answer(vec![holder], Some(0))).await;

    for _ in 0..5 {
        assert_eq!(picker.first(new_chat()).await, address(207));
    }
}

#[tokio::test]
async fn attention_blocks_in_other_pools_do_not_hide_those_in_this_pool() {
    for (strangers, expected) in [(16, &[(16, 16), (100, 0)][..]), (3, &[(16, 16)])] {
        let holders = (900..900 + strangers).map(|number| hybrid_score(&address(number), 0, 0, 60));
        let (scorer, picker) = picker(100, answer(holders.collect(), Some(0))).await;

        picker.first(chat()).await;

        assert_eq!(questions(&scorer), expected);
    }
}

#[tokio::test]
async fn without_scorers_conversations_stay_and_new_ones_spread() {
    let picker = Picker::new(view(0..200), &[]);
    let completion = |prompt: &str| {
        let body = format!(r#"{{"model":"m","prompt":"{prompt}"}}"#);
        post("/v1/completions", &body)
    };

    let mut engines = BTreeSet::new();
    for number in 0..40 {
        let prompt = format!("{number} ").repeat(1000);
        let mut routed = picker.route(completion(&prompt)).await.ok().unwrap();
        routed.observer.on(RequestEvent::Progressed);
        let engine = routed.endpoints[0].to_string();
        drop(routed);
        assert_eq!(picker.first(completion(&(prompt + "more"))).await, engine);
        engines.insert(engine);
    }

    assert!(engines.len() > 20, "{engines:?}");
}

#[tokio::test]
async fn pickers_that_share_nothing_send_a_conversation_to_the_same_engine() {
    let pickers = [(); 2].map(|()| Picker::new(view(0..300), &[]));
    for number in 0..10 {
        let first = format!(r#"{{"role":"user","content":"{number}"}}"#);
        let later = r#",{"role":"assistant","content":"a"},{"role":"user","content":"b"}"#;
        let turn = |rest: &str| {
            let body = format!(r#"{{"model":"m","messages":[{first}{rest}]}}"#);
            post("/v1/chat/completions", &body)
        };
        let engine = pickers[0].first(turn("")).await;
        assert_eq!(pickers[1].first(turn(later)).await, engine);
    }
}

#[tokio::test]
async fn burst_of_one_conversation_spreads_beyond_its_hashed_shortlist() {
    let picker = Picker::new(view(0..300), &[]);
    let body = r#"{"model":"m","messages":[{"role":"user","content":"a"}]}"#;
    let mut running = Vec::new();
    for _ in 0..60 {
        let routed = picker.route(post("/v1/chat/completions", body)).await;
        running.push(routed.ok().unwrap());
    }
    let engines = BTreeSet::from_iter(running.iter().map(|it| it.endpoints[0].to_string()));
    assert!(engines.len() > 20, "{engines:?}");
}

#[tokio::test]
async fn each_subset_keeps_its_own_engines() {
    let picker = Picker::new(view(0..300), &[]);
    for numbers in [0..100, 100..200, 7..8, 0..100, 100..200] {
        let addresses = Vec::from_iter(numbers.map(address));
        let entries = addresses.iter().filter_map(|it| SubsetEntry::parse(it));
        let subset = Subset::Only(entries.collect());
        let chosen = picker.first(RouteRequest { subset, ..chat() }).await;
        assert!(addresses.contains(&chosen), "{chosen}");
    }
}

#[tokio::test]
async fn eligibility_follows_model_context_and_health_changes_at_once() {
    let picker = Picker::new(view(0..100), &[]);
    for number in 0..100 {
        picker.lists(&address(number), r#"{"id": "m", "max_model_len": 1000}"#);
    }
    picker.first(chat()).await;

    picker.lists(&address(42), r#"{"id": "m", "max_model_len": 9000}"#);
    let long = format!(r#"{{"model":"m","prompt":"{}"}}"#, "a".repeat(8000));
    let long = post("/v1/completions", &long);
    assert_eq!(picker.first(long).await, address(42));

    for number in 2..100 {
        let mut attempt = picker.engine(&address(number)).attempt(None);
        attempt.end(Outcome::Unreachable);
    }
    assert!([address(0), address(1)].contains(&picker.first(chat()).await));

    picker.lists(&address(0), r#"{"id": "other"}"#);
    assert_eq!(picker.first(chat()).await, address(1));
}

#[tokio::test]
async fn load_routing_sends_a_long_prompt_to_the_engine_whose_context_fits() {
    let by_load = PoolView {
        strategy: Strategy::LoadOnly,
        ..view(0..300)
    };
    let picker = Picker::new(by_load, &[]);
    for number in 0..300 {
        picker.lists(&address(number), r#"{"id": "m", "max_model_len": 1000}"#);
    }
    picker.lists(&address(42), r#"{"id": "m", "max_model_len": 9000}"#);

    let long = format!(r#"{{"model":"m","prompt":"{}"}}"#, "a".repeat(8000));
    for _ in 0..5 {
        let long = post("/v1/completions", &long);
        assert_eq!(picker.first(long).await, address(42));
    }
}

#[tokio::test]
async fn shortlist_includes_the_engine_that_last_ran_the_adapter() {
    let (scorer, picker) = picker(70, answer(Vec::new(), Some(0))).await;
    for number in 0..70 {
        picker.lists(
            &address(number),
            r#"{"id": "base"}, {"id": "m", "parent": "base"}"#,
        );
    }
    let mut last = picker.first(chat()).await;

    // Each new conversation replaces the drawn engines, among which that one often is.
    for number in 0..50 {
        let body =
            format!(r#"{{"model":"m","messages":[{{"role":"user","content":"{number}"}}]}}"#);
        let next = picker.first(post("/v1/chat/completions", &body)).await;
        assert!(scorer.asked().pop().unwrap().candidates.contains(&last));
        last = next;
    }
}

#[tokio::test]
async fn cache_hits_at_prefill_engines_cause_no_second_query() {
    let holders = (200..216).map(|number| endpoint_score(&address(number), 0, 60));
    let scorer = ScorerDouble::start(answer(holders.collect(), Some(60))).await;
    let both = PoolView {
        prefill_endpoints: view(200..220).endpoints,
        ..view(0..100)
    };

    Picker::with(both, &[&scorer], patient())
        .first(chat())
        .await;

    assert_eq!(questions(&scorer), [(36, 16)]);
}

#[tokio::test]
async fn the_last_engine_with_room_is_found_before_a_request_is_shed_or_held() {
    let sheddable = || RouteRequest {
        client: Some(router_decision::KnownClient {
            priority: Some(-1),
            ..Default::default()
        }),
        ..chat()
    };

    for has_flow_control in [false, true] {
        let mut settings = PickerSettings::default();
        settings.flow_control.enabled = has_flow_control;
        settings.flow_control.timeout = std::time::Duration::from_millis(1);
        let picker = Picker::with(view(0..300), &[], settings);

        picker.sampled(&waiting(50));
        picker.engine(&address(277)).sampled(waiting(0));
        for _ in 0..10 {
            picker.first(sheddable()).await;
        }

        picker.sampled(&waiting(50));
        let refused = picker.route(sheddable()).await.err().unwrap();
        assert_eq!(refused.kind, RefusedKind::Saturated);
    }
}
