//! Paths between engines that nobody polls, in virtual time.

use std::sync::Arc;
use std::time::Duration;

use common_engine::{EngineKind, KvConnector, ModelList};
use pool_discovery::{PoolEndpoint, PoolView};
use pool_load::Load;
use tokio::sync::watch;
use tokio::time::sleep;

use crate::{
    Engine, EngineMetricsSample, EngineState, Engines, ExpectedTransfer, MonitorSettings, Outcome,
    PairWait, Path, PathFault, PromptProfile, TransferKind,
};

/// The prefill engines `p` and `q`, and the decode engines `a` and `b`.
fn pool(kind: EngineKind) -> (Engines, [Arc<Engine>; 4]) {
    let endpoint =
        |name: &str, host| Arc::new(PoolEndpoint::new(name, ([10, 0, 0, host], 80).into()));
    let view = PoolView {
        prefill_endpoints: vec![endpoint("p", 1), endpoint("q", 2)],
        endpoints: vec![endpoint("a", 3), endpoint("b", 4)],
        ..PoolView::default()
    };
    let settings = MonitorSettings {
        kind: Some(kind),
        stale_after: Duration::from_secs(3600),
        ..MonitorSettings::default()
    };

    let engines = Engines::new(settings, watch::channel(Arc::new(view)).1).unwrap();
    engines.check_connectors();
    let snapshot = engines.current();
    let all = [&snapshot.prefill[..], &snapshot.engines].concat();
    for engine in &all {
        engine.sampled(idle());
    }
    (engines, all.try_into().unwrap())
}

fn idle() -> EngineMetricsSample {
    EngineMetricsSample::of(Load::default())
}

fn seen(engines: &Engines) -> String {
    engines
        .findings()
        .into_iter()
        .map(|finding| finding.seen)
        .collect()
}

fn wait_at(prefill: &Arc<Engine>, decode: &Arc<Engine>) -> PairWait {
    let prompt = Some(PromptProfile::default());
    PairWait::new(prefill.attempt(prompt), decode.attempt(prompt))
}

async fn seconds(count: u64) {
    sleep(Duration::from_secs(count)).await;
}

#[tokio::test(start_paused = true)]
async fn a_finding_names_the_pair_and_then_the_engine_that_fails_with_others() {
    let (engines, [p, _, a, b]) = pool(EngineKind::Sglang);
    let fail =
        |decode| Path::prefill(&p, decode).failed(PathFault::Status(500), Outcome::FailedAlone);

    fail(&a);
    fail(&a);
    assert!(seen(&engines).starts_with("KV transfers from p to a fail with status 500"));
    assert_eq!(p.state(), EngineState::Up);

    fail(&b);
    assert!(seen(&engines).starts_with("KV transfers from p to several engines"));
    assert_eq!(
        [p.state(), a.state()],
        [EngineState::Failing, EngineState::Up]
    );
    assert_eq!(engines.avoided_paths(), 1);

    p.replaced();
    assert_eq!(seen(&engines), "");
}

#[tokio::test(start_paused = true)]
async fn stall_of_a_pair_is_blamed_on_the_engine_whose_partner_still_serves() {
    for is_prefill_stuck in [true, false] {
        let (_engines, [p, q, a, b]) = pool(EngineKind::Sglang);
        let mut wait = wait_at(&p, &a);
        seconds(15).await;
        assert_eq!(wait.stalled_engine(), None);

        let (later, stuck, partner) = if is_prefill_stuck {
            (wait_at(&q, &a), &p, &a)
        } else {
            (wait_at(&p, &b), &a, &p)
        };
        later.transferred();
        assert_eq!(wait.stalled_engine(), None);

        seconds(11).await;
        stuck.sampled(idle());
        assert_eq!(wait.stalled_engine(), Some(stuck));
        assert_eq!(partner.state(), EngineState::Up);
    }
}

#[tokio::test(start_paused = true)]
async fn a_pair_is_stuck_only_while_no_queue_explains_the_wait() {
    let (_engines, [p, _, a, b]) = pool(EngineKind::Sglang);
    let earlier = Vec::from_iter((0..7).map(|_| wait_at(&p, &b)));
    seconds(1).await;
    let mut wait = wait_at(&p, &a);

    for request in earlier {
        seconds(10).await;
        assert!(!wait.is_stuck() && wait.stalled_engine().is_none());
        request.transferred();
        p.sampled(idle());
    }
    seconds(21).await;
    assert!(wait.is_stuck());
}

#[tokio::test(start_paused = true)]
async fn pair_wait_is_eventually_stuck_despite_progress_for_other_pickers() {
    let (_engines, [p, _, a, _]) = pool(EngineKind::Sglang);
    let wait = wait_at(&p, &a);

    for expected in [false, true] {
        seconds(60).await;
        a.observe(|health, now| health.progressed(now));
        assert_eq!(wait.is_stuck(), expected);
    }
}

#[tokio::test(start_paused = true)]
async fn short_prompt_is_not_stuck_while_a_long_one_occupies_its_prefill_engine() {
    let (_engines, [p, _, a, b]) = pool(EngineKind::Sglang);
    let long = Some(PromptProfile {
        tokens: 2000,
        ..PromptProfile::default()
    });
    let long = PairWait::new(p.attempt(long), b.attempt(long));
    let short = wait_at(&p, &a);

    seconds(80).await;
    assert!(!short.is_stuck());
    drop(long);
    assert!(short.is_stuck());
}

