//! What the engines' hashes tell of their settings.

use common_server::finding::FindingKind;
use proto_model::engine::{
    BlockHashExtras, EngineHasher, HashAlgorithm, HashRules, hash_of_tokens, sglang,
};
use proto_model::opaque_local_hash;

use super::*;

#[test]
fn unchained_block_hashes_are_reported_as_engine_too_old() {
    let (mut translator, context) = (translator("e", ModelSettings::new("m")), context());
    let old = BlockStored {
        extra_keys: ExtraKeys::NotPublished,
        ..stored(&[hash_of_tokens(&[0, 1, 2, 3]).0], 4)
    };

    let entry = one(&mut translator, &context, old);
    assert_eq!(entry.message.changes, [Change::Unreadable]);
    assert_eq!(context.findings.list()[0].kind, FindingKind::EngineTooOld);

    let after_upgrade = one(&mut translator, &context, stored(&[1], 4));
    assert_eq!(locals(&after_upgrade).len(), 1);
}

#[test]
fn hidden_extra_keys_make_a_block_opaque_without_a_finding() {
    let rules = HashRules::new(HashAlgorithm::Sha256Cbor64, Some("42".into()), None);
    let hasher = EngineHasher::new(rules.clone()).unwrap();
    let mut config = ModelSettings::new("m");
    config.hash = Some(rules);
    let (mut translator, context) = (translator("e", config), context());

    let plain = hasher
        .root()
        .push(&[0, 1, 2, 3], &BlockHashExtras::default());
    let hidden = || ExtraKeys::NotPublished;
    let event = BlockStored {
        extra_keys: hidden(),
        ..stored(&[plain.0], 4)
    };
    let entry = one(&mut translator, &context, event);
    assert_eq!(locals(&entry), [LocalHash::of(&[0, 1, 2, 3], &[])]);
    assert_eq!(entry.spaces[0].extras, Extras::Hidden);

    let event = BlockStored {
        extra_keys: hidden(),
        ..stored(&[99], 4)
    };
    let entry = one(&mut translator, &context, event);
    assert_eq!(locals(&entry), [opaque_local_hash(EngineHash(99))]);
    assert_eq!(context.findings.list(), []);
}

#[test]
fn persistent_hash_mismatch_is_reported_despite_hidden_extra_keys() {
    let mut config = ModelSettings::new("m");
    config.hash = Some(HashRules::new(
        HashAlgorithm::Sha256Cbor64,
        Some("42".into()),
        None,
    ));
    let (mut translator, context) = (translator("e", config), context());

    for hash in 0..30 {
        let event = BlockStored {
            extra_keys: ExtraKeys::NotPublished,
            ..stored(&[hash], 4)
        };
        one(&mut translator, &context, event);
    }

    assert_eq!(context.findings.list()[0].kind, FindingKind::HashMismatch);
}

#[test]
fn other_hashes_are_reported_only_until_a_first_block_matches() {
    let tokens = [0, 1, 2, 3];
    let rules = HashRules::new(HashAlgorithm::Sha256Cbor, None, None);
    let hasher = EngineHasher::new(rules.clone()).unwrap();
    let of_vllm = hasher.root().push(&tokens, &BlockHashExtras::default());

    for (engine, hash, right) in [
        (EngineKind::Vllm, Some(rules), of_vllm),
        (EngineKind::Sglang, None, sglang::first_page_hash(&tokens)),
    ] {
        let config = ModelSettings {
            profile: Profile::Engine,
            engine,
            hash,
            ..ModelSettings::new("m")
        };
        let (mut translator, context) = (translator("e", config), context());

        // The last message is the first after a restart.
        for (sequence, hash, is_reported) in [
            (0, 1, true),
            (1, right.0, false),
            (2, 2, false),
            (0, 3, true),
        ] {
            let event = stored(&[hash], 4);
            run(
                &mut translator,
                &context,
                sequence,
                &[DecodedItem::Stored(&event)],
            );

            let findings = context.findings.list();
            let is_listed = findings
                .iter()
                .any(|found| found.kind == FindingKind::OtherHashes);
            assert_eq!(is_listed, is_reported, "{engine:?}, hash {hash}");
        }
    }
}

#[test]
fn another_block_size_than_configured_is_a_finding() {
    let mut config = ModelSettings::new("m");
    config.block_size = Some(16);
    let context = context();
    one(&mut translator("e", config), &context, stored(&[1], 4));
    let found = context.findings.list();
    assert_eq!(found[0].kind, FindingKind::BlockSize);
    assert!(found[0].seen.contains('4') && found[0].expected.contains("16"));
}

#[test]
fn differing_hash_seeds_are_reported_without_configuration() {
    let hash = |seed: &str| {
        let rules = HashRules::new(HashAlgorithm::Sha256Cbor, Some(seed.into()), None);
        let hasher = EngineHasher::new(rules).unwrap();
        hasher
            .root()
            .push(&[0, 1, 2, 3], &BlockHashExtras::default())
            .0
    };
    let context = context();
    let (mut a, mut b) = (
        translator("a", ModelSettings::new("m")),
        translator("b", ModelSettings::new("m")),
    );

    one(&mut a, &context, stored(&[hash("0")], 4));
    assert_eq!(context.findings.list(), []);

    one(&mut b, &context, stored(&[hash("42")], 4));
    let found = context.findings.list();
    assert_eq!(
        (found[0].kind, found[0].subject.as_str()),
        (FindingKind::HashesDiffer, "c/b#0")
    );
    assert!(found[0].fix.contains("PYTHONHASHSEED=42"), "{found:?}");
    assert!(found[0].fix.contains("PYTHONHASHSEED=0"), "{found:?}");

    one(&mut b, &context, stored(&[hash("0")], 4));
    one(&mut a, &context, stored(&[hash("0")], 4));
    one(&mut b, &context, stored(&[hash("0")], 4));
    assert_eq!(context.findings.list(), [], "the same seed for both");
}
