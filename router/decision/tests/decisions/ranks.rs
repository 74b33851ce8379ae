//! Data-parallel ranks as candidates.

use common_engine::{EngineIdentity, EngineKind, TransferRole};
use pool_discovery::{DeclaredBlockHashing, Strategy};
use pool_load::Load;
use pool_monitor::EngineMetricsSample;
use router_decision::{End, RequestEvent, Routed};

use crate::pool::{
    Picker, STALE_AFTER, chat, endpoint_score, hybrid_score, new_chat, patient, pool, post,
    score_response,
};
use crate::scorer_double::ScorerDouble;
use crate::tracking::answering;

const A: &str = "10.0.0.1:8000";

/// One engine whose metrics name these ranks, each with its waiting requests.
fn picker(scorer: &ScorerDouble, ranks: &[(u32, u32)]) -> Picker {
    let view = pool(Strategy::Tracking(DeclaredBlockHashing::default()), &[A]);
    let picker = Picker::with(view, &[scorer], patient());
    let load = |waiting| Load {
        waiting,
        running: waiting,
        ..Load::default()
    };
    let mut sample = EngineMetricsSample::of(Load::default());
    sample.ranks = ranks.iter().map(|(at, n)| (*at, load(*n))).collect();
    picker.sampled(&sample);
    picker
}

async fn named(picker: &Picker) -> (Option<u32>, Routed) {
    let routed = picker.route(chat()).await.ok().unwrap();
    let rank = routed
        .set_headers
        .first()
        .map(|(_, at)| at.parse().unwrap());
    (rank, routed)
}

#[tokio::test]
async fn only_a_rank_that_the_engine_has_is_named_and_counted_from_0() {
    let scorer = answering(score_response(vec![
        endpoint_score(A, 9, 2),
        endpoint_score(A, 13, 40),
    ]))
    .await;
    for (ranks, expected) in [
        (&[][..], Some(4)),
        (&[(8, 0), (9, 0), (13, 0)], Some(5)),
        (&[(9, 0), (10, 0)], None),
        (&[(13, 0)], None),
    ] {
        assert_eq!(
            named(&picker(&scorer, ranks)).await.0,
            expected,
            "{ranks:?}"
        );
    }
}

#[tokio::test]
async fn rank_with_attention_blocks_is_named() {
    for holder in [0, 1] {
        let score = |rank| hybrid_score(A, rank, 0, if rank == holder { 60 } else { 0 });
        let scorer = answering(score_response(vec![score(0), score(1)])).await;
        let picker = picker(&scorer, &[(0, 0), (1, 0)]);

        let routed = picker.route(new_chat()).await.ok().unwrap();

        let (_, rank) = routed.set_headers.first().expect("a rank");
        assert_eq!(*rank, holder.to_string());
    }
}