#[tokio::test(start_paused = true)]
async fn a_connector_is_tried_again_if_its_engine_was_only_out_of_reach() {
    let (engines, [p, q, ..]) = pool(EngineKind::Vllm);
    p.asked_for_prefill();
    p.observe(|health, _| health.reachability.unreachable());
    engines.judge_paths();
    assert!(!q.may_be_asked_for_prefill());

    p.sampled(idle());
    engines.judge_paths();
    assert!(q.may_be_asked_for_prefill());
}

#[tokio::test(start_paused = true)]
async fn clients_that_give_up_on_an_idle_pair_count_against_it() {
    for (patience, stays_usable) in [(0, true), (1, false), (5, false)] {
        let (engines, [p, _, a, _]) = pool(EngineKind::Sglang);
        for _ in 0..6 {
            let _wait = wait_at(&p, &a);
            seconds(patience).await;
        }
        assert_eq!(engines.avoided_paths() == 0, stays_usable);
    }
}

#[tokio::test(start_paused = true)]
async fn kv_transfer_success_is_judged_by_cached_tokens_or_else_by_metrics() {
    use TransferKind::{Fetch, Prefill};

    for (kind, tokens, cached, external_hits, stays_usable) in [
        (Fetch, 1000, Some(1100), None, true),
        (Fetch, 1000, Some(100), None, false),
        (Fetch, 1000, None, Some(0), false),
        (Fetch, 1000, None, None, true),
        (Prefill, 1000, None, Some(768), true),
        (Prefill, 1000, None, Some(0), false),
        (Prefill, 1000, None, None, false),
        (Prefill, 200, Some(0), None, true),
    ] {
        let (_engines, [from, _, to, _]) = pool(EngineKind::Vllm);
        let after = |requests: u64| EngineMetricsSample {
            external_hit_tokens: external_hits.map(|tokens| tokens * requests),
            ..idle()
        };

        to.sampled(after(0));
        for requests in 1..=3 {
            ExpectedTransfer::new(kind, &from, &to, 100, tokens).served(cached);
            seconds(3).await;
            to.sampled(after(requests));
            seconds(2).await;
        }

        let path = Path::Transfer {
            kind,
            from: &from,
            to: &to,
        };
        assert_eq!(
            path.is_usable(),
            stays_usable,
            "{kind:?} {cached:?} {external_hits:?}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn unknown_connector_that_crashes_its_engine_is_not_retried_by_any_picker() {
    let (engines, [p, q, ..]) = pool(EngineKind::Vllm);
    let mut both = vec![Arc::clone(&q), Arc::clone(&p)];
    Engine::keep_one_for_each_probe(&mut both);
    assert_eq!(both, [Arc::clone(&p)]);

    p.asked_for_prefill();
    assert!(p.may_be_asked_for_prefill() && !q.may_be_asked_for_prefill());

    p.replaced();
    for _ in 0..2 {
        engines.judge_paths();
        assert!(!p.may_be_asked_for_prefill() && !q.may_be_asked_for_prefill());
        seconds(600).await;
    }
    assert!(seen(&engines).contains("10.0.0.1:80 ended"));

    let (other_picker, [_, its_q, ..]) = pool(EngineKind::Vllm);
    other_picker.take_closed_setups(1, &engines.closed_setups());
    assert!(!its_q.may_be_asked_for_prefill());

    q.sampled(EngineMetricsSample {
        connector: KvConnector::Nixl,
        ..idle()
    });
    assert!(q.may_be_asked_for_prefill());
}

#[tokio::test(start_paused = true)]
async fn connector_is_not_blamed_for_a_restart_after_an_answer_or_a_missed_request() {
    for outcome in [Engine::answered_prefill, Engine::missed_prefill] {
        let (engines, [p, q, ..]) = pool(EngineKind::Vllm);
        p.asked_for_prefill();
        outcome(&p);

        p.replaced();
        engines.judge_paths();
        assert!(q.may_be_asked_for_prefill());
    }
}

#[test]
fn an_incompatible_connector_is_never_asked() {
    let (engines, [p, ..]) = pool(EngineKind::Vllm);
    let connector = KvConnector::Incompatible("MooncakeConnector");
    p.sampled(EngineMetricsSample {
        connector,
        ..idle()
    });

    assert!(!p.may_be_asked_for_prefill());
    assert!(seen(&engines).starts_with("p gets no prompts, because its MooncakeConnector"));
}

#[test]
fn a_decode_engine_without_the_connector_of_its_prefill_engine_is_a_finding() {
    let (engines, [p, _, a, b]) = pool(EngineKind::Vllm);
    for (engine, model) in [(&p, "m"), (&a, "m"), (&b, "other")] {
        let list = format!(r#"{{"data": [{{"id": "{model}"}}]}}"#);
        engine.listed(ModelList::read(list.as_bytes()).unwrap());
    }
    assert_eq!(seen(&engines), "");

    let with_nixl = || EngineMetricsSample {
        connector: KvConnector::Nixl,
        ..idle()
    };
    p.sampled(with_nixl());
    assert!(seen(&engines).starts_with("a reports no NIXL connector"));

    a.sampled(with_nixl());
    assert_eq!(seen(&engines), "");
}
