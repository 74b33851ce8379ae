use common_server::metrics::Registry;
use proto_model::{Endpoint, ExtraKey, GroupNeeds, LocalHash, Profile, Rank, Timestamp};

use super::hashed::HashedMessage;
use super::models::Models;
use super::*;
use crate::ModelSettings;
use crate::decode::{BlockRemoved, BlockStored, CacheSpecKind, DecodedItem, ExtraKeys};
use crate::settings::{EngineKind, MediumLifetimes};

mod early;
mod hash_check;
mod hashes;
mod offloaded;
mod placement;
mod tiers;
mod unknown_fields;

fn context() -> TranslateContext {
    context_with(HashSettingsProbe::default())
}

fn context_with(probe: HashSettingsProbe) -> TranslateContext {
    let metrics = IngestMetrics::register(&mut Registry::default());
    let findings = Findings::new(10, metrics.findings.clone());
    let offloaded = OffloadedLimits::new(MediumLifetimes::default(), 1 << 20);
    TranslateContext::new(findings, metrics, probe, offloaded)
}

fn translator(address: &str, config: ModelSettings) -> Translator {
    let endpoint = Endpoint::new("c", address).unwrap();
    let publisher = Arc::new(Publisher {
        endpoint,
        rank: Rank(0),
    });
    let model = Models::new(std::slice::from_ref(&config)).resolve(&config.name);
    Translator::new(publisher, model)
}

fn stored(hashes: &[u64], tokens: u32) -> BlockStored {
    BlockStored {
        block_hashes: hashes.iter().copied().map(EngineHash).collect(),
        parent_block_hash: None,
        token_ids: (0..tokens).collect(),
        block_size: 4,
        lora_id: None,
        lora_name: None,
        medium: Medium::Gpu,
        extra_keys: ExtraKeys::Published(vec![]),
        group_idx: None,
        spec_kind: None,
        sliding_window: None,
        lookahead_tokens: 0,
        lookahead_token_ids: vec![],
        by_sglang: false,
        by_external_cache: false,
    }
}

