//! What is read of requests, and what is refused.

use std::collections::BTreeSet;

use common_openai::{Headers, RefusedKind};
use pool_discovery::{Criticality, ModelRoutingRule, PoolView, Strategy, TargetModel};
use pool_load::Load;
use pool_monitor::EngineMetricsSample;
use router_decision::{DecisionMode, PickerSettings, Subset, SubsetEntry};

use crate::pool::{Picker, chat, pool, post};

const A: &str = "10.0.0.1:8000";

fn by_load(addresses: &[&str]) -> Picker {
    Picker::new(pool(Strategy::LoadOnly, addresses), &[])
}

async fn refused(picker: &Picker, asked: router_decision::RouteRequest) -> (RefusedKind, String) {
    match picker.route(asked).await {
        Err(refused) => (refused.kind, refused.message),
        Ok(_) => panic!("routed"),
    }
}

#[tokio::test]
async fn hostile_bodies_are_refused_with_a_reason() {
    let picker = by_load(&[A]);
    let deep = format!(r#"{{"model":"m","a":{}"#, "[".repeat(100_000));
    let cases = [
        ("{", "JSON"),
        ("[]", "object"),
        (r#"{"model":7}"#, "string"),
        (r#"{"model":"a","model":"b"}"#, "twice"),
        (r#"{"model":"m","n":1e999}"#, "number"),
        (deep.as_str(), "within each other"),
    ];

    for (body, part) in cases {
        let (kind, message) = refused(&picker, post("/v1/chat/completions", body)).await;
        assert_eq!(kind, RefusedKind::BadRequest);
        assert!(message.contains(part), "{message}");
    }

    let mut invalid = chat();
    invalid.body = Some(vec![b'{', 0xff, b'}'].into());
    assert_eq!(refused(&picker, invalid).await.0, RefusedKind::BadRequest);
}

#[tokio::test]
async fn unparsed_bodies_are_routed_by_load() {
    let picker = by_load(&[A]);
    let mut empty = chat();
    empty.body = Some(Default::default());
    let mut get = post("/v1/models", "");
    get.body = None;
    let mut compressed = post("/v1/chat/completions", "\u{1}not JSON");
    compressed.headers = Headers::new([("Content-Encoding".to_owned(), b"gzip".to_vec())]);
    let unknown = post("/v2/anything", "not JSON");

    for asked in [empty, get, compressed, unknown] {
        assert_eq!(picker.first(asked).await, A);
    }

    assert_eq!(
        picker.decider.stats().modes[DecisionMode::Load as usize].get(),
        4
    );
}

#[tokio::test]
async fn refusal_distinguishes_an_empty_pool_from_an_unmatched_subset() {
    let (kind, message) = refused(&by_load(&[]), chat()).await;
    assert_eq!(kind, RefusedKind::NoEndpoint);
    assert!(message.contains("ready"), "{message}");

    let mut elsewhere = chat();
    elsewhere.subset = Subset::Only(vec![SubsetEntry {
        ip: "10.9.9.9".parse().unwrap(),
        port: None,
    }]);
    let (kind, message) = refused(&by_load(&[A]), elsewhere).await;
    assert_eq!(kind, RefusedKind::NoEndpoint);
    assert!(message.contains("subset"), "{message}");
}

fn with_model(criticality: Criticality, target: &str) -> PoolView {
    let targets = vec![TargetModel {
        name: target.to_owned(),
        weight: 1,
    }];
    let rule = ModelRoutingRule {
        criticality,
        targets,
    };
    PoolView {
        models: [("m".to_owned(), rule)].into(),
        ..pool(Strategy::LoadOnly, &[A])
    }
}

#[tokio::test]
async fn a_model_is_rewritten_in_place() {
    let picker = Picker::new(with_model(Criticality::Critical, "m-v2"), &[]);
    let asked = post("/v1/embeddings", r#"{ "input": "é", "model" : "m"}"#);
    let routed = picker.route(asked).await.ok().unwrap();
    let body = routed.body.unwrap();
    assert_eq!(&body[..], r#"{ "input": "é", "model" : "m-v2"}"#.as_bytes());
    let same = Picker::new(with_model(Criticality::Critical, "m"), &[]);
    assert!(same.route(chat()).await.ok().unwrap().body.is_none());
}

fn gzip(mut asked: router_decision::RouteRequest) -> router_decision::RouteRequest {
    let values = ["identity", "identity, gzip"];
    let headers = values.map(|value| ("content-encoding".to_owned(), value.as_bytes().to_vec()));
    asked.headers = Headers::new(headers);
    asked
}

/// The same request, compressed.
fn packed(coding: &str, mut asked: router_decision::RouteRequest) -> router_decision::RouteRequest {
    let text = asked.body.take().unwrap();
    let body = match coding {
        "zstd" => zstd::encode_all(&text[..], 3).unwrap(),
        _ => {
            let mut gzip = flate2::write::GzEncoder::new(Vec::new(), Default::default());
            std::io::Write::write_all(&mut gzip, &text).unwrap();
            gzip.finish().unwrap()
        }
    };
    asked.body = Some(body.into());
    let header = ("content-encoding".to_owned(), coding.as_bytes().to_vec());
    asked.headers = Headers::new([header]);
    asked
}

#[tokio::test]
async fn compressed_bodies_are_read_and_sent_on_as_they_came() {
    for coding in ["gzip", "zstd"] {
        let same = Picker::new(with_model(Criticality::Critical, "m"), &[]);
        let routed = same.route(packed(coding, chat())).await.ok().unwrap();
        assert!(routed.body.is_none() && routed.remove_headers.is_empty());
        // Another model's name makes it another body.
        let renamed = Picker::new(with_model(Criticality::Critical, "m-v2"), &[]);
        let routed = renamed.route(packed(coding, chat())).await.ok().unwrap();
        let body = routed.body.unwrap();
        assert_eq!(&body[..], br#"{"model":"m-v2","messages":[]}"#);
        assert_eq!(routed.remove_headers, ["content-encoding"]);
    }
}

#[tokio::test]
async fn request_without_a_model_is_forwarded_unchanged() {
    for body in [r#"{"messages":[]}"#, r#"{"model":null}"#, r#"{"model":""}"#] {
        for view in [
            pool(Strategy::LoadOnly, &[A]),
            with_model(Criticality::Critical, "m"),
        ] {
            let picker = Picker::new(view, &[]);
            let routed = picker.route(post("/v1/chat/completions", body)).await;
            assert!(routed.ok().unwrap().body.is_none(), "{body}");
        }
    }
}

#[tokio::test]
async fn encoding_header_and_path_spelling_cannot_bypass_an_inference_model() {
    for view in [
        with_model(Criticality::Standard, "m-v2"),
        with_model(Criticality::Sheddable, "m"),
    ] {
        let picker = Picker::new(view, &[]);
        let (kind, message) = refused(&picker, gzip(chat())).await;
        assert_eq!(kind, RefusedKind::BadRequest);
        assert!(message.contains("send it uncompressed"), "{message}");
    }

    let picker = Picker::new(with_model(Criticality::Standard, "m-v2"), &[]);
    for path in [
        "/v1/chat/%63ompletions",
        "/v1/chat/completions//",
        "//v1//chat/completions",
    ] {
        let routed = picker.route(post(path, r#"{"model":"m"}"#)).await.ok();
        let body = routed.unwrap().body.expect("rewritten");
        assert_eq!(&body[..], br#"{"model":"m-v2"}"#, "{path}");
    }
}

#[tokio::test]
async fn uncompressed_body_with_a_gzip_header_is_routed_if_no_model_rule_applies() {
    let view = with_model(Criticality::Standard, "m");
    let mut asked = gzip(chat());
    let rewrite = ("x-gateway-model-name-rewrite".to_owned(), b"z".to_vec());
    let encoding = ("content-encoding".to_owned(), b"gzip".to_vec());
    asked.headers = Headers::new([encoding, rewrite]);
    let no_models = by_load(&[A]).route(asked).await.ok().unwrap();
    assert!(no_models.body.is_some(), "it was read");
    assert_eq!(Picker::new(view, &[]).first(gzip(chat())).await, A);
}

#[tokio::test]
async fn only_sheddable_requests_are_shed_when_all_are_saturated() {
    for (criticality, shed) in [
        (Criticality::Sheddable, true),
        (Criticality::Standard, false),
        (Criticality::Critical, false),
    ] {
        let view = with_model(criticality, "m");
        let picker = Picker::with(view, &[], PickerSettings::default());
        picker.sampled(&EngineMetricsSample::of(Load {
            waiting: 50,
            running: 256,
            kv_usage: 1.0,
            ..Load::default()
        }));

        match picker.route(chat()).await {
            Ok(_) => assert!(!shed, "{criticality:?}"),
            Err(refused) => assert!(shed && refused.kind == RefusedKind::Saturated),
        }
    }
}

#[tokio::test]
async fn in_flight_requests_steer_new_ones_to_other_engines() {
    let addresses = ["10.0.0.1:1", "10.0.0.2:1", "10.0.0.3:1", "10.0.0.4:1"];
    let picker = by_load(&addresses);

    let mut open = Vec::new();
    for _ in 0..addresses.len() {
        open.push(picker.route(chat()).await.ok().unwrap());
    }

    let used: BTreeSet<_> = open
        .iter()
        .map(|routed| routed.endpoints[0].id.address)
        .collect();
    assert_eq!(used.len(), addresses.len());
}

#[tokio::test]
async fn routing_prefers_engines_that_list_the_model_with_enough_context() {
    let (short, long, other) = ("10.0.0.1:1", "10.0.0.2:1", "10.0.0.3:1");
    let picker = by_load(&[short, long, other]);
    picker.lists(
        short,
        r#"{"id": "m", "max_model_len": 100}, {"id": "sql", "parent": "m"}"#,
    );
    picker.lists(long, r#"{"id": "m", "max_model_len": 1000}"#);
    picker.lists(
        other,
        r#"{"id": "z:latest"}, {"id": "y"}, {"id": "m", "max_model_len": 9}"#,
    );

    let ask = |model: &str, bytes: usize| {
        let prompt = "x".repeat(bytes);
        post(
            "/v1/completions",
            &format!(r#"{{"model":"{model}","prompt":"{prompt}"}}"#),
        )
    };

    for _ in 0..8 {
        for (model, bytes, expected) in [
            ("m:sql", 9, short),
            ("m", 900, long),
            ("m", 9000, long),
            ("z", 9, other),
        ] {
            assert_eq!(picker.first(ask(model, bytes)).await, expected, "{model}");
        }
    }

    let view = pool(Strategy::LoadOnly, &[short, long]);
    picker.view.send_replace(std::sync::Arc::new(view));
    let unknown = picker
        .route(ask("never-listed", 9))
        .await
        .err()
        .expect("refused");
    assert_eq!(unknown.kind, RefusedKind::UnknownModel);
    assert_eq!(picker.engines.away("m"), None);
    let away = picker.route(ask("y", 9)).await.err().expect("refused");
    assert_eq!(away.kind, RefusedKind::NoEndpoint);
}

fn trusting(trust_clients: bool, refuse_connecting_fields: bool) -> Picker {
    let settings = PickerSettings {
        trust_clients,
        refuse_connecting_fields,
        ..Default::default()
    };
    Picker::with(pool(Strategy::LoadOnly, &[A]), &[], settings)
}

#[tokio::test]
async fn kv_transfer_header_is_removed_unless_clients_are_trusted() {
    let header = "x-kv-cache-source-host-port";
    let removed = async |picker: Picker| {
        let mut asked = chat();
        asked.headers.set(header, "192.0.2.1:1".to_owned());
        picker.route(asked).await.expect("routed").remove_headers
    };

    assert_eq!(removed(trusting(false, false)).await, [header]);
    assert!(removed(trusting(true, false)).await.is_empty());
}

#[tokio::test]
async fn connecting_field_is_refused_on_any_path_unless_clients_are_trusted() {
    let body = r#"{"bootstrap_host":"192.0.2.1"}"#;
    let steering = || {
        [
            post("/v1/completions", body),
            post("/v1/a_route_of_next_year", body),
            post("", body),
            post("/generate", r#"{"n":NaN,"bootstrap_host":"192.0.2.1"}"#),
            packed("zstd", post("/generate", body)),
            packed("gzip", post("/invocations", body)),
        ]
    };

    for picker in [trusting(false, false), trusting(true, true)] {
        for asked in steering() {
            let (kind, message) = refused(&picker, asked).await;
            assert_eq!(kind, RefusedKind::Forbidden, "{message}");
            assert!(message.contains("`bootstrap_host`"), "{message}");
            assert!(message.contains("`epp.trust_clients`"), "{message}");
        }
    }

    let picker = trusting(true, false);
    for asked in steering() {
        assert!(picker.route(asked).await.is_ok());
    }
}

#[tokio::test]
async fn connecting_field_is_allowed_from_a_scheduler() {
    let of_scheduler = || router_decision::RouteRequest {
        client: Some(router_decision::KnownClient {
            origin: router_decision::ClientOrigin::Scheduler,
            ..Default::default()
        }),
        ..post("/v1/completions", r#"{"kv_transfer_params":{}}"#)
    };

    assert!(trusting(false, false).route(of_scheduler()).await.is_ok());
    assert!(trusting(false, true).route(of_scheduler()).await.is_err());
}

#[tokio::test]
async fn unknown_content_encoding_is_refused_unless_clients_are_trusted() {
    let labelled = |coding: &str| {
        let mut asked = chat();
        asked.headers.set("content-encoding", coding.to_owned());
        asked
    };

    let strict = trusting(false, false);
    let (kind, message) = refused(&strict, labelled("br")).await;
    assert_eq!(kind, RefusedKind::BadRequest);
    assert!(message.contains("`epp.trust_clients`"), "{message}");

    assert!(strict.route(labelled("UTF-8")).await.is_ok());
    assert!(trusting(true, false).route(labelled("br")).await.is_ok());
}

#[tokio::test]
async fn path_with_a_control_character_is_refused() {
    let strict = trusting(false, false);
    let refused = strict.route(post("/v1/chat/completions%0A", "{}")).await;
    assert_eq!(
        refused.err().map(|it| it.kind),
        Some(RefusedKind::BadRequest)
    );
}

#[tokio::test]
async fn an_adapter_stays_where_it_was_loaded_and_its_base_model_is_spread() {
    let addresses = ["10.0.0.1:1", "10.0.0.2:1", "10.0.0.3:1"];
    let picker = by_load(&addresses);
    for address in addresses {
        picker.lists(address, r#"{"id": "m"}, {"id": "sql", "parent": "m"}"#);
    }

    for (model, engines) in [("sql", 1), ("m", 3)] {
        let mut used = BTreeSet::new();
        for task in 0..60 {
            let messages = format!(r#"[{{"role":"user","content":"task {task}"}}]"#);
            let body = format!(r#"{{"model":"{model}","messages":{messages}}}"#);
            used.insert(picker.first(post("/v1/chat/completions", &body)).await);
        }

        assert_eq!(used.len(), engines, "{model}");
    }
}
