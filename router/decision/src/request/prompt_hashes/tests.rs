use std::time::Duration;

use common_openai::{BodyDecoder, Headers, MULTIMODAL_ITEM_BYTES};
use pool_discovery::PoolView;
use proto_api::PromptCheckpoint;
use serde_json::{Value, json};
use tokio::time::Instant;

use super::*;
use crate::Subset;
use crate::request::BodyParseDepth;

const CHAT: &str = "/v1/chat/completions";

async fn hashed_with(headers: &[(&str, &'static str)], path: &str, body: Value) -> PromptHashes {
    let route = RouteRequest {
        request_id: String::new(),
        path: path.to_owned(),
        headers: Headers::new(headers.iter().map(|(name, id)| ((*name).to_owned(), *id))),
        body: Some(body.to_string().into()),
        tokens: None,
        subset: Subset::Whole,
        client: None,
        arrived: Instant::now(),
        deadline: Instant::now() + Duration::from_secs(60),
    };
    let (view, decoder) = (PoolView::default(), BodyDecoder::default());
    let request = ParsedRequest::parse(&route, &view, &decoder, BodyParseDepth::Fields).await;
    hash_prompt(&route, &request.ok().unwrap())
}

async fn hashed(path: &str, body: Value) -> PromptHashes {
    hashed_with(&[], path, body).await
}

/// The bytes of the longest hashed prefix that two prompts have in common.
fn shared(one: &PromptHashes, other: &PromptHashes) -> usize {
    let pairs = one.prefixes.iter().zip(&other.prefixes);
    let same = pairs.take_while(|(one, other)| one == other);
    same.last().map_or(0, |(one, _)| one.bytes)
}

/// Messages of the user and the assistant, alternating.
fn turns(texts: &[&str]) -> Vec<Value> {
    let turns = ["user", "assistant"].iter().cycle().zip(texts);
    turns
        .map(|(role, text)| json!({"role": role, "content": text}))
        .collect()
}

fn rules() -> String {
    "Never delete a file. ".repeat(200)
}

#[tokio::test]
async fn prompt_hashes_cover_tools_and_system_text_on_every_api() {
    for (path, long, short) in [
        (CHAT, "messages", "n"),
        (CHAT, "tools", "messages"),
        ("/v1/completions", "prompt", "n"),
        ("/v1/messages", "system", "messages"),
        ("/v1/responses", "instructions", "input"),
        ("/v1/responses", "input", "text"),
        ("/generate", "text", "n"),
        ("/generate", "input_ids", "text"),
        ("/inference/v1/generate", "token_ids", "n"),
        ("/completion", "prompt", "n"),
        ("/api/chat", "messages", "n"),
        ("/api/generate", "system", "prompt"),
    ] {
        let one = hashed(path, json!({short: "a", long: rules()})).await;
        let other = hashed(path, json!({short: "b", long: rules() + "More."})).await;
        assert_eq!(shared(&one, &other), 4151, "{path} {long}");
    }

    let long = hashed(CHAT, json!({"messages": rules().repeat(250)})).await;
    assert!(long.steps.len() < 80, "{}", long.steps.len());
    let short = hashed("/v1/completions", json!({"prompt": "x".repeat(253)})).await;
    assert!(short.prefixes.is_empty() && short.conversation.is_none());
}

#[tokio::test]
async fn prompt_hashes_differ_by_model_adapter_salt_and_extra_key() {
    let mut all: Vec<PromptHashes> = Vec::new();
    for name in ["n", "model", "lora_path", "cache_salt", "extra_key"] {
        let body = json!({name: "a", "messages": turns(&[&rules()]), "prompt_cache_key": "k"});
        let one = hashed(CHAT, body).await;
        assert!(
            all.iter()
                .all(|other| shared(&one, other) == 0 && one.id != other.id),
            "{name}"
        );
        all.push(one);
    }

    let unset = json!({"cache_salt": null, "tools": [], "messages": turns(&[&rules()])});
    assert_eq!(hashed(CHAT, unset).await.prefixes, all[0].prefixes);
}

#[tokio::test]
async fn prompt_hashes_ignore_billing_headers_and_cache_control() {
    let body = |line: &str, marked: usize| {
        let line = format!("x-anthropic-billing-header: cch={line};");
        let mut system = json!([{"text": line}, {"text": line + "\nBe brief."}, {"text": rules()}]);
        system[marked]["cache_control"] = json!({"type": "ephemeral"});
        hashed(
            "/v1/messages",
            json!({"system": system, "messages": turns(&["Hi"])}),
        )
    };

    let (one, other) = (body("1", 1).await, body("234", 2).await);

    assert_eq!(
        (&one.prefixes, one.conversation),
        (&other.prefixes, other.conversation)
    );
    assert_eq!(shared(&one, &other), 4280);
}

#[tokio::test]
async fn prompt_hashes_read_only_the_end_of_an_image() {
    let whole = async |picture: String| {
        let hashes = hashed(CHAT, json!({"messages": [picture]})).await;
        *hashes.prefixes.last().unwrap()
    };
    let rest = "A".repeat(100_000);
    let plain = whole(format!("A{rest}")).await;
    assert_eq!(plain.bytes, MULTIMODAL_ITEM_BYTES + 4);
    assert_eq!(whole(format!("B{rest}")).await, plain);
    assert_ne!(whole(format!("{rest}B")).await, plain);
}

#[tokio::test]
async fn conversation_is_identified_by_its_opening_messages() {
    let of = async |path, body| hashed(path, body).await.conversation.unwrap();
    let chat = async |messages: &[Value]| of(CHAT, json!({"messages": messages})).await;
    let (long, mut seen) = (rules(), Vec::new());
    let [before, behind] = [format!("Task. {long}"), format!("{long} Task.")];
    let welcome = json!({"role": "assistant", "content": "Welcome."});

    for opening in [
        turns(&["Hi"]),
        turns(&[&long]),
        turns(&[&before]),
        turns(&[&behind]),
        turns(&["Hi", "Hello", &before]),
        turns(&["Hi", "Hello", &behind]),
        [vec![welcome.clone()], turns(&["Who?"])].concat(),
        [vec![welcome], turns(&["Why?"])].concat(),
        [turns(&[&long]), turns(&["Who?"])].concat(),
    ] {
        let first = chat(&opening).await;
        let later = turns(&["", &long, &long, "Yes.", "Why?"]);
        assert_eq!(chat(&[&opening, &later[1..]].concat()).await, first);
        assert!(!seen.contains(&first), "{}", seen.len());
        seen.push(first);
    }

    let user_message = turns(&["Hi"]).remove(0);
    let first = of("/v1/responses", json!({"input": [user_message]})).await;
    let later = json!({"input": [user_message, {"type": "function_call"}, user_message]});
    assert_eq!(of("/v1/responses", later).await, first);
}

#[tokio::test]
async fn session_id_identifies_a_conversation_within_its_tenant() {
    let of = async |headers: &[_], path, user_message| {
        let body = json!({"messages": turns(&[user_message])});
        hashed_with(headers, path, body).await.conversation
    };
    let keyed = hashed(CHAT, json!({"prompt_cache_key": "a"}))
        .await
        .conversation;
    assert!(keyed.is_some());

    for body in [
        json!({"session_id": "a"}),
        json!({"session_id": "a", "prompt_cache_key": "b"}),
        json!({"session_id": null, "prompt_cache_key": "a"}),
    ] {
        assert_eq!(hashed(CHAT, body).await.conversation, keyed);
    }

    for name in ID_HEADERS {
        assert_eq!(of(&[(name, "a")], CHAT, name).await, keyed, "{name}");
        assert_ne!(of(&[(name, "b")], CHAT, name).await, keyed, "{name}");
        assert_eq!(
            of(&[(name, "")], CHAT, name).await,
            of(&[], CHAT, name).await
        );
    }

    let id = ("session-id", "a");
    for other in [AGENT_HEADER, "thread-id", "x-llm-d-inference-fairness-id"] {
        assert_ne!(of(&[id, (other, "b")], CHAT, "Hi").await, keyed, "{other}");
    }

    assert_eq!(of(&[id], "/invocations", "Hi").await, keyed);
    assert_eq!(of(&[id], "/v1/messages/count_tokens", "Hi").await, None);
}

/// Lines that all differ.
fn lines(count: usize) -> String {
    (0..count)
        .map(|at| format!("Rule {at}: {}\n", "be brief ".repeat(2 + at * 7 % 11)))
        .collect()
}

/// How many of the first prompt's marks the second has, by prefix and by text.
fn same_marks(one: &PromptHashes, other: &PromptHashes) -> [usize; 2] {
    let [one, other] = [one, other].map(|it| PromptCheckpoint::unpack(&it.checkpoints));
    let hashes: [fn(&PromptCheckpoint) -> u64; 2] = [|it| it.prefix, |it| it.text.into()];
    hashes.map(|hash| {
        let is_shared = |mark: &&PromptCheckpoint| other.iter().any(|it| hash(it) == hash(mark));
        one.iter().filter(is_shared).count()
    })
}

#[tokio::test]
async fn checkpoints_name_their_tool_or_message() {
    let tools = json!([{"name": "a"}, {"name": "b", "text": "x".repeat(150)}, {"name": "c"}]);
    let messages = [
        vec![json!({"role": "system", "content": "s"})],
        turns(&["q", "a"]),
    ]
    .concat();

    let marks = hashed(CHAT, json!({"messages": messages, "tools": tools}))
        .await
        .checkpoints;

    let named = PromptCheckpoint::unpack(&marks)
        .into_iter()
        .map(|it| format!("{:?} {}", it.part, it.number));
    assert_eq!(
        Vec::from_iter(named),
        ["Tool 2", "Tool 3", "System 1", "Message 2", "Message 3"]
    );
}

#[tokio::test]
async fn checkpoints_match_text_after_an_edit_but_not_across_cache_salts() {
    let chat = |date: &str, salt: &str| {
        let system = format!("It is {date}.\n{}", lines(200));
        let body = json!({"system": system, "messages": turns(&["q"]), "cache_salt": salt});
        hashed("/v1/messages", body)
    };

    let one = chat("9 May", "a").await;
    let [prefixes, texts] = same_marks(&one, &chat("10 September", "a").await);

    assert!(
        prefixes == 0
            && texts >= 12
            && texts + 1 >= PromptCheckpoint::unpack(&one.checkpoints).len(),
        "{texts}"
    );
    assert_eq!(same_marks(&one, &chat("9 May", "b").await), [0, 0]);
}

#[tokio::test]
async fn long_conversation_has_few_checkpoints_including_the_last_turns_end() {
    let texts = Vec::from_iter((0..600).map(|at| format!("{at} {}", lines(at % 20))));
    let texts = Vec::from_iter(texts.iter().map(String::as_str));
    let mut earlier = turns(&texts[..591]);
    earlier[590]["cache_control"] = json!({"type": "ephemeral"});

    let earlier = hashed(CHAT, json!({"messages": earlier})).await.checkpoints;
    let later = hashed(CHAT, json!({"messages": turns(&texts)}))
        .await
        .checkpoints;

    let [earlier, later] = [earlier, later].map(|marks| PromptCheckpoint::unpack(&marks));
    assert!((30..=48).contains(&later.len()), "{}", later.len());
    assert!(later.contains(earlier.last().unwrap()));
}

#[tokio::test]
async fn chats_keep_their_scorer_and_spread_despite_a_shared_system_prompt_or_id() {
    for headers in [&[][..], &[("session-id", "shared")]] {
        let affinity = async |texts: &[&str]| {
            let mut messages = turns(texts);
            messages.insert(0, json!({"role": "system", "content": rules()}));
            let hashes = hashed_with(headers, CHAT, json!({"messages": messages})).await;
            scorer_affinity(&hashes).unwrap()
        };

        let first_turn = affinity(&["Why?"]).await;
        assert_eq!(first_turn, affinity(&["Why?", &rules(), "And?"]).await);
        assert_ne!(first_turn, affinity(&["How?"]).await);
    }
}

#[tokio::test]
async fn a_growing_text_changes_its_scorer_once_for_each_doubling() {
    let mut affinities = Vec::new();
    for turn in 4..16 {
        let hashes = hashed("/v1/completions", json!({"prompt": rules().repeat(turn)})).await;
        affinities.push(scorer_affinity(&hashes).unwrap());
    }

    affinities.dedup();
    assert!((2..=3).contains(&affinities.len()), "{affinities:?}");
}

#[tokio::test]
async fn text_keys_of_a_next_turn_cover_the_whole_previous_turn() {
    let chat = async |texts: &[&str]| {
        hashed(
            "/v1/messages",
            json!({"system": rules().repeat(100), "messages": turns(texts)}),
        )
        .await
    };
    let task = "Mend the test. ".repeat(40);

    let first = chat(&[&task]).await;
    let next = chat(&[&task, "Done.", "Thanks."]).await;

    assert_eq!(
        shared(&first, &next),
        first.prefixes.last().unwrap().bytes - "]".len()
    );
    let [system_end, _, turn_end] = first.last_keys().unwrap();
    assert!(next.keys().any(|key| key == turn_end));
    assert!(
        chat(&["Another task."])
            .await
            .keys()
            .any(|key| key == system_end)
    );
    assert!((0.99..1.0).contains(&next.system_share().unwrap()));
}

#[tokio::test]
async fn text_keys_of_tiny_messages_are_few() {
    let hashes = hashed(CHAT, json!({"messages": turns(&["a"; 16_000])})).await;

    assert!(hashes.prefixes.len() < 4_000, "{}", hashes.prefixes.len());
}
