//! Tests that the causes of a request's cache misses reach the totals that operators see.

use loadtest_testbed::eventually;
use serde_json::json;

use crate::gateway::{Client, FrontEnd, Stack, post};
use crate::tests::gateway::bench::{CHAT, HOST, programs};

#[tokio::test]
async fn savings_report_blames_a_changed_system_prompt_only_within_one_cache_salt() {
    let stack = Stack::start(programs(), FrontEnd::Gateway, 1, |_| ())
        .await
        .unwrap();
    let rules: String = (0..200)
        .map(|at| format!("Rule {at} is to be kept.\n"))
        .collect();
    let read = async |path| stack.kvatlas.get_json(path).await;

    let (mut places, mut sums) = (Vec::new(), json!(null));
    // The stack has sent the first request.
    for (requests, date, salt) in [(2, 9, "a"), (3, 10, "a"), (4, 11, "a"), (5, 12, "b")] {
        let system = json!({"role": "system", "content": format!("It is May {date}.\n{rules}")});
        let messages = json!([system, {"role": "user", "content": format!("And {date}?")}]);
        let body = json!({"model": "Qwen3-32B", "messages": messages, "cache_salt": salt, "max_tokens": 1});
        Client::once(stack.address, post(HOST, CHAT, &body))
            .await
            .unwrap();

        let counted = async || {
            let fleet = read("/v1/savings").await?["fleet"].take();
            Ok((fleet["requests"] == requests).then_some(fleet))
        };
        sums = eventually("the request's end", counted).await.unwrap();
        let mut latest = read("/v1/decisions?limit=1").await.unwrap();
        places.push(latest["decisions"][0]["causes"]["changed_at"].take());
    }

    assert_eq!(
        json!(places),
        json!([null, "the system text", "the system text", null])
    );

    let causes = sums["causes"].as_array().unwrap();
    let changed = causes.iter().find(|it| it["cause"] == "changed").unwrap();
    assert_eq!(changed["detail"], "most in the system prompt");
    assert!(
        (0.47..0.5).contains(&changed["share"].as_f64().unwrap()),
        "{sums}"
    );
}
