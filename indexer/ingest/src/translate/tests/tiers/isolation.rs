//! No event of one offload tier changes what is believed of another medium.
//!
//! Two pipelines get the same events of the GPU and of a sound tier. One also gets a third medium's
//! random events, which reuse the others' past and future hashes. After every message, both must have
//! the same blocks, groups, trust, questions and learning phase.
//!
//! Left out on purpose: a full index, and lost messages. Both concern all media of a publisher.

use super::*;
use crate::simulation::Random;

const SEEDS: u64 = 96;
const MESSAGES: u64 = 16;
const TIERS: [(&str, Medium); 3] = [
    ("CPU", Medium::Cpu),
    ("STORAGE", Medium::Disk),
    ("OBJ", Medium::Remote),
];

#[derive(Clone, Copy, PartialEq, Eq)]
enum Layout {
    Unnamed,
    Full,
    WindowAndFull,
}

#[test]
fn no_event_of_a_tier_changes_another_medium() {
    for seed in 0..SEEDS {
        compare(seed);
    }
}

#[test]
fn storage_tier_adapters_do_not_exhaust_key_spaces() {
    let of_adapter = |medium, number: u64| {
        with(
            store(medium, &[number], 4, &[0; 4]),
            "lora_name",
            number.to_string(),
        )
    };
    let mut pipeline = Pipeline::plain();
    for number in 1..100 {
        pipeline.send(&[of_adapter("STORAGE", number)]);
    }

    pipeline.send(&[of_adapter("GPU", 100), store("CPU", &[101], 8, &[0; 8])]);
    assert_eq!(pipeline.keys_on(Medium::Gpu).len(), 1);
    assert_eq!(pipeline.keys_on(Medium::Cpu).len(), 1);
    assert_eq!(pipeline.trust(), Trust::Exact);
}

fn compare(seed: u64) {
    let random = &mut Random(seed);
    let layout = random.pick(&[Layout::Unnamed, Layout::Full, Layout::WindowAndFull]);
    let (sound_name, sound) = TIERS[seed as usize % 3];
    let (odd_name, _) = TIERS[(seed as usize + random.pick(&[1, 2])) % 3];

    let mut model = ModelSettings::new("m");
    model.profile = random.pick(&[Profile::Content, Profile::Content, Profile::Engine]);
    let mut quiet = Pipeline::new("e", model.clone());
    let mut noisy = Pipeline::new("e", model);
    if random.below(3) == 0 {
        quiet.miss_first_message();
        noisy.miss_first_message();
    }

    for number in quiet.sequence..MESSAGES {
        if random.below(8) == 0 {
            quiet.restart_ingestor();
            noisy.restart_ingestor();
        }

        let mut events = sound_events(random, number, layout, sound_name);
        quiet.send(&events);
        for _ in 0..6 {
            let position = random.below(events.len() + 1);
            events.insert(position, odd_event(random, number, odd_name));
        }
        noisy.send(&events);

        let place = format!("seed {seed}, message {number}");
        for medium in [Medium::Gpu, sound] {
            assert_eq!(
                noisy.keys_on(medium),
                quiet.keys_on(medium),
                "{place}, {medium}"
            );
        }
        for group in 0..10 {
            let expected = quiet.translator.gpu_group(group);
            assert_eq!(noisy.translator.gpu_group(group), expected, "{place}");
        }
        assert_eq!(noisy.trust(), quiet.trust(), "{place}");
        assert_eq!(
            groups_and_learning(&noisy),
            groups_and_learning(&quiet),
            "{place}"
        );
    }

    assert!(!quiet.keys_on(Medium::Gpu).is_empty() && !quiet.keys_on(sound).is_empty());
    for finding in noisy.context.findings.list() {
        assert_eq!(
            finding.kind,
            FindingKind::OddTier,
            "seed {seed}: {finding:?}"
        );
    }
}

fn groups_and_learning(pipeline: &Pipeline) -> Vec<Delta> {
    let is_compared = |delta: &Delta| match delta {
        Delta::Space(announced) => announced.space.group().is_some(),
        Delta::QuestionAsked(_) | Delta::Learning { .. } => true,
        _ => false,
    };
    pipeline.state.view().filter(is_compared).collect()
}

/// The four blocks that a message stores.
fn hashes_of(number: u64) -> [u64; 4] {
    [1, 2, 3, 4].map(|block| 4 * number + block)
}

/// An eviction, a store on the GPU, and its copy. Every second store continues the one before.
fn sound_events(random: &mut Random, number: u64, layout: Layout, tier: &str) -> Vec<Value> {
    let hashes = hashes_of(number);
    let tokens = [number as u32; 16];
    let parent = if number % 2 == 1 {
        (4 * number).into()
    } else {
        Value::Nil
    };

    let groups: &[Option<&str>] = match layout {
        Layout::Unnamed => &[None],
        Layout::Full => &[Some("full_attention")],
        Layout::WindowAndFull => &[Some("sliding_window"), Some("full_attention")],
    };
    let copy = match random.below(3) {
        0 if groups.len() == 1 => store(tier, &[hashes[1], hashes[3]], 8, &tokens),
        1 => store(tier, &hashes, 4, &tokens),
        _ => store(tier, &hashes, 0, &[]),
    };

    let mut templates = Vec::new();
    if let Some(old) = number.checked_sub(5) {
        templates.push(removal("GPU", &hashes_of(old)));
    }
    templates.extend([store("GPU", &hashes, 4, &tokens), copy]);

    let mut events = Vec::new();
    for template in templates {
        for (group, kind) in groups.iter().enumerate() {
            let mut event = with(template.clone(), "parent_block_hash", parent.clone());
            if let Some(kind) = kind {
                event = with(with(event, "group_idx", group), "kv_cache_spec_kind", *kind);
            }
            if *kind == Some("sliding_window") {
                event = with(event, "kv_cache_spec_sliding_window", 8);
            }
            events.push(event);
        }
    }
    events
}

fn odd_event(random: &mut Random, number: u64, tier: &str) -> Value {
    let near = |random: &mut Random| (4 * number + 8).saturating_sub(random.below(16) as u64);
    let blocks = random.pick(&[1, 1, 2, 2, 4, 4, 4, 70]);
    let hashes: Vec<u64> = (near(random)..).take(blocks).collect();
    let size = random.pick(&[0, 1, 3, 4, 4, 4, 8, 12]);
    let surplus = random.pick(&[0, 0, 0, 0, 1, 2]);
    let tokens = vec![random.pick(&[number as u32, 99]); blocks * size as usize + surplus];

    let mut event = match random.below(12) {
        0 => event("AllBlocksCleared", tier),
        1 | 2 => removal(tier, &hashes),
        _ => store(tier, &hashes, size, &tokens),
    };
    for _ in 0..random.below(4) {
        let (field, value): (&str, Value) = match random.below(13) {
            0 | 1 => ("parent_block_hash", near(random).into()),
            2 => ("parent_block_hash", random.pick(&[0, u64::MAX]).into()),
            3 | 4 => ("group_idx", random.pick(&[1, 1, 2, 9]).into()),
            5 => (
                "kv_cache_spec_kind",
                random.pick(&["mamba", "full_attention", "new"]).into(),
            ),
            6..=8 => ("extra_keys", vec![Value::Nil; blocks].into()),
            9 | 10 => ("lora_name", random.below(99).to_string().into()),
            11 => ("medium", "TAPE".into()),
            _ => (
                random.pick(&["type", "block_hashes", "token_ids"]),
                "?".into(),
            ),
        };
        event = with(event, field, value);
    }
    event
}
