//! Engines of a hybrid model that hold a prompt's attention blocks, but no state or window.

use std::sync::Arc;
use std::time::Duration;

use pool_discovery::{PeerSettings, PoolEndpoint, PoolView, Strategy};
use pool_load::Load;
use pool_monitor::EngineMetricsSample;
use proto_api::v1;
use router_decision::{Decide, End, RequestEvent, Routed, Scorers};
use tokio::time::sleep;

use crate::eventually;
use crate::in_process::OwnScorer;
use crate::live_view::{hear_each_other, in_flight};
use crate::pool::{Picker, hybrid_score, new_chat, patient, pool, post, score_response};

const A: &str = "10.0.0.1:8000";
const B: &str = "10.0.0.2:8000";
const PEER: &str = "127.0.0.1:1";

fn view(addresses: &[&str]) -> PoolView {
    pool(Strategy::Tracking(Default::default()), addresses)
}

fn picker(view: PoolView) -> (Arc<OwnScorer>, Picker) {
    let scorer = OwnScorer::with_events();
    let scorers = Scorers::in_process(Arc::clone(&scorer) as _, &patient());
    (scorer, Picker::asking(view, scorers, patient()))
}

/// The engine runs one request, and the others none.
fn make_busy(picker: &Picker, address: &str) {
    picker.sampled(&EngineMetricsSample::of(Load::default()));
    picker
        .engine(address)
        .sampled(EngineMetricsSample::of(Load {
            running: 1,
            ..Load::default()
        }));
}

/// The first choice, and the tokens that it is expected to reuse.
fn choice(routed: &Routed) -> (String, u32) {
    let reusable_tokens = routed.observer.explanation().reusable_tokens[0];
    (routed.endpoints[0].to_string(), reusable_tokens)
}

#[tokio::test(start_paused = true)]
async fn holder_of_attention_blocks_is_chosen_over_an_idle_engine_and_predicted_to_miss() {
    let (scorer, picker) = picker(view(&[A, B]));
    scorer.answers(score_response(vec![
        hybrid_score(A, 0, 0, 0),
        hybrid_score(B, 0, 0, 60),
    ]));
    make_busy(&picker, B);

    let routed = picker.route(new_chat()).await.ok().unwrap();

    assert_eq!(choice(&routed), (B.to_owned(), 0));
}

#[tokio::test(start_paused = true)]
async fn computed_prompt_promises_no_hit_once_events_show_that_it_left_no_state() {
    let question = |text: &str| {
        let document = "a document ".repeat(400);
        let body = format!(r#"{{"model":"m","prompt":"{document}{text}"}}"#);
        post("/v1/completions", &body)
    };
    let (scorer, picker) = picker(view(&[A]));
    scorer.answers(score_response(vec![hybrid_score(A, 0, 0, 0)]));
    let mut first = picker.route(question("first")).await.ok().unwrap();
    first.observer.on(RequestEvent::Responded(200));
    first.observer.finished(End::Complete, None);

    sleep(Duration::from_secs(1)).await;
    scorer.answers(score_response(vec![hybrid_score(A, 0, 0, 60)]));
    let second = picker.route(question("second")).await.ok().unwrap();

    assert_eq!(choice(&second), (A.to_owned(), 0));
}

#[tokio::test(start_paused = true)]
async fn burst_at_two_pickers_goes_to_the_engine_that_computes_its_prompt() {
    let (scorer, first) = picker(view(&[A, B]));
    let scorers = Scorers::in_process(Arc::clone(&scorer) as _, &patient());
    let pickers = [first, Picker::asking(view(&[A, B]), scorers, patient())];
    hear_each_other(&pickers).await;
    let mut nothing_cached = score_response([A, B].map(|at| hybrid_score(at, 0, 0, 0)).into());
    nothing_cached.trace.get_or_insert_default().hybrid = true;
    scorer.answers(nothing_cached);
    let body = format!(
        r#"{{"model":"m","prompt":"{}"}}"#,
        "a document ".repeat(400)
    );

    let computing = pickers[0]
        .route(post("/v1/completions", &body))
        .await
        .ok()
        .unwrap();
    eventually("the first request", || in_flight(&pickers[1]) == 1).await;
    let following = pickers[1]
        .route(post("/v1/completions", &body))
        .await
        .ok()
        .unwrap();

    assert_eq!(following.endpoints[0], computing.endpoints[0]);
}

#[tokio::test(start_paused = true)]
async fn attention_block_of_the_last_token_is_worth_nothing() {
    let (scorer, picker) = picker(view(&[A, B]));
    let with_large_blocks = |address, matched_tokens| v1::EndpointScore {
        matched_tokens,
        block_size: 1_000,
        ..hybrid_score(address, 0, 0, 0)
    };
    scorer.answers(score_response(vec![
        with_large_blocks(A, 0),
        with_large_blocks(B, 1_000),
    ]));
    make_busy(&picker, B);

    assert_eq!(picker.first(new_chat()).await, A);
}

#[tokio::test(start_paused = true)]
async fn peer_outbids_attention_blocks_at_home_only_with_a_longer_match() {
    for (peer_tokens, expected) in [(16_000, A), (19_200, PEER)] {
        let peer = PeerSettings {
            name: "ohio".to_owned(),
            url: PEER.to_owned(),
            region: None,
            key_file: None,
        };
        let mut view = view(&[A]);
        view.peers.push(Arc::new(PoolEndpoint {
            peer: Some(Arc::new(peer)),
            ..PoolEndpoint::new("ohio", PEER.parse().unwrap())
        }));
        let (scorer, picker) = picker(view);

        // The peer is as idle as this cluster.
        picker.sampled(&EngineMetricsSample::of(Load::default()));
        for address in [A, PEER] {
            picker.lists(address, r#"{"id": "m"}"#);
        }
        let load = picker.engines.cluster_load(&picker.decider.picker_load());
        picker.engine(PEER).peer_sampled(load, Duration::ZERO);

        scorer.answers(v1::ScoreResponse {
            prompt_tokens: 20_000,
            peers: vec![v1::EndpointScore {
                cluster: "ohio".to_owned(),
                reusable_tokens: peer_tokens,
                ..Default::default()
            }],
            ..score_response(vec![hybrid_score(A, 0, 0, 1_000)])
        });

        assert_eq!(picker.first(new_chat()).await, expected);
    }
}