#[tokio::test]
async fn a_rank_without_metrics_or_events_gets_requests() {
    // With the same keys, all prompts would look alike.
    let mut answer = score_response(vec![endpoint_score(A, 0, 0), endpoint_score(A, 1, 0)]);
    answer.route_keys.clear();
    let scorer = answering(answer).await;
    let picker = picker(&scorer, &[]);
    picker.engine(A).identified(EngineIdentity {
        ranks: 0..4,
        ..EngineIdentity::default()
    });

    let mut in_flight = Vec::new();
    let mut by_rank = [0; 4];
    for number in 0..16 {
        let prompt = format!("{number} is a new prompt. ").repeat(200);
        let body = format!(r#"{{"model":"m","prompt":"{prompt}"}}"#);
        let routed = picker.route(post("/v1/completions", &body)).await;
        let routed = routed.ok().unwrap();

        let (_, rank) = routed.set_headers.first().expect("a rank");
        by_rank[rank.parse::<usize>().unwrap()] += 1;
        in_flight.push(routed);
    }

    assert_eq!(by_rank, [4; 4]);
    drop(in_flight);
}

#[tokio::test]
async fn ranks_of_an_outdated_sample_are_still_named() {
    let scorer = answering(score_response(vec![endpoint_score(A, 2, 40)])).await;
    let picker = picker(&scorer, &[]);
    let mut sample = EngineMetricsSample::of(Load::default());
    sample.ranks = (0..4).map(|rank| (rank, Load::default())).collect();
    sample.sampled_at -= 2 * STALE_AFTER;

    picker.sampled(&sample);

    assert!(picker.engine(A).load().is_none());
    assert_eq!(named(&picker).await.0, Some(2));
}

#[tokio::test]
async fn multi_node_worker_gets_no_request_even_without_its_leader() {
    let scorer = answering(score_response(Vec::new())).await;
    let picker = picker(&scorer, &[]);
    picker.engine(A).set_worker(true);

    for path in ["/v1/completions", "/tokenize"] {
        let request = post(path, r#"{"model":"m","prompt":"hi"}"#);
        let refused = picker.route(request).await.err().expect(path);
        assert!(refused.message.contains("only workers"), "{path}");
    }
}

#[tokio::test]
async fn rank_header_is_omitted_on_apis_where_the_vllm_version_ignores_it() {
    let scorer = answering(score_response(vec![
        endpoint_score(A, 0, 0),
        endpoint_score(A, 1, 40),
    ]))
    .await;
    let responses = || post("/v1/responses", r#"{"model":"m","input":"hi"}"#);
    for (version, request, names_rank) in [
        ("0.32.0", responses(), false),
        ("0.32.0", chat(), true),
        ("0.33.0", responses(), true),
    ] {
        let picker = picker(&scorer, &[(0, 0), (1, 0)]);
        picker.engine(A).identified(EngineIdentity {
            kind: EngineKind::Vllm,
            version: Some(version.to_owned()),
            ..EngineIdentity::default()
        });

        let routed = picker.route(request).await.ok().unwrap();
        assert_eq!(!routed.set_headers.is_empty(), names_rank, "{version}");
    }
}

#[tokio::test]
async fn decode_only_engine_is_the_last_choice_in_a_pool_without_roles() {
    const B: &str = "10.0.0.2:8000";
    let scorer = answering(score_response(vec![
        endpoint_score(A, 0, 40),
        endpoint_score(B, 0, 0),
    ]))
    .await;
    let view = pool(Strategy::Tracking(DeclaredBlockHashing::default()), &[A, B]);
    let picker = Picker::with(view, &[&scorer], patient());
    let decodes = EngineIdentity {
        role: Some(TransferRole::Decode),
        ..EngineIdentity::default()
    };

    picker.engine(A).identified(decodes.clone());
    assert_eq!(picker.first(chat()).await, B);
    picker.engine(B).identified(decodes);
    assert_eq!(picker.first(chat()).await, A);
}

#[tokio::test]
async fn a_full_rank_does_not_draw_requests_with_a_short_prefix() {
    let scorer = answering(score_response(vec![
        endpoint_score(A, 0, 2),
        endpoint_score(A, 1, 0),
    ]))
    .await;
    let picker = picker(&scorer, &[(0, 40), (1, 0)]);
    assert_eq!(named(&picker).await.0, Some(1));
}

#[tokio::test]
async fn refused_local_rank_falls_back_to_the_global_rank_and_then_none() {
    let scorer = answering(score_response(vec![
        endpoint_score(A, 4, 0),
        endpoint_score(A, 5, 40),
    ]))
    .await;
    for (status, expected) in [(400, [Some(1), Some(5), None]), (200, [Some(1); 3])] {
        let picker = picker(&scorer, &[(4, 0), (5, 0)]);
        for expected in expected {
            let (rank, mut routed) = named(&picker).await;
            assert_eq!(rank, expected);
            routed.observer.on(RequestEvent::Responded(status));
            if status == 400 {
                routed.observer.on(RequestEvent::RankMayBeRefused);
            }
            routed.observer.finished(End::Complete, None);
        }
    }
}
