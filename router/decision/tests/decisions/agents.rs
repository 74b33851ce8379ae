//! Agents add short turns to a long system prompt. They keep their engine at any picker, without an index.

use std::time::Duration;

use common_live::LiveViewHub;
use pool_discovery::Strategy;
use pool_load::Load;
use pool_monitor::EngineMetricsSample;
use router_decision::{End, RequestEvent, RouteRequest, Routed};
use serde_json::json;

use crate::eventually;
use crate::live_view::{hear_each_other, in_flight, joined};
use crate::pool::{Picker, patient, pool, post};

const SYSTEM_TOKENS: u32 = 20_000;
const TURN_TOKENS: u32 = 300;

#[derive(Debug, Clone, Copy)]
enum Form {
    Chat,
    GrowingMessage,
    Completion,
}

fn request(form: Form, turns: usize) -> RouteRequest {
    let system = "the ".repeat(SYSTEM_TOKENS as usize);
    let turn = "own ".repeat(TURN_TOKENS as usize);

    let texts = match form {
        Form::Chat => vec![turn; turns],
        Form::GrowingMessage => vec![turn.repeat(turns)],
        Form::Completion => {
            let body = json!({"model": "m", "prompt": system + &turn.repeat(turns)});
            return post("/v1/completions", &body.to_string());
        }
    };

    let mut messages = vec![json!({"role": "system", "content": system})];
    for (text, role) in texts.iter().zip(["user", "assistant"].iter().cycle()) {
        messages.push(json!({"role": role, "content": text}));
    }
    post(
        "/v1/chat/completions",
        &json!({"model": "m", "messages": messages}).to_string(),
    )
}

/// A turn of one of many agents that share the system prompt.
fn turn_of(agent: usize, turn: usize) -> RouteRequest {
    let system = "the ".repeat(SYSTEM_TOKENS as usize);
    let mut messages = vec![json!({"role": "system", "content": system})];
    for role in ["user", "assistant"].iter().cycle().take(2 * turn - 1) {
        messages.push(json!({"role": role, "content": format!("agent {agent} ").repeat(20)}));
    }

    let body = json!({"model": "m", "stream": true, "messages": messages});
    post("/v1/chat/completions", &body.to_string())
}

async fn two_pickers(engines: u8) -> [Picker; 2] {
    let addresses = Vec::from_iter((1..=engines).map(|host| format!("10.0.0.{host}:8000")));
    let addresses = Vec::from_iter(addresses.iter().map(String::as_str));
    let view = pool(Strategy::Tracking(Default::default()), &addresses);

    let hub = LiveViewHub::new(drop);
    let pickers = [(); 2].map(|()| joined(&hub, view.clone(), patient()));
    hear_each_other(&pickers).await;
    pickers
}

fn finish(mut routed: Routed, status: u16) {
    routed.observer.on(RequestEvent::Responded(status));
    routed.observer.finished(End::Complete, None);
}

fn cached_tokens(routed: &Routed) -> u32 {
    routed.observer.explanation().reusable_tokens[0]
}

#[tokio::test(start_paused = true)]
async fn agent_finds_its_last_turn_at_either_picker_in_small_and_large_pools() {
    for form in [Form::Chat, Form::GrowingMessage, Form::Completion] {
        for (engines, next_picker) in [(8, 0), (8, 1), (200, 1)] {
            let pickers = two_pickers(engines).await;
            let first = pickers[0].route(request(form, 1)).await.unwrap();
            let engine = first.endpoints[0].id;
            eventually("the request", || in_flight(&pickers[1]) == 1).await;
            finish(first, 200);
            eventually("its end", || in_flight(&pickers[1]) == 0).await;

            let next = pickers[next_picker].route(request(form, 3)).await.unwrap();

            let case = format!("{form:?}, {engines} engines, picker {next_picker}");
            assert_eq!(next.endpoints[0].id, engine, "{case}");
            assert!(
                cached_tokens(&next) > SYSTEM_TOKENS + TURN_TOKENS / 2,
                "{case}"
            );
        }
    }
}

#[tokio::test(start_paused = true)]
async fn system_prompt_spreads_over_the_ranks_of_one_engine() {
    let [picker, _] = two_pickers(1).await;
    let mut sample = EngineMetricsSample::of(Load::default());
    sample.ranks = (0..4).map(|rank| (rank, Load::default())).collect();
    picker.sampled(&sample);

    let mut by_rank = [0; 4];
    for turn in 1..=4 {
        let mut running = Vec::new();
        for agent in 0..24 {
            let mut routed = picker.route(turn_of(agent, turn)).await.unwrap();
            routed.observer.on(RequestEvent::Progressed);
            running.push(routed);
        }

        by_rank = [0; 4];
        for routed in running {
            let (_, rank) = routed.set_headers.first().expect("a rank");
            by_rank[rank.parse::<usize>().unwrap()] += 1;
            finish(routed, 200);
        }
        tokio::time::sleep(Duration::from_secs(3)).await;
    }

    assert!(by_rank.iter().all(|agents| *agents >= 3), "{by_rank:?}");
}

#[tokio::test(start_paused = true)]
async fn prompt_sent_by_another_picker_counts_as_cached_unless_it_is_refused() {
    for is_refused in [false, true] {
        let pickers = two_pickers(1).await;
        let first = pickers[0].route(request(Form::Chat, 1)).await.unwrap();
        eventually("the request", || in_flight(&pickers[1]) == 1).await;
        if is_refused {
            finish(first, 429);
            eventually("its end", || in_flight(&pickers[1]) == 0).await;
        }

        let next = pickers[1].route(request(Form::Chat, 3)).await.unwrap();

        assert_eq!(cached_tokens(&next) == 0, is_refused);
    }
}