/// Translates a message with these events.
fn run(
    translator: &mut Translator,
    context: &TranslateContext,
    sequence: u64,
    events: &[DecodedItem<'_>],
) -> PendingMessage {
    let mut message = HashedMessage::default();
    for event in events {
        message.visit(*event, translator.check.is_some());
    }
    let received = ReceivedMessage {
        sequence,
        timestamp: Timestamp(5),
        stream: None,
        content: Ok(message),
    };
    translator.translate(received, context)
}

fn one(
    translator: &mut Translator,
    context: &TranslateContext,
    event: BlockStored,
) -> PendingMessage {
    run(translator, context, 3, &[DecodedItem::Stored(&event)])
}

/// One that has seen an engine's first message.
fn translator_from_start(context: &TranslateContext) -> Translator {
    let mut translator = translator("e", ModelSettings::new("m"));
    run(&mut translator, context, 0, &[]);
    translator
}

fn locals(pending: &PendingMessage) -> Vec<LocalHash> {
    match &pending.message.changes[..] {
        [Change::Stored { blocks, .. }] => blocks.iter().map(|block| block.local).collect(),
        other => panic!("expected one store, got {other:?}"),
    }
}

#[test]
fn gpu_block_with_the_parent_zero_begins_a_prompt() {
    let context = context();
    let event = BlockStored {
        parent_block_hash: Some(EngineHash(0)),
        ..stored(&[1], 4)
    };

    let pending = one(&mut translator_from_start(&context), &context, event);

    assert!(matches!(
        pending.message.changes[..],
        [Change::Stored { parent: None, .. }]
    ));
}

#[test]
fn blocks_get_the_hash_of_their_own_tokens_and_extras() {
    let (mut translator, context) = (translator("e", ModelSettings::new("m")), context());
    let mut event = stored(&[1, 2], 8);
    let salt = || ExtraKey::Text("salt".into());
    event.lora_name = Some("adapter".into());
    let lora = || ExtraKey::Text("adapter".into());
    event.extra_keys = ExtraKeys::Published(vec![vec![lora(), salt()], vec![lora()]]);

    let entry = one(&mut translator, &context, event);

    let expected = [
        LocalHash::of(&[0, 1, 2, 3], &[salt()]),
        LocalHash::of(&[4, 5, 6, 7], &[]),
    ];
    assert_eq!(
        locals(&entry),
        expected,
        "the adapter is part of the space, not of the block"
    );
    assert_eq!(entry.spaces[0].lora.as_deref(), Some("adapter"));
    assert_eq!(
        (entry.spaces[0].block_size, entry.spaces[0].extras),
        (4, Extras::Published)
    );
    assert_eq!(entry.message.sequence, 3);
}

#[test]
fn block_hash_includes_lookahead_tokens() {
    let (mut translator, context) = (translator("e", ModelSettings::new("m")), context());
    let event = BlockStored {
        lookahead_tokens: 1,
        lookahead_token_ids: vec![4, 99],
        ..stored(&[1, 2], 8)
    };

    let entry = one(&mut translator, &context, event);

    let expected = [
        LocalHash::of(&[0, 1, 2, 3, 4], &[]),
        LocalHash::of(&[4, 5, 6, 7, 99], &[]),
    ];
    assert_eq!(locals(&entry), expected);
    assert_eq!(entry.spaces[0].extras, Extras::Lookahead(1));
}

#[test]
fn offloaded_copy_without_extra_keys_is_stored_by_hash() {
    let (mut translator, context) = (translator("e", ModelSettings::new("m")), context());
    let copy = |block_size, tokens| BlockStored {
        medium: Medium::Cpu,
        extra_keys: ExtraKeys::NotPublished,
        block_size,
        ..stored(&[1], tokens)
    };
    one(&mut translator, &context, stored(&[1], 4));

    let entry = one(&mut translator, &context, copy(4, 4));
    let expected = Change::StoredByHash {
        medium: Medium::Cpu,
        group: 0,
        space: 0,
        hashes: vec![EngineHash(1)],
    };
    assert_eq!(entry.message.changes, [expected]);
    assert_eq!(entry.spaces[0].extras, Extras::Published);

    // Chunks of another size have hashes of their own.
    let entry = one(&mut translator, &context, copy(8, 8));
    assert_eq!(
        locals(&entry),
        [LocalHash::of(&[0, 1, 2, 3, 4, 5, 6, 7], &[])]
    );

    let entry = one(&mut translator, &context, copy(4, 4));
    assert_eq!(entry.spaces[0].block_size, 4, "the GPU's size still holds");
}

#[test]
fn reports_reuse_replaces_a_block_instead_of_adding_a_copy() {
    let mut config = ModelSettings::new("m");
    config.reports_reuse = true;
    let (mut translator, context) = (translator("e", config), context());

    let entry = one(&mut translator, &context, stored(&[1, 2], 8));
    let [removed, Change::Stored { .. }] = &entry.message.changes[..] else {
        panic!("{entry:?}");
    };
    let expected = Change::Removed {
        medium: Medium::Gpu,
        group: 0,
        hashes: [1, 2].map(EngineHash).to_vec(),
    };
    assert_eq!(*removed, expected);

    let state = BlockStored {
        group_idx: Some(1),
        spec_kind: Some(CacheSpecKind::Mamba),
        ..stored(&[2], 8)
    };
    let entry = one(&mut translator, &context, state);
    let changes = &entry.message.changes[..];
    assert!(
        matches!(
            changes,
            [
                Change::GroupExcluded { .. },
                Change::Removed { group: 1, .. },
                Change::StoredByHash { .. }
            ]
        ),
        "{changes:?}"
    );
}

#[test]
fn gpu_only_ignores_offloaded_blocks() {
    let mut config = ModelSettings::new("m");
    config.gpu_only = true;
    let (mut translator, context) = (translator("e", config), context());
    let copy = BlockStored {
        medium: Medium::Disk,
        ..stored(&[1], 4)
    };

    assert_eq!(one(&mut translator, &context, copy).message.changes, []);

    let entry = one(&mut translator, &context, stored(&[1], 4));
    assert_eq!(locals(&entry).len(), 1);
}

#[test]
fn adapter_id_with_new_name_signals_another_engine() {
    let (mut translator, context) = (translator("e", ModelSettings::new("m")), context());
    let mut named = |sequence, name: &str| {
        let event = BlockStored {
            lora_id: Some(1),
            lora_name: Some(name.to_owned()),
            ..stored(&[1], 4)
        };
        run(
            &mut translator,
            &context,
            sequence,
            &[DecodedItem::Stored(&event)],
        )
        .other_engine
    };

    assert!(!named(1, "a") && !named(2, "a"));
    assert!(named(3, "b"));
    assert!(!named(4, "b"));
    assert!(!named(0, "a"), "a restart that its number shows");
}

#[test]
fn an_adapter_without_a_name_is_called_by_its_number() {
    let (mut translator, context) = (translator("e", ModelSettings::new("m")), context());
    let event = BlockStored {
        lora_id: Some(7),
        ..stored(&[1], 4)
    };
    let entry = one(&mut translator, &context, event);
    assert_eq!(entry.spaces[0].lora.as_deref(), Some("#7"));
}

#[test]
fn model_alias_is_indexed_under_the_base_model() {
    let mut config = ModelSettings::new("base");
    config.aliases = vec!["alias".into()];
    config.profile = Profile::Engine;
    let model = Models::new(&[config]).resolve("alias");
    let endpoint = Endpoint::new("c", "e").unwrap();
    let publisher = Arc::new(Publisher {
        endpoint,
        rank: Rank(0),
    });
    let mut translator = Translator::new(publisher, model);

    let entry = one(&mut translator, &context(), stored(&[1], 4));

    assert_eq!(
        (entry.spaces[0].model.as_str(), entry.spaces[0].profile),
        ("base", Profile::Engine)
    );
    assert_eq!(&*entry.model, "base");
}

#[test]
fn offload_events_without_tokens_are_stored_by_hash_once_a_block_size_is_known() {
    let (mut translator, context) = (translator("e", ModelSettings::new("m")), context());
    let placeholder = || BlockStored {
        block_size: 0,
        medium: Medium::Cpu,
        ..stored(&[1], 0)
    };

    let entry = one(&mut translator, &context, placeholder());
    assert_eq!(entry.message.changes, []);

    one(&mut translator, &context, stored(&[1], 4));
    let entry = one(&mut translator, &context, placeholder());
    let hashes = vec![EngineHash(1)];
    let expected = Change::StoredByHash {
        medium: Medium::Cpu,
        group: 0,
        space: 0,
        hashes,
    };
    assert_eq!(entry.message.changes, [expected]);
    assert_eq!(entry.spaces[0].block_size, 4);
}

#[test]
fn other_cache_groups_are_stored_by_hash_in_their_own_space() {
    let (mut translator, context) = (translator("e", ModelSettings::new("m")), context());
    let marked = |group, hashes: &[u64]| Change::StoredByHash {
        medium: Medium::Gpu,
        group,
        space: 0,
        hashes: hashes.iter().copied().map(EngineHash).collect(),
    };
    let needs = |entry: &PendingMessage| match entry.spaces[0].extras {
        Extras::Group(group) => (group.number, group.needs),
        other => panic!("expected a group's space, got {other:?}"),
    };
    let windowed = BlockStored {
        group_idx: Some(1),
        spec_kind: Some(CacheSpecKind::SlidingWindow),
        sliding_window: Some(64),
        ..stored(&[1], 8)
    };

    one(&mut translator, &context, stored(&[1, 2], 8));
    // Other ingestors may have taken blocks of it before.
    let entry = one(&mut translator, &context, windowed.clone());
    let excluded = Change::GroupExcluded { group: 1 };
    assert_eq!(entry.message.changes, [excluded, marked(1, &[1])]);

    let mut translator = translator_from_start(&context);
    one(&mut translator, &context, stored(&[1, 2], 8));
    let entry = one(&mut translator, &context, windowed);
    assert_eq!(entry.message.changes, [marked(1, &[1])]);
    assert_eq!(needs(&entry), (1, GroupNeeds::Window(64)));

    let unclear = BlockStored {
        group_idx: Some(2),
        ..stored(&[1], 8)
    };
    let entry = one(&mut translator, &context, unclear);
    assert_eq!(entry.message.changes, [marked(2, &[])]);
    assert_eq!(needs(&entry), (2, GroupNeeds::Unknown));

    let mut removed = |group| {
        let event = BlockRemoved {
            block_hashes: vec![EngineHash(1)],
            medium: Medium::Gpu,
            group_idx: Some(group),
            spec_kind: None,
        };
        let entry = run(
            &mut translator,
            &context,
            3,
            &[DecodedItem::Removed(&event)],
        );
        entry.message.changes.len()
    };
    assert_eq!((removed(1), removed(2)), (1, 0));

    let empty = BlockStored {
        block_hashes: vec![],
        ..stored(&[], 4)
    };
    assert_eq!(one(&mut translator, &context, empty).message.changes, []);
}

#[test]
fn full_clear_covers_gpu_for_vllm_and_all_tiers_for_sglang() {
    let clear = [DecodedItem::Cleared { medium: None }];

    let mut vllm = translator("e", ModelSettings::new("m"));
    let entry = run(&mut vllm, &context(), 3, &clear);
    assert_eq!(
        entry.message.changes,
        [Change::Cleared {
            medium: Some(Medium::Gpu)
        }]
    );

    let mut config = ModelSettings::new("m");
    config.engine = EngineKind::Sglang;
    let entry = run(&mut translator("e", config), &context(), 3, &clear);
    assert_eq!(entry.message.changes, [Change::Cleared { medium: None }]);

    let by_sglang = BlockStored {
        medium: Medium::Cpu,
        by_sglang: true,
        ..stored(&[1], 4)
    };
    one(&mut vllm, &context(), by_sglang);
    let entry = run(&mut vllm, &context(), 3, &clear);
    assert_eq!(entry.message.changes, [Change::Cleared { medium: None }]);
}

#[test]
fn config_reload_resets_the_publisher_only_if_block_keys_change() {
    let context = context();
    let mut translator = translator_from_start(&context);

    for (profile, is_new) in [
        (Profile::Content, false),
        (Profile::Engine, true),
        (Profile::Engine, false),
    ] {
        let settings = ModelSettings {
            profile,
            block_size: Some(4),
            ..ModelSettings::new("m")
        };
        translator.set_model(Models::new(&[settings]).resolve("m"), &context);
        assert_eq!(run(&mut translator, &context, 1, &[]).other_engine, is_new);
    }
}
