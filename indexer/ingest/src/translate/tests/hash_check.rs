//! Recomputed hashes against those that an engine would publish.

use std::sync::Arc;

use common_server::finding::FindingKind;
use proto_model::engine::{
    BlockHashExtras, EngineChainHasher, EngineHasher, EngineVersion, HashAlgorithm, HashRules,
};
use proto_model::{EngineHash, ExtraKey, Medium};

use super::{context_with, one, stored, translator};
use crate::ModelSettings;
use crate::decode::{BlockStored, ExtraKeys};
use crate::translate::HashSettingsProbe;
use crate::translate::hash_check::{EngineHashVerifier, HashVerdict};

fn hasher(algorithm: HashAlgorithm, seed: &str) -> Arc<EngineHasher> {
    Arc::new(EngineHasher::new(HashRules::new(algorithm, Some(seed.to_owned()), None)).unwrap())
}

/// An event as an engine would publish it whose hashes continue this chain.
fn event(
    chain: &mut EngineChainHasher<'_>,
    parent: Option<EngineHash>,
    token_ids: Vec<u32>,
    salt: Option<&str>,
) -> BlockStored {
    let mut block_hashes = Vec::new();
    let mut extra_keys = Vec::new();
    for (index, tokens) in token_ids.chunks(4).enumerate() {
        let keys: Vec<ExtraKey> = salt
            .filter(|_| index == 0 && parent.is_none())
            .map(|salt| ExtraKey::Text(salt.to_owned()))
            .into_iter()
            .collect();
        let refs: Vec<_> = keys.iter().map(ExtraKey::borrowed).collect();
        let extras = BlockHashExtras {
            lora: None,
            keys: &refs,
            lookahead: &[],
        };
        block_hashes.push(chain.push(tokens, &extras));
        extra_keys.push(keys);
    }
    BlockStored {
        block_hashes,
        parent_block_hash: parent,
        token_ids,
        block_size: 4,
        lora_id: None,
        lora_name: None,
        medium: Medium::Gpu,
        extra_keys: ExtraKeys::Published(extra_keys),
        group_idx: None,
        spec_kind: None,
        sliding_window: None,
        lookahead_tokens: 0,
        lookahead_token_ids: vec![],
        by_sglang: false,
        by_external_cache: false,
    }
}

#[test]
fn hash_check_gives_no_verdict_for_a_multimodal_block() {
    let hasher = hasher(HashAlgorithm::Sha256Cbor, "42");
    let mut stored = event(&mut hasher.root(), None, (0..8).collect(), None);
    stored.token_ids[6] = proto_model::FIRST_MEDIA_TOKEN;

    let verdicts = EngineHashVerifier::new(Arc::clone(&hasher), 100).check(&stored, None);
    assert_eq!(verdicts, [HashVerdict::Match, HashVerdict::Unknown]);
}

#[test]
fn hash_check_follows_chains_across_events_for_every_algorithm() {
    for algorithm in [
        HashAlgorithm::Sha256Cbor,
        HashAlgorithm::Sha256Cbor64,
        HashAlgorithm::XxhashCbor,
        HashAlgorithm::Builtin,
    ] {
        let hasher = hasher(algorithm, "42");
        let mut chain = hasher.root();
        let first = event(&mut chain, None, (0..8).collect(), Some("salt"));
        let parent = first.block_hashes.last().copied();
        let second = event(&mut chain, parent, (8..16).collect(), None);

        let mut check = EngineHashVerifier::new(Arc::clone(&hasher), 100);
        assert_eq!(
            check.check(&first, None),
            [HashVerdict::Match; 2],
            "{algorithm}"
        );
        assert_eq!(
            check.check(&second, None),
            [HashVerdict::Match; 2],
            "{algorithm}"
        );
    }
}

#[test]
fn hash_check_gives_no_verdict_for_a_block_with_an_unknown_parent() {
    let hasher = hasher(HashAlgorithm::Sha256Cbor, "42");
    let mut chain = hasher.root();
    let event = event(&mut chain, Some(EngineHash(9)), (0..4).collect(), None);
    let mut check = EngineHashVerifier::new(Arc::clone(&hasher), 100);
    assert_eq!(check.check(&event, None), [HashVerdict::Unknown]);
}

#[test]
fn hash_check_detects_wrong_seed_and_names_the_right_one() {
    let engine = hasher(HashAlgorithm::Sha256Cbor, "0");
    let configured = HashRules::new(HashAlgorithm::Sha256Cbor, Some("7".to_owned()), None);
    let ours = Arc::new(EngineHasher::new(configured.clone()).unwrap());
    let mut chain = engine.root();
    let event = event(&mut chain, None, (0..8).collect(), None);

    let mut check = EngineHashVerifier::new(ours, 100);
    let verdicts = check.check(&event, None);
    assert!(matches!(
        verdicts[..],
        [HashVerdict::Mismatch(_), HashVerdict::Unknown]
    ));

    let probe = HashSettingsProbe::new(vec![configured]);
    let words = probe
        .explain(&event.token_ids[..4], &[], event.block_hashes[0])
        .unwrap();
    assert_eq!(
        words,
        "--prefix-caching-hash-algo sha256_cbor with PYTHONHASHSEED=0"
    );
    assert_eq!(
        probe.explain(&event.token_ids[..4], &[], EngineHash(1)),
        None
    );
}

/// What vLLM 0.10.1 publishes for the tokens 1 to 12 in blocks of 4 with PYTHONHASHSEED=43. Its
/// events do not show salts, and later blocks match whatever the seed is.
const WITH_SEED_43: [u64; 3] = [
    4242311581248475451,
    4232314119094702401,
    7216408580718980059,
];

fn findings_with_seed(seed: &str) -> Vec<(FindingKind, String)> {
    let version = Some(EngineVersion::new(0, 10, 1));
    let rules = HashRules::new(HashAlgorithm::Sha256Cbor64, Some(seed.to_owned()), version);
    let context = context_with(HashSettingsProbe::new(vec![rules.clone()]));
    let model = ModelSettings {
        hash: Some(rules),
        ..ModelSettings::new("m")
    };
    let event = BlockStored {
        token_ids: (1..=12).collect(),
        extra_keys: ExtraKeys::NotPublished,
        ..stored(&WITH_SEED_43, 12)
    };
    one(&mut translator("e", model), &context, event);
    let found = context.findings.list().into_iter();
    found.map(|found| (found.kind, found.fix)).collect()
}

#[test]
fn seed_mismatch_is_reported_after_one_chain_of_blocks() {
    assert!(findings_with_seed("43").is_empty());
    let found = findings_with_seed("42");
    assert_eq!(found.len(), 1, "{found:?}");
    assert_eq!(found[0].0, FindingKind::HashMismatch);
    assert!(found[0].1.contains("PYTHONHASHSEED=43"), "{}", found[0].1);
}
