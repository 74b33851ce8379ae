//! Recorded streams of real engines, through real sockets.

use std::path::PathBuf;

use indexer_ingest::ModelSettings;
use proto_model::engine::{EngineVersion, HashAlgorithm, HashRules};
use proto_model::{Lora, Trust};
use serde_json::{Value, json};

use crate::engine::{Engine, Peers};
use crate::support::{Rig, bound, eventually};

fn traces() -> PathBuf {
    PathBuf::from(concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/../../testdata/vllm/traces"
    ))
}

/// Plays a recording through a publisher, with these hash rules configured.
async fn play(tag: &str, rules: HashRules) -> (Rig, Engine) {
    let mut model = ModelSettings::new("m");
    model.hash = Some(rules);
    model.adapters = vec![Lora {
        name: "my-adapter".to_owned(),
        id: None,
        path: adapter_path(tag).map(str::to_owned),
    }];
    let rig = Rig::start(indexer_ingest::IngestSettings {
        models: vec![model],
        ..bound()
    })
    .await;
    let mut peers = Peers::start().await;
    let mut engine = Engine::new("recorded", 1);
    let open = json!({
        "op": "open", "name": engine.name, "topic": engine.topic(), "connect": rig.address(),
    });
    peers.call(&open).await;
    peers
        .call(&json!({ "op": "await_subscriber", "name": engine.name }))
        .await;
    let text = std::fs::read_to_string(traces().join(format!("{tag}.events.jsonl"))).expect(tag);
    for line in text.lines() {
        let message: Value = serde_json::from_str(line).expect("JSON");
        let payload = message["payload_b64"].as_str().expect("payload");
        let command = json!({ "op": "payload", "name": engine.name, "base64": payload });
        peers.call(&command).await;
        engine.published += 1;
    }
    rig.expect_cursor(&engine, Trust::Exact).await;
    (rig, engine)
}

/// Where the engine had its adapter; not known of the recordings of 0.35.0.
fn adapter_path(tag: &str) -> Option<&'static str> {
    (!tag.starts_with("v0.35")).then_some("/adapters/my-adapter")
}

fn rules(algorithm: HashAlgorithm, seed: &str, version: (u16, u16, u16)) -> HashRules {
    let version = EngineVersion::new(version.0, version.1, version.2);
    HashRules::new(algorithm, Some(seed.to_owned()), Some(version))
}

fn checks(rig: &Rig, kind: &str) -> u64 {
    rig.metric(&format!(
        "kvatlas_ingest_hash_checks_total{{kind=\"{kind}\"}}"
    ))
}

#[tokio::test]
async fn recorded_hashes_match_their_settings() {
    use HashAlgorithm::{Sha256Cbor, Sha256Cbor64, XxhashCbor};
    // With the tokens hashed after each block, and the blocks of an adapter whose
    // path is hashed and not known.
    for (tag, algorithm, version, lookahead, unknown) in [
        (
            "v0.10.1.1-sha256_cbor_64bit",
            Sha256Cbor64,
            (0, 10, 1),
            0,
            0,
        ),
        ("v0.23.0-sha256_cbor", Sha256Cbor, (0, 23, 0), 0, 0),
        ("v0.32.0-sha256_cbor", Sha256Cbor, (0, 32, 0), 0, 0),
        ("v0.32.0-xxhash_cbor", XxhashCbor, (0, 32, 0), 0, 0),
        ("v0.35.0-sha256_cbor-eagle", Sha256Cbor, (0, 35, 0), 1, 13),
        ("v0.35.0-sha256_cbor-mtp", Sha256Cbor, (0, 35, 0), 1, 0),
        ("v0.35.0-sha256_cbor-offload", Sha256Cbor, (0, 35, 0), 0, 13),
        ("v0.35.0-sha256_cbor-swa", Sha256Cbor, (0, 35, 0), 0, 0),
    ] {
        let mut rules = rules(algorithm, "42", version);
        rules.lookahead_tokens = lookahead;

        let (rig, _) = play(tag, rules).await;

        assert_eq!(rig.ingestor.findings().list(), [], "{tag}");
        let [matches, mismatches, not_known] =
            ["match", "mismatch", "unknown"].map(|kind| checks(&rig, kind));
        assert_eq!((mismatches, not_known), (0, unknown), "{tag}");
        assert!(matches > 50, "{tag}: {matches}");
    }
}

#[tokio::test]
async fn wrong_seed_finding_names_the_right_seed() {
    let wrong = rules(HashAlgorithm::Sha256Cbor, "7", (0, 32, 0));

    let (rig, engine) = play("v0.32.0-sha256_cbor", wrong).await;

    assert_eq!(checks(&rig, "match"), 0);
    let found = rig.ingestor.findings().list();
    let finding = found
        .iter()
        .find(|finding| finding.kind.as_str() == "hash_mismatch");
    let finding = finding.expect("a finding");
    assert!(finding.subject.contains(&engine.name));
    assert!(
        finding.fix.contains("sha256_cbor with PYTHONHASHSEED=42"),
        "{finding:?}"
    );
}

#[tokio::test]
async fn a_wrong_seed_is_found_where_events_do_not_show_salts() {
    let wrong = rules(HashAlgorithm::Sha256Cbor64, "7", (0, 10, 1));
    let (rig, _) = play("v0.10.1.1-sha256_cbor_64bit", wrong).await;
    let found = rig.ingestor.findings().list();
    assert_eq!(found.len(), 1, "{found:?}");
    assert!(found[0].fix.contains("PYTHONHASHSEED=42"), "{found:?}");
}

#[tokio::test]
async fn events_published_before_subscription_are_replayed() {
    let mut peers = Peers::start().await;
    let mut engine = Engine::new("history", 1);
    let open = json!({
        "op": "open", "name": engine.name, "topic": engine.topic(), "bind": "tcp://127.0.0.1:*",
        "replay": "tcp://127.0.0.1:*", "form": "new",
    });
    let answer = peers.call(&open).await;
    for _ in 0..3000 {
        engine.store(&mut peers, true).await;
    }

    let address = answer["address"].as_str().expect("bound");
    let config = crate::support::connected(&engine, address, answer["replay"].as_str());
    let rig = Rig::start(config).await;

    rig.expect(&engine, Trust::Exact).await;
    let idle = || async {
        rig.ingestor
            .publishers()
            .await
            .iter()
            .all(|view| !view.replaying)
    };
    eventually(idle, || "the replay ends".to_owned()).await;
}
